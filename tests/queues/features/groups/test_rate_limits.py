"""Rate limits: how many messages of a queue, and of each group key, are leased in any window of time."""

import random
from collections import Counter
from typing import Any

import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import message_format
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    DefineQueueWithOptions,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Lease,
    LeaseBy,
    LeaseGroups,
    PurgeQueue,
    QueueSettings,
    Release,
    RequestKey,
    Slots,
)
from raftq.queues.features.groups import group_limits, tables
from raftq.queues.features.groups.tables import RATE_WINDOW, RETURNED_HEAD
from raftq.queues.replies import QueueDefinedWithOptions, QueueReady, Refused
from tests.queues.conftest import QUEUE, Driver

GROUPED = QueueSettings(max_leased_per_group=5)


def set_up(driver: Driver, settings: QueueSettings = QueueSettings(), **options: int | None) -> Any:  # noqa: B008
    return driver.do(DefineQueueWithOptions(QUEUE, settings, options=options))


def wait(driver: Driver, ms: int) -> None:
    """Let time pass, with a step of `Expire` whenever one is due."""
    until = driver.lease_ms + ms
    while (due_ms := driver.machine.next_due()[0]) is not None and due_ms <= until:
        driver.wall_ms += max(due_ms - driver.lease_ms, 0)
        driver.lease_ms = max(due_ms, driver.lease_ms)
        driver.do(Expire())
    driver.wall_ms += until - driver.lease_ms
    driver.lease_ms = until


def enqueue(driver: Driver, group: str, count: int = 1) -> None:
    blob = message_format.pack([message_format.pack_message(b"", group=group.encode())] * count)
    driver.do(Enqueue(QUEUE, [EnqueuePart(0, None, blob)]))


def count(driver: Driver, most: int = 1_000, kind: type[Lease] = Lease, **options: Any) -> int:
    return sum(taken.count for taken in driver.do(kind(QUEUE, most, **options)).ranges)


def test_a_window_has_at_most_as_many_leased_messages_as_the_rate(driver: Driver) -> None:
    set_up(driver, rate=10)
    driver.enqueue(*[b"a"] * 30)
    assert count(driver, 4) == 4
    wait(driver, 600)
    assert count(driver) == 6
    assert driver.machine.view().ready(QUEUE) == 0
    wait(driver, 399)
    assert count(driver) == 0
    wait(driver, 1)
    assert driver.effects == [QueueReady(QUEUE, 4)]
    assert driver.machine.view().ready(QUEUE) == 4
    assert count(driver) == 4
    wait(driver, 600)
    assert count(driver) == 6


@pytest.mark.slow
def test_many_small_leases_take_few_bytes_and_keep_the_rate(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_audit, "check", lambda _txn: None)  # it reads all messages after each lease
    set_up(driver, rate=1_000, rate_ms=1_000)
    driver.enqueue(*[b"a"] * 3_000)
    taken = []
    for _ in range(2_500):
        taken += [driver.lease_ms] * count(driver, 1)
        wait(driver, 1)
    assert len(driver.txn.values[tables.rate_window_key(1, b"")]) < 1_000
    assert max(sum(start <= ms < start + 1_000 for ms in taken) for start in taken) <= 1_000
    assert len(taken) > 2_400


def test_a_queue_at_its_rate_wakes_no_lease(driver: Driver) -> None:
    set_up(driver, rate=2)
    driver.enqueue(b"a")
    assert driver.effects == [QueueReady(QUEUE, 1)]
    driver.enqueue(b"a", b"a", b"a")
    assert driver.effects == [QueueReady(QUEUE, 2)]
    assert count(driver) == 2
    driver.enqueue(b"a")
    assert driver.effects == []


def test_a_queue_that_is_empty_when_its_window_moves_wakes_no_lease(driver: Driver) -> None:
    set_up(driver, rate=1)
    driver.enqueue(b"a")
    assert count(driver) == 1
    wait(driver, 1_000)
    assert driver.effects == []
    assert not driver.keys(RATE_WINDOW)


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [Lease, LeaseBy, LeaseGroups])
@pytest.mark.parametrize("settle", [False, True])
def test_each_way_to_lease_keeps_the_rate(driver: Driver, kind: type[Lease], settle: bool) -> None:
    set_up(driver, GROUPED, rate=3, group_rate=2)
    for group in ("a", "a", "a", "b", "", ""):
        enqueue(driver, group)
    assert count(driver, 2, kind, settle=settle) == 2
    assert count(driver, 9, kind, settle=settle) == 1
    assert count(driver, 9, kind, settle=settle) == 0
    assert count(driver, 9, kind, settle=settle, groups=["b"]) == 0


def test_a_released_message_counts_again_and_a_repeated_request_does_not(driver: Driver) -> None:
    set_up(driver, rate=3)
    driver.enqueue(b"a", b"b", b"c")
    again = RequestKey("again", 60_000)
    leased = driver.lease(1, request=again)
    assert driver.lease(1, request=again).lease_id == leased.lease_id
    assert driver.machine.view().ready(QUEUE) == 2
    driver.settle(leased, 0, kind=Release)
    assert count(driver, 9) == 2
    assert count(driver, 9) == 0


