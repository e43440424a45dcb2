"""A queue with waiting messages gets its first limit per group. The driver audits all tables after each command."""

from collections import defaultdict
from copy import deepcopy
from random import Random

import pytest

from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.features.groups import adoption, group_limits, tables
from raftq.queues.replies import QueueReady, Refused
from tests.queues.conftest import QUEUE, Driver

OTHER = "default/other"


class Ledger:
    """Bodies are `GROUP NUMBER`. The group `late` has first delays, and so no order."""

    def __init__(self, driver: Driver, seed: int) -> None:
        self.driver = driver
        self.random = Random(seed)
        self.waiting: dict[bytes, list[bytes]] = defaultdict(list)
        self.count = 0

    def fill(self, *, is_fair: bool, has_retries: bool) -> None:
        self.driver.do(c.DefineQueueWithOptions(QUEUE, c.QueueSettings(), options={"fair": 1 if is_fair else None}))
        for _ in range(8):
            self.driver.do(self.entries(may_delay=True))
            if has_retries:
                self.run_some()

    def entries(self, *, may_delay: bool = False) -> c.Enqueue:
        delay_ms = 50 if may_delay and self.random.random() < 0.3 else None
        messages = []
        for _ in range(self.random.randint(1, 6)):
            group = self.random.choice([b"", b"late"] if delay_ms else [b"", b"a", b"b", b"c"])
            self.count += 1
            body = b"%b %d" % (group, self.count)
            self.waiting[group].append(body)
            messages.append(message_format.pack_message(body, group=group))
        return c.Enqueue(QUEUE, [c.EnqueuePart(0, delay_ms, message_format.pack(messages))])

    def run_some(self) -> None:
        leased = self.driver.lease(self.random.randint(1, 8))
        for slot, body in enumerate(self.driver.bodies(leased)):
            if (fate := self.random.random()) < 0.3:
                self.waiting[group_of(body)].remove(body)
                self.driver.settle(leased, slot)
            else:
                self.driver.settle(leased, slot, kind=c.Nack, delay_ms=0 if fate < 0.6 else 30)

    def drain_once(self) -> None:
        leased = self.driver.lease()
        bodies = self.driver.bodies(leased)
        groups = [group for body in bodies if (group := group_of(body))]
        assert len(set(groups)) == len(groups)

        for slot, body in enumerate(bodies):
            waiting = self.waiting[group_of(body)]
            assert group_of(body) in (b"", b"late") or waiting[0] == body
            waiting.remove(body)
            self.driver.settle(leased, slot)


def group_of(body: bytes) -> bytes:
    return body.split(b" ")[0]


def is_adopting(driver: Driver) -> bool:
    return adoption.is_running(driver.machine._state.queues.peek(QUEUE))


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 3)


@pytest.mark.sweep
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", range(30))
def test_older_messages_run_once_and_in_order(driver: Driver, seed: int) -> None:
    ledger = Ledger(driver, seed)
    ledger.fill(is_fair=seed % 5 < 2, has_retries=seed % 3 > 0)
    driver.do(c.DeclareSettings(QUEUE, strict_order=True, fair=seed % 2 == 0))
    assert is_adopting(driver)

    for step in range(2_000):
        if step < 10:
            driver.do(ledger.entries())
        if step % 7 == 0:
            driver.restart()
        if step == 3:
            driver.do(c.DeclareSettings(QUEUE, max_leased=50))

        driver.wall_ms += ledger.random.randint(0, 8)
        driver.do(c.Expire(4))
        ledger.drain_once()
        if step > 10 and not any(ledger.waiting.values()):
            return
    pytest.fail(f"stranded: {ledger.waiting}")


