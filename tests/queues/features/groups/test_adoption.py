"""A queue with waiting messages gets `strict_order`. The driver audits all tables after each command."""

from collections import defaultdict
from random import Random

import pytest

from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.features.groups import adoption, group_limits
from raftq.queues.replies import Refused
from tests.queues.conftest import QUEUE, Driver


class Ledger:
    """Bodies are `GROUP NUMBER`."""

    def __init__(self, driver: Driver, seed: int) -> None:
        self.driver = driver
        self.random = Random(seed)
        self.waiting: dict[bytes, list[bytes]] = defaultdict(list)
        self.count = 0

    def send(self, *, may_delay: bool) -> None:
        delay_ms = 50 if may_delay and self.random.random() < 0.3 else None
        messages = []
        for _ in range(self.random.randint(1, 6)):
            group = self.random.choice([b"", b"late"] if delay_ms else [b"", b"a", b"b", b"c"])
            self.count += 1
            self.waiting[group].append(body := b"%b %d" % (group, self.count))
            messages.append(message_format.pack_message(body, group=group))
        self.driver.do(c.Enqueue(QUEUE, [c.EnqueuePart(0, delay_ms, message_format.pack(messages))]))

    def run_some(self) -> None:
        leased = self.driver.lease(self.random.randint(1, 8))
        for slot, body in enumerate(self.driver.bodies(leased)):
            if (fate := self.random.random()) < 0.3:
                self.waiting[body.split(b" ")[0]].remove(body)
                self.driver.settle(leased, slot)
            elif fate < 0.5:
                self.driver.settle(leased, slot, kind=c.Nack, delay_ms=0)
        if leased.ranges:
            slots = range(sum(each.count for each in leased.ranges))
            self.driver.settle(leased, *slots, kind=c.Nack, delay_ms=self.random.choice([0, 30]))

    def tick(self, limit: int) -> None:
        self.driver.wall_ms += self.random.randint(0, 8)
        self.driver.do(c.Expire(limit))

    def drain_once(self, *, is_ordered: bool) -> None:
        leased = self.driver.lease()
        groups = []
        for slot, body in enumerate(self.driver.bodies(leased)):
            groups.append(group := body.split(b" ")[0])
            assert group in (b"", b"late") or not is_ordered or self.waiting[group][0] == body
            self.waiting[group].remove(body)
            self.driver.settle(leased, slot)
        assert len(set(filter(None, groups))) == len(list(filter(None, groups)))


@pytest.mark.parametrize("seed", range(60))
def test_older_messages_run_once_and_in_order(driver: Driver, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 3)
    ledger = Ledger(driver, seed)
    driver.do(c.DefineQueueWithOptions(QUEUE, c.QueueSettings(), options={"fair": 1 if seed % 5 < 2 else None}))
    for _ in range(8):
        ledger.send(may_delay=True)
        if seed % 3:
            ledger.run_some()

    reply = driver.do(c.DeclareSettings(QUEUE, strict_order=True, fair=seed % 2 == 0))
    assert not isinstance(reply, Refused), reply
    assert adoption.is_running(driver.machine._state.queues.peek(QUEUE))

    for step in range(2_000):
        if step < 10:
            ledger.send(may_delay=False)
        if step % 7 == 0:
            driver.restart()
        if step == 3:
            driver.do(c.DeclareSettings(QUEUE, max_leased=50))
        ledger.tick(4)
        ledger.drain_once(is_ordered=True)
        if step > 10 and not any(ledger.waiting.values()):
            return
    pytest.fail(f"stranded: {ledger.waiting}")


def test_a_running_job_prevents_the_limit(driver: Driver) -> None:
    driver.enqueue(b"one", b"two")
    driver.lease(1)
    assert driver.do(c.DeclareSettings(QUEUE, strict_order=True)).reason == "leased"


@pytest.mark.machine_version(versions.ADOPTED_GROUPS - 1)
def test_an_older_cluster_refuses_the_limit(driver: Driver) -> None:
    driver.enqueue(b"one")
    assert driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_leased_per_group=1))).reason == "not_empty"