def test_a_changed_rate_applies_at_once(driver: Driver) -> None:
    set_up(driver, rate=2, rate_ms=60_000)
    driver.enqueue(*[b"a"] * 9)
    assert count(driver) == 2
    assert set_up(driver, rate=3) == QueueDefinedWithOptions(1, False, QueueSettings(), {"rate": 3, "rate_ms": 60_000})
    assert driver.effects == [QueueReady(QUEUE, 1)]
    assert count(driver) == 1
    set_up(driver, rate=1)
    assert driver.effects == []
    set_up(driver, rate_ms=1_000)
    assert driver.effects == [QueueReady(QUEUE, 1)]
    assert count(driver) == 1
    set_up(driver, rate=None)
    assert driver.effects == [QueueReady(QUEUE, 5)]
    assert count(driver) == 5


def test_a_paused_queue_wakes_no_lease_when_its_window_moves(driver: Driver) -> None:
    set_up(driver, rate=1)
    driver.enqueue(b"a", b"b")
    assert count(driver) == 1
    driver.do(DefineQueue(QUEUE, QueueSettings(paused=True)))
    wait(driver, 1_000)
    assert driver.effects == []
    driver.do(DefineQueue(QUEUE, QueueSettings()))
    assert driver.effects == [QueueReady(QUEUE, 1)]


def test_a_purge_keeps_the_window_and_a_new_queue_has_its_own(driver: Driver) -> None:
    set_up(driver, GROUPED, rate=3, group_rate=1)
    enqueue(driver, "a", 2)
    assert count(driver) == 1
    driver.do(PurgeQueue(QUEUE))
    enqueue(driver, "a", 2)
    enqueue(driver, "b", 2)
    enqueue(driver, "c", 2)
    assert count(driver) == 2
    wait(driver, 999)
    assert count(driver) == 0
    wait(driver, 1)
    assert driver.effects == [QueueReady(QUEUE, 3)]
    driver.do(DeleteQueue(QUEUE))
    enqueue(driver, "a", 9)
    assert count(driver) == 9
    wait(driver, 60_000)
    assert not driver.keys(RATE_WINDOW)


def test_a_group_at_its_rate_delays_no_other(driver: Driver) -> None:
    set_up(driver, GROUPED, group_rate=2)
    enqueue(driver, "busy", 9)
    enqueue(driver, "quiet", 1)
    enqueue(driver, "", 3)
    assert driver.machine.view().ready(QUEUE) == 6
    assert count(driver) == 6
    assert driver.machine.view().ready_of_group(QUEUE, "busy") == 7
    wait(driver, 500)
    enqueue(driver, "quiet")
    assert driver.effects == [QueueReady(QUEUE, 1)]
    wait(driver, 500)
    assert driver.effects == [QueueReady(QUEUE, 3)]
    assert count(driver, groups=["busy"]) == 2


def test_a_step_moves_the_windows_of_few_groups_if_many_messages_become_eligible(driver: Driver) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=9), group_rate=9)
    for group in "abc":
        enqueue(driver, group, 20)
    assert count(driver, settle=True) == 27
    driver.lease_ms += 1_000
    assert driver.do(Expire(limit=15)).more
    assert driver.machine.view().ready(QUEUE) == 18
    assert not driver.do(Expire(limit=15)).more
    assert driver.machine.view().ready(QUEUE) == 27


def test_the_limit_on_leased_messages_of_a_group_holds_below_its_rate(driver: Driver) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=1), group_rate=2)
    enqueue(driver, "a", 9)
    assert count(driver) == 1
    wait(driver, 2_000)
    assert count(driver) == 0


def test_a_lease_of_whole_groups_takes_no_more_of_a_group_than_its_rate(driver: Driver) -> None:
    set_up(driver, QueueSettings(max_leased_per_group=1), group_rate=3)
    enqueue(driver, "a", 5)
    leased = driver.do(LeaseGroups(QUEUE, 9))
    assert [taken.count for taken in leased.ranges] == [3]
    driver.settle(leased, 0, kind=Release)  # it is before all leased ones of its group
    assert count(driver, kind=LeaseGroups) == 0
    wait(driver, 1_000)
    assert driver.effects == [QueueReady(QUEUE, 0)]
    assert count(driver, kind=LeaseGroups) == 1