def operators_command(ledger: Ledger, number: int) -> c.QueueCommand:
    random = ledger.random
    positions = [(number, 0, each) for each in random.sample(range(1, ledger.count + 1), 3)]
    match random.choice(["send", "delete", "make_ready", "reschedule", "limit", "fair", "pause"]):
        case "send":
            return ledger.entries()
        case "reschedule":
            return c.RescheduleMessage(QUEUE, positions[0], QUEUE, positions[0], random.choice([0, 40, 10_000]))
        case "limit":
            settings = c.QueueSettings(max_leased_per_group=random.choice([1, 2]))
            return c.DefineQueue(QUEUE, settings, only=["max_leased_per_group"])
        case "fair":
            return c.DefineQueueWithOptions(
                QUEUE, c.QueueSettings(), False, [], options={"fair": random.choice([1, None])}
            )
        case "pause":
            return c.PauseGroup(QUEUE, random.choice("abc"), random.choice(["pause", "resume"]))
        case action:
            return c.ManageMessages(QUEUE, action, positions)


def rounds_of_leases(driver: Driver) -> list[list[bytes]]:
    """Return what each lease gets, if each is acked before the next."""
    driver.do(c.Expire(10_000))
    rounds = []
    while bodies := driver.bodies(leased := driver.lease()):
        rounds.append(sorted(bodies))
        driver.settle(leased, *range(len(bodies)))
    return rounds


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(30))
def test_commands_during_an_adoption_have_the_same_effect_as_after_it(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    ledger = Ledger(driver, seed)
    ledger.fill(is_fair=seed % 3 == 0, has_retries=True)
    at_once = Driver()
    at_once.txn, at_once.index = deepcopy(driver.txn), driver.index
    at_once.restart()

    limit = c.DefineQueue(QUEUE, c.QueueSettings(max_leased_per_group=1))
    at_once.do(limit)
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 1)
    driver.do(limit)
    assert (is_adopting(driver), is_adopting(at_once)) == (True, False)

    for _ in range(15):
        command = operators_command(ledger, driver.info().number)
        assert driver.do(command) == at_once.do(command)
        driver.do(c.Expire(2))
        at_once.do(c.Expire(10_000))

    for wait_ms in 0, 100, 10_000:
        driver.wall_ms = at_once.wall_ms = driver.wall_ms + wait_ms
        assert rounds_of_leases(driver) == rounds_of_leases(at_once)


@pytest.mark.usefixtures("small_steps")
def test_an_adoption_delays_only_its_queue_and_then_wakes_its_long_polls(driver: Driver) -> None:
    Ledger(driver, 0).fill(is_fair=False, has_retries=False)
    driver.do(c.Enqueue(OTHER, [c.EnqueuePart(0, None, message_format.pack([message_format.pack_message(b"x")]))]))
    driver.do(c.DeclareSettings(QUEUE, strict_order=True))

    assert driver.lease().ranges == []
    assert driver.bodies(driver.do(c.Lease(OTHER, 1))) == [b"x"]

    while driver.do(c.Expire(3)).more:
        pass
    assert [effect.queue for effect in driver.effects if isinstance(effect, QueueReady)] == [QUEUE]


def test_a_running_job_prevents_the_limit(driver: Driver) -> None:
    driver.enqueue(b"one", b"two")
    driver.lease(1)
    assert driver.do(c.DeclareSettings(QUEUE, strict_order=True)) == Refused("leased", group_limits.LEASED)


@pytest.mark.machine_version(versions.ADOPTED_GROUPS - 1)
def test_an_older_cluster_refuses_the_limit(driver: Driver) -> None:
    driver.enqueue(b"one")
    assert driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_leased_per_group=1))).reason == "not_empty"


def test_a_step_adopts_so_few_messages_that_other_queues_hardly_wait(driver: Driver, monkeypatch) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 1)
    messages = [message_format.pack_message(b"1", group=b"a") for _ in range(300)]
    driver.do(c.Enqueue(QUEUE, [c.EnqueuePart(0, None, message_format.pack(messages))]))
    driver.do(c.DeclareSettings(QUEUE, strict_order=True))

    driver.do(c.Expire())
    assert 50 < len(driver.keys(tables.MEMBER)) <= 100