def test_a_lease_of_whole_groups_keeps_a_lowered_rate(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last group has a message in FRONT, and the new rate has not reached it yet."""
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 2)
    set_up(driver, QueueSettings(max_leased_per_group=1), group_rate=3)
    for group in "abcd":
        enqueue(driver, group, 2)
    leased = driver.do(LeaseGroups(QUEUE, 9, groups=["d"]))
    driver.settle(leased, 0, kind=Release)
    assert len(driver.keys(RETURNED_HEAD)) == 1
    set_up(driver, QueueSettings(max_leased_per_group=1), group_rate=1)
    assert len(driver.keys(RETURNED_HEAD)) == 1
    assert count(driver, kind=LeaseGroups) == 3


def test_a_changed_group_rate_applies_to_all_groups(driver: Driver) -> None:
    set_up(driver, GROUPED, group_rate=1, rate_ms=3_600_000)
    enqueue(driver, "a", 9)
    enqueue(driver, "b", 9)
    assert count(driver) == 2
    set_up(driver, GROUPED, group_rate=3)
    assert driver.effects == [QueueReady(QUEUE, 4)]
    assert count(driver) == 4
    set_up(driver, GROUPED, group_rate=None)
    assert driver.effects == [QueueReady(QUEUE, 4)]


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (
            DefineQueueWithOptions(QUEUE, QueueSettings(), options={"group_rate": 1}),
            "group_rate_limit: needs max_leased_per_group",
        ),
        (
            DefineQueueWithOptions(QUEUE, QueueSettings(), options={"rate": 0}),
            "rate: must be a known option, and from 1 to",
        ),
        (
            DefineQueueWithOptions(QUEUE, QueueSettings(), partitions=2, options={"rate": 1}),
            "rate_limit: a queue with partitions",
        ),
    ],
)
def test_a_rate_that_cannot_hold_is_refused(driver: Driver, command: DefineQueueWithOptions, reason: str) -> None:
    refused = driver.do(command)
    assert isinstance(refused, Refused)
    assert refused.detail.startswith(reason)
    assert driver.info() is None


def test_a_queue_with_partitions_refuses_a_rate_later_too(driver: Driver) -> None:
    driver.do(DefineQueue(QUEUE, QueueSettings(), partitions=2))
    assert isinstance(set_up(driver, rate=1), Refused)


def test_a_group_rate_needs_the_limit_that_makes_group_keys_count(driver: Driver) -> None:
    set_up(driver, GROUPED, group_rate=1)
    refused = driver.do(DefineQueue(QUEUE, QueueSettings()))
    assert isinstance(refused, Refused)
    assert refused.detail.startswith("group_rate_limit: needs max_leased_per_group")
    assert isinstance(set_up(driver, QueueSettings(), group_rate=None), QueueDefinedWithOptions)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_any_window_keeps_the_rates_after_any_commands_and_restarts(seed: int) -> None:
    """The other machine restarts after each command. Both must have the same tables."""
    draw = random.Random(seed)
    driver, other = Driver(), Driver()
    rate, group_rate, window_ms = draw.randint(1, 30), draw.randint(1, 10), draw.choice([100, 1_000])
    settings = QueueSettings(max_leased_per_group=draw.choice([1, 5]), lease_ms=draw.choice([50, 5_000]))
    taken: list[tuple[int, str]] = []
    leases: list[Any] = []
    options = {"rate": rate, "rate_ms": window_ms, "group_rate": group_rate}
    for one in (driver, other):
        set_up(one, settings, **options)
    for _ in range(200):
        driver.lease_ms += draw.choice([0, 1, 7, 60])
        other.lease_ms = driver.lease_ms
        due_ms = driver.machine.next_due()[0]
        action: Any = draw.choice(["enqueue", "lease", "lease", "settle"])
        if due_ms is not None and due_ms <= driver.lease_ms and draw.random() < 0.7:
            action = Expire()
        elif action == "enqueue":
            names = [draw.choice(["", "a", "b", "c"]) for _ in range(draw.randint(1, 4))]
            blobs = message_format.pack(
                [message_format.pack_message(name.encode(), group=name.encode()) for name in names]
            )
            action = Enqueue(QUEUE, [EnqueuePart(draw.randint(0, 1), None, blobs)])
        elif action == "lease" or not leases:
            kind = draw.choice([Lease, LeaseGroups])
            groups = draw.choice([None, None, ["a", "c"]])
            action = kind(QUEUE, draw.randint(1, 20), groups=groups, settle=draw.random() < 0.3)
        else:
            leased = leases.pop(draw.randrange(len(leases)))
            action = draw.choice([Release, Ack])(QUEUE, leased.queue_number, [_slots(leased)])
        reply = driver.do(action)
        if isinstance(action, Lease) and reply.ranges:
            taken += [(driver.lease_ms, body.decode()) for body in driver.bodies(reply)]
            leases.append(reply)
        assert other.do(action) == reply
        assert other.effects == driver.effects
        other.restart()
    assert other.txn.values == driver.txn.values
    assert len(taken) > 2 * min(rate, 10)
    for start, _ in taken:
        found = Counter(group for ms, group in taken if start <= ms < start + window_ms)
        assert found.total() <= rate
        assert all(number <= group_rate for group, number in found.items() if group)


def _slots(leased: Any) -> Any:
    return Slots(leased.lease_id, list(range(sum(taken.count for taken in leased.ranges))))
