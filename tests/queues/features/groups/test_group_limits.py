"""Message groups: the number of leased messages of a key is limited, and they are delivered in order."""

import sys
from types import FrameType
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import keys, lease_selection, message_format, versions
from raftq.queues.commands import (
    Ack,
    Command,
    DefineQueue,
    DeleteMessage,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Lease,
    LeaseGroups,
    Nack,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    Release,
    Slots,
    Transact,
)
from raftq.queues.features.groups import group_limits
from raftq.queues.features.groups.tables import ELIGIBLE, GROUP, GROUP_LEASE, MEMBER, RETURNED_HEAD
from raftq.queues.replies import Leased, QueueReady, Refused, Reply
from raftq.replication.commands import Incarnate, SetVersion
from tests.queues.conftest import QUEUE, Driver


def of(*names: str) -> bytes:
    """Return a blob of messages. The first letter of each is its group key, "-" means none."""
    return message_format.pack(
        [
            message_format.pack_message(name.encode(), group=b"" if name[0] == "-" else name[:1].encode())
            for name in names
        ]
    )


def put(driver: Driver, *names: str, queue: str = QUEUE, **part: Any) -> Any:
    return driver.do(
        Enqueue(queue, [EnqueuePart(part.pop("priority", 0), part.pop("delay_ms", 0), of(*names), **part)])
    )


def limited(driver: Driver, limit: int | None, **others: Any) -> Any:
    return driver.do(DefineQueue(QUEUE, QueueSettings(max_leased_per_group=limit, **others)))


def take(driver: Driver, count: int = 1_000, **options: Any) -> tuple[Leased, list[str]]:
    leased = driver.lease(count, **options)
    return leased, [body.decode() for body in driver.bodies(leased)]


def names(driver: Driver, count: int = 1_000, **options: Any) -> list[str]:
    return take(driver, count, **options)[1]


#: Tables that are empty without messages.
TABLES = (MEMBER, ELIGIBLE, GROUP, GROUP_LEASE, RETURNED_HEAD, keys.SIDE_BLOCK, keys.REMOVED)


def nothing_is_kept(driver: Driver) -> bool:
    return not any(driver.keys(table) for table in TABLES)


@pytest.fixture
def one(driver: Driver) -> Driver:
    limited(driver, 1)
    return driver


def test_a_lease_takes_one_message_of_each_key_and_all_without_key(one: Driver) -> None:
    put(one, "a1", "a2", "-1", "b1", "a3", "-2", "b2")
    leased, first = take(one)
    assert first == ["a1", "-1", "b1", "-2"]
    assert (one.info().ready, one.machine.view().ready(QUEUE)) == (3, 0)
    assert one.lease() == Leased(leased.queue_number, 0, [], 0)
    one.settle(leased, 2)
    assert one.effects == [QueueReady(QUEUE, 1)]
    assert names(one) == ["b2"]
    one.settle(leased, 0, 1, 3)
    leased, second = take(one)
    assert second == ["a2"]
    one.settle(leased, 0)
    assert names(one) == ["a3"]


def test_settled_messages_leave_no_records(one: Driver) -> None:
    put(one, "a1", "a2", "b1", "-1")
    while one.info().ready:
        leased, _ = take(one, 1)
        one.settle(leased, 0)
    assert nothing_is_kept(one)


def take_whole(driver: Driver, count: int = 1_000, **options: Any) -> tuple[Leased, list[str]]:
    leased = driver.do(LeaseGroups(QUEUE, count, **options))
    return leased, [body.decode() for body in driver.bodies(leased)]


def test_messages_before_the_leased_ones_return_to_leases_of_whole_groups(one: Driver) -> None:
    put(one, "a1", "a2", "b1", "a3", "a4")
    leased, first = take_whole(one, 3)
    assert first == ["a1", "a2", "a3"]
    one.settle(leased, 1, kind=Nack)
    assert (one.effects, take_whole(one, groups=["a"])[1]) == ([], [])
    one.settle(leased, 0, kind=Nack)
    assert one.effects == [QueueReady(QUEUE, 1)]
    one.restart()
    assert one.machine.view().ready(QUEUE) == 1
    assert one.machine.view().ready(QUEUE, whole_groups=True) == 2
    again, second = take_whole(one, 1)
    assert second == ["a1"]
    one.settle(again, 0)
    assert one.effects == [QueueReady(QUEUE, 1)]
    other, native = take(one)
    assert native == ["b1"]
    one.settle(other, 0)
    again, third = take_whole(one)
    assert third == ["a2"]
    one.settle(again, 0)
    one.settle(leased, 2)
    leased, last = take_whole(one)
    assert last == ["a4"]
    one.settle(leased, 0)
    assert nothing_is_kept(one)


@pytest.mark.parametrize(("version", "expected"), [(versions.AWS - 1, []), (versions.AWS, ["a1"])])
@pytest.mark.machine_version(1)
def test_messages_return_early_when_every_node_knows_how(driver: Driver, version: int, expected: list[str]) -> None:
    driver.do(SetVersion(version))
    limited(driver, 1)
    put(driver, "a1", "a2")
    leased, _ = take_whole(driver)
    driver.do(SetVersion(versions.AWS))
    driver.settle(leased, 0, kind=Release)
    assert take_whole(driver)[1] == expected
    driver.lease_ms += 100_000
    driver.do(Expire())
    assert take_whole(driver)[1] == ["a1", "a2"]


def test_a_resumed_queue_announces_messages_for_leases_of_whole_groups(one: Driver) -> None:
    put(one, "a1", "a2")
    leased, _ = take_whole(one)
    limited(one, 1, paused=True)
    one.settle(leased, 0, kind=Release)
    assert one.effects == []
    limited(one, 1)
    assert one.effects == [QueueReady(QUEUE, 0)]
    assert take_whole(one)[1] == ["a1"]


def test_a_higher_limit(driver: Driver) -> None:
    limited(driver, 2)
    put(driver, "a1", "a2", "a3", "a4", "b1")
    leased, first = take(driver)
    assert first == ["a1", "a2", "b1"]
    driver.settle(leased, 1)
    assert names(driver) == ["a3"]


@pytest.mark.parametrize("kind", [Nack, Release])
def test_a_returned_message_is_the_first_of_its_key(one: Driver, kind: type) -> None:
    put(one, "a1", "a2", "b1")
    leased, _ = take(one, 1)
    one.settle(leased, 0, kind=kind)
    assert one.effects == [QueueReady(QUEUE, 2)]
    leased, again = take(one)
    assert again == ["a1", "b1"]
    assert leased.ranges[0].deliveries == 2


def test_messages_of_an_expired_lease_are_ready_in_order(one: Driver) -> None:
    put(one, "a1", "a2")
    take(one, lease_ms=100)
    one.lease_ms += 100
    one.do(Expire())
    assert one.effects == [QueueReady(QUEUE, 1)]
    assert names(one) == ["a1"]


def test_a_delayed_nack_blocks_its_key_at_a_limit_of_1(one: Driver) -> None:
    put(one, "a1", "a2", "b1")
    leased, _ = take(one, 1)
    one.settle(leased, 0, kind=Nack, delay_ms=500)
    assert (one.effects, names(one)) == ([], ["b1"])
    one.wall_ms += 500
    one.do(Expire())
    assert one.effects == [QueueReady(QUEUE, 1)]
    assert names(one) == ["a1"]


def test_a_delayed_nack_blocks_no_other_message_at_a_higher_limit(driver: Driver) -> None:
    limited(driver, 2)
    put(driver, "a1", "a2", "a3")
    leased, _ = take(driver)
    driver.settle(leased, 0, kind=Nack, delay_ms=500)
    assert driver.effects == [QueueReady(QUEUE, 1)]
    assert names(driver) == ["a3"]


def test_a_message_enqueued_with_a_delay_does_not_block_its_key(one: Driver) -> None:
    put(one, "a1", "a2", "b1", "b2", delay_ms=500)
    put(one, "a3")
    leased, first = take(one)
    assert first == ["a3"]
    one.wall_ms += 500
    assert one.do(Expire(3)).delays == 3
    assert names(one) == ["b1"]
    one.settle(leased, 0)
    assert names(one) == ["a1"]
    one.do(Expire())
    assert one.info().delayed == 0


def test_a_delayed_nack_that_is_deleted_or_replaced_frees_its_key(one: Driver) -> None:
    put(one, "a1", "a2")
    leased, _ = take(one)
    one.settle(leased, 0, kind=Nack, delay_ms=500)
    one.do(DeleteMessage(QUEUE, leased.queue_number, 0, 1))
    assert one.effects == [QueueReady(QUEUE, 1)]
    leased, second = take(one)
    assert second == ["a2"]
    put(one, "a3", replace_keys=["k"])
    one.settle(leased, 0)
    leased, third = take(one)
    assert third == ["a3"]
    one.settle(leased, 0, kind=Nack, delay_ms=500)
    put(one, "a4")
    assert one.effects == []
    put(one, "b1", replace_keys=["k"])
    assert one.effects == [QueueReady(QUEUE, 2)]
    assert names(one) == ["a4", "b1"]


def test_higher_priorities_go_first_within_a_key_too(one: Driver) -> None:
    put(one, "a1", "a2")
    put(one, "a3", priority=9)
    put(one, "b1", priority=9)
    leased, first = take(one)
    assert first == ["a3", "b1"]
    put(one, "a4", priority=4)
    one.settle(leased, 0)
    assert names(one) == ["a4"]


def test_a_lease_can_name_group_keys(one: Driver) -> None:
    put(one, "a1", "-1", "c1", "b1", "a2")
    view = one.machine.view()
    assert [view.ready(QUEUE, groups) for groups in (None, ["a"], ["x"], ["a", "a", "b"])] == [4, 1, 0, 2]
    assert names(one, groups=["x"]) == []
    leased, first = take(one, groups=["b", "a", "a"])
    assert first == ["a1", "b1"]
    assert (names(one, groups=["a"]), one.machine.view().ready(QUEUE, ["a"])) == ([], 0)
    one.settle(leased, 0)
    assert names(one, groups=["a"]) == ["a2"]
    assert names(one) == ["-1", "c1"]


def test_a_lease_of_named_group_keys_respects_its_limits(driver: Driver) -> None:
    limited(driver, 9)
    put(driver, "a1", "b1", "a2", "b2", "a3")
    assert names(driver, 3, groups=["a", "b"]) == ["a1", "b1", "a2"]
    assert names(driver, groups=["a", "b"], max_bytes=1) == ["b2"]


def test_without_a_limit_keys_mean_nothing_and_cannot_be_asked_for(driver: Driver) -> None:
    put(driver, "a1", "a2")
    refused = driver.do(Lease(QUEUE, 1, groups=["a"]))
    assert isinstance(refused, Refused)
    assert (refused.reason, refused.detail.partition(":")[0]) == ("invalid", "groups")
    assert names(driver) == ["a1", "a2"]
    assert not driver.keys(MEMBER)


def test_a_limit_is_removed_only_from_an_empty_queue_and_not_added_while_jobs_run(one: Driver) -> None:
    put(one, "a1", "a2")
    leased, _ = take(one)
    refused = limited(one, None)
    assert isinstance(refused, Refused)
    assert refused.reason == "not_empty"
    for limit in (0, 1_001):
        assert limited(one, limit) == Refused("invalid", "max_leased_per_group: must be a number from 1 to 1,000")
    one.settle(leased, 0)
    one.do(PurgeQueue(QUEUE))
    limited(one, None)
    put(one, "a1", "a2")
    assert names(one) == ["a1", "a2"]
    assert limited(one, 1).reason == "leased"


def test_a_higher_limit_applies_at_once(one: Driver) -> None:
    put(one, "a1", "a2", "a3", "a4")
    take(one)
    limited(one, 3)
    assert one.effects == [QueueReady(QUEUE, 2)]
    assert names(one) == ["a2", "a3"]


def test_a_lower_limit_applies_at_once(driver: Driver) -> None:
    limited(driver, 3)
    put(driver, "a1", "a2", "a3", "a4")
    leased, _ = take(driver, 2)
    limited(driver, 1)
    assert names(driver) == []
    driver.settle(leased, 0)
    assert names(driver) == []
    driver.settle(leased, 1)
    assert names(driver) == ["a3"]


@pytest.mark.parametrize("limit", [1, 3])
def test_a_change_of_the_limit_goes_through_many_keys_in_steps(
    driver: Driver, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 2)
    limited(driver, 2)
    put(driver, *[f"{letter}{at}" for at in range(4) for letter in "abcdefg"])
    leased, _ = take(driver, 7)
    limited(driver, limit)
    assert driver.machine.next_due()[1] == driver.wall_ms
    if limit == 1:
        # Meanwhile no lease exceeds the limit.
        assert names(driver, 3, groups=["a", "e", "g"]) == []
        driver.settle(leased, 6)
        assert names(driver) == ["g1"]
    driver.restart()
    assert driver.do(Expire(20)).more
    assert not driver.do(Expire(200)).more
    assert driver.next_work()[1] is None
    if limit == 3:
        assert names(driver) == [f"{letter}{at}" for at in (1, 2) for letter in "abcdefg"]


def test_a_change_of_the_limit_moves_a_bounded_number_of_messages(one: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit holds however many messages one key has."""
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 3)
    put(one, *[f"a{at}" for at in range(12)], "b1")

    def ready_in_steps(limit: int, count: int) -> list[int]:
        limited(one, limit)
        found = [one.machine.view().ready(QUEUE)]
        more = True
        while more:
            one.restart()
            more = one.do(Expire(count)).more
            found.append(one.machine.view().ready(QUEUE))
        return found

    assert ready_in_steps(1_000, 40) == [5, 9, 13, 13]
    assert ready_in_steps(2, 50) == [10, 5, 3]
    assert names(one) == ["a0", "a1", "b1"]


def test_a_command_on_a_stale_key_moves_only_its_own_messages(one: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 1)
    put(one, *[f"{letter}{at}" for at in range(6) for letter in "abc"])
    leased, _ = take(one)
    limited(one, 5)
    assert one.machine.view().ready(QUEUE) == 1
    one.settle(leased, 2)
    assert one.effects == [QueueReady(QUEUE, 2)]
    put(one, "c9", priority=9)
    assert names(one) == ["c9", "a1", "c1"]
    while one.do(Expire(1)).more:
        pass
    assert names(one) == ["b1", "a2", "b2", "c2", "a3", "b3", "c3", "a4", "b4", "c4"]


def test_a_lease_skips_a_bounded_number_of_full_groups(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """When all keys are done, waiting leases are told about the messages that earlier leases did not reach."""
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 1)
    monkeypatch.setattr(lease_selection, "SKIPS_MAX", 2)
    limited(driver, 2)
    put(driver, *[f"{letter}{at}" for letter in "abcdef" for at in (1, 2)])
    for letter in "abcdef":
        assert names(driver, 1, groups=[letter]) == [f"{letter}1"]
    put(driver, "z1", "z2")
    limited(driver, 1)
    assert names(driver, groups=["b", "c", "d", "z"]) == []
    assert names(driver, 1) == []
    assert driver.machine.view().ready(QUEUE, ["e", "f"]) == 0
    told = []
    while driver.do(Expire(3)).more:
        driver.restart()
        told += driver.effects
    assert [*told, *driver.effects] == [QueueReady(QUEUE, 1)]
    assert names(driver) == ["z1"]


def test_a_second_change_of_the_limit_announces_skipped_messages(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 1)
    monkeypatch.setattr(lease_selection, "SKIPS_MAX", 1)
    limited(driver, 2)
    put(driver, "a1", "a2", "b1", "b2", "z1")
    for letter in "ab":
        take(driver, 1, groups=[letter])
    limited(driver, 1)
    assert names(driver) == []
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 9)
    limited(driver, 3)
    assert driver.effects == [QueueReady(QUEUE, 3)]


class Twins(Driver):
    """A second machine that never restarts gets the same commands."""

    def __init__(self) -> None:
        super().__init__()
        self.other = Driver()

    def together(self, *commands: Command) -> list[Reply]:
        self.other.lease_ms, self.other.wall_ms = self.lease_ms, self.wall_ms
        replies = super().together(*commands)
        assert replies == self.other.together(*commands)
        assert (self.effects, self.txn.values) == (self.other.effects, self.other.txn.values)
        return replies


@pytest.mark.slow
@given(
    steps=st.lists(
        st.tuples(
            st.sampled_from(["enqueue", "enqueue", "lease", "ack", "nack", "release", "limit", "step", "restart"]),
            st.integers(0, 11),
        ),
        max_size=50,
    )
)
@settings(max_examples=60, deadline=None)
def test_limits_that_change_all_the_time(steps: list[tuple[str, int]]) -> None:
    """No lease ever exceeds the limit while a change is being applied, and in the end every message is leased.

    The tables are the same with and without restarts.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(group_limits, "REGROUPED_MAX", 1)
        patch.setattr(lease_selection, "SKIPS_MAX", 1)
        driver = Twins()
        limited(driver, 2)
        limit, held = 2, []
        for what, at in steps:
            if what == "enqueue":
                put(driver, *[f"{'abc'[at % 3]}{count}" for count in range(at)] or "-", priority=at % 4)
            elif what == "lease":
                leased, found = take(driver, at, lease_ms=1_000)
                held += [(leased, slot, name[0]) for slot, name in enumerate(found)]
                for letter in {name[0] for name in found} - {"-"}:
                    assert sum(other == letter for _, _, other in held) <= limit
            elif what == "limit":
                limit = 1 + at % 5
                limited(driver, limit)
            elif what == "step":
                driver.do(Expire(1 + at % 3))
            elif what == "restart":
                driver.restart()
            elif held:
                leased, slot, _ = held.pop(at % len(held))
                kind = {"ack": Ack, "release": Release}.get(what, Nack)
                driver.settle(leased, slot, kind=kind, **({"delay_ms": 100} if kind is Nack else {}))
        for leased, slot, _ in held:
            driver.settle(leased, slot)
        driver.wall_ms += 1_000
        while driver.do(Expire(2)).more:
            pass
        while driver.info().ready:
            leased, found = take(driver)
            assert found
            driver.settle(leased, *range(len(found)))
        assert nothing_is_kept(driver)


@pytest.mark.parametrize("what", [DeleteQueue, PurgeQueue])
def test_a_queue_can_be_deleted_while_its_limit_changes(
    driver: Driver, what: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 1)
    limited(driver, 2)
    put(driver, "a1", "b1", "c1")
    limited(driver, 1)
    limited(driver, 3)
    driver.do(what(QUEUE))
    while driver.do(Expire(2)).more:
        pass
    assert nothing_is_kept(driver)
    assert driver.machine.next_due() == (None, None)


def test_blocked_messages_are_looked_at_deleted_and_past_retention(driver: Driver) -> None:
    limited(driver, 1, retention_ms=1_000)
    put(driver, "a1", "-1", "a2", "b1")
    view = driver.machine.view()
    page, cursor = view.peek(QUEUE, "ready", 2)
    rest, _ = view.peek(QUEUE, "ready", 10, cursor)
    assert [message.number for message in page + rest] == [1, 2, 3, 4]
    found = view.message(QUEUE, 0, 3)
    assert found is not None
    assert found.state == "ready"
    leased, _ = take(driver, 1)
    driver.do(DeleteMessage(QUEUE, leased.queue_number, 0, 3))
    driver.wall_ms += 500
    put(driver, "a4", "b2")
    driver.wall_ms += 500
    assert driver.do(Expire()).dead == 2
    assert driver.info().oldest_ready_ms == driver.wall_ms - 500
    assert names(driver) == ["b2"]
    driver.wall_ms += 500
    assert driver.do(Expire()).dead == 1
    driver.settle(leased, 0)
    assert driver.info().ready == 0


def test_dead_letters_and_redriven_messages_respect_the_group_limit(driver: Driver) -> None:
    dead = "default/dead"
    driver.do(DefineQueue(dead, QueueSettings(max_leased_per_group=1)))
    limited(driver, 2, dead_letter_queue=dead)
    put(driver, "a1", "a2", "a3")
    for _ in range(2):
        leased, _ = take(driver)
        driver.settle(leased, *range(len(driver.bodies(leased))), kind=Reject)
    letters = driver.do(Lease(dead, 10))
    assert driver.bodies(letters) == [b"a1"]
    driver.do(Redrive(dead, QUEUE))
    driver.do(Expire())
    assert names(driver) == ["a2", "a3"]
    assert driver.info(dead).ready == 0


def test_leasing_with_settle_takes_one_message_of_a_key_at_a_time(one: Driver) -> None:
    put(one, "a1", "a2")
    assert [names(one, settle=True) for _ in range(3)] == [["a1"], ["a2"], []]
    assert nothing_is_kept(one)


def test_groups_stay_correct_after_incarnate_and_transact(one: Driver) -> None:
    put(one, "a1", "a2")
    take(one)
    one.do(Incarnate())
    leased, first = take(one)
    assert first == ["a1"]
    ack = Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, [0])])
    one.do(Transact("default", [ack, Enqueue(QUEUE, [EnqueuePart(0, 0, of("a3"))])]))
    assert one.effects == [QueueReady(QUEUE, 1)]
    assert names(one) == ["a2"]


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["enqueue", "lease", "lease", "ack", "ack", "nack", "delay", "release", "expire", "restart"]),
        st.integers(0, 7),
    ),
    max_size=60,
)


@pytest.mark.slow
@given(steps=STEPS)
@settings(max_examples=60, deadline=None)
def test_at_a_limit_of_1_acks_come_in_the_order_of_enqueue(steps: list[tuple[str, int]]) -> None:
    """Messages are nacked, delayed and released, and leases expire. Two messages of a key are never leased at once."""
    driver = Driver()
    limited(driver, 1)
    held: list[tuple[Leased, int, str]] = []
    acked: dict[str, list[int]] = {"a": [], "b": []}
    count = 0

    def end(verb: type, at: int, **options: Any) -> None:
        leased, slot, name = held.pop(at % len(held))
        assert driver.settle(leased, slot, kind=verb, **options) == [0]
        if verb is Ack:
            acked[name[0]].append(int(name[1:]))

    def lease(most: int) -> None:
        leased, found = take(driver, most, lease_ms=1_000)
        held.extend((leased, slot, name) for slot, name in enumerate(found))
        assert len({name[0] for _, _, name in held}) == len(held)

    for what, at in steps:
        if what == "enqueue":
            count += 2
            put(driver, f"{'ab'[at % 2]}{count}", f"{'aab'[at % 3]}{count + 1}")
        elif what == "lease":
            lease(at)
        elif what == "expire":
            driver.lease_ms += 600
            driver.wall_ms += 300 * at
            before = driver.info().expired
            driver.do(Expire())
            # The oldest leases expire first.
            del held[: driver.info().expired - before]
        elif what == "restart":
            driver.restart()
        elif held:
            kind = {"ack": Ack, "release": Release}.get(what, Nack)
            end(kind, at, **({"delay_ms": 100 * at} if what == "delay" else {}))
    while driver.info().ready + driver.info().delayed + driver.info().leased:
        driver.wall_ms += 1_000
        driver.do(Expire())
        lease(1)
        if held:
            end(Ack, 0)
    for numbers in acked.values():
        assert numbers == sorted(numbers)
    assert sum(map(len, acked.values())) == count
    assert nothing_is_kept(driver)


@pytest.mark.slow
@given(steps=STEPS)
@settings(max_examples=60, deadline=None)
def test_leases_of_whole_groups_overtake_nothing(steps: list[tuple[str, int]]) -> None:
    """A message is leased only when no earlier one of its key is leased or ready."""
    driver = Driver()
    limited(driver, 1)
    held: list[tuple[Leased, int, str]] = []
    ready: set[str] = set()
    count = 100
    for what, at in [*steps, ("lease", 7), ("ack", 0), ("lease", 7)]:
        if what == "enqueue":
            count += 3
            new = [f"{'aab'[number % 3]}{number}" for number in range(count, count + 3)]
            put(driver, *new)
            ready |= set(new)
        elif what == "lease":
            leased, found = take_whole(driver, at)
            for name in found:
                ready.remove(name)
                earlier = [other for *_, other in held] + sorted(ready)
                assert not [other for other in earlier if other[0] == name[0] and other < name]
            held += [(leased, slot, name) for slot, name in enumerate(found)]
            free = ready and {name[0] for name in ready} - {name[0] for *_, name in held}
            assert not free or at <= len(found)
        elif what == "restart":
            driver.restart()
        elif held:
            leased, slot, name = held.pop(at % len(held))
            kind = {"ack": Ack, "release": Release}.get(what, Nack)
            driver.settle(leased, slot, kind=kind)
            ready |= set() if kind is Ack else {name}


def test_the_cost_does_not_grow_with_what_waits_behind(one: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cost is counted in reads, so it does not depend on the computer."""
    monkeypatch.setattr(table_audit, "check", lambda txn: None)
    read = 0
    get, scan = one.txn.get, one.txn.scan

    def counted_get(key: bytes) -> bytes | None:
        nonlocal read
        read += 1
        return get(key)

    def counted_scan(*args: Any, **options: Any) -> Any:
        nonlocal read
        for item in scan(*args, **options):
            read += 1
            yield item

    one.txn.get, one.txn.scan = counted_get, counted_scan  # type: ignore[method-assign]
    costs = []
    for more in (10, 3_000):
        put(one, *["a"] * more)
        read = 0
        for _ in range(5):
            leased, _ = take(one, 1)
            one.settle(leased, 0)
        costs.append(read)
    assert costs[1] <= costs[0] + 5


def test_the_cost_of_a_batch_grows_no_faster_than_its_keys(one: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cost is counted in executed lines of Python, so it does not depend on the computer."""
    monkeypatch.setattr(table_audit, "check", lambda txn: None)
    lines = 0

    def counted(_frame: FrameType, event: str, _argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return counted

    costs = []
    for count in (100, 1_000):
        blob = message_format.pack(
            [message_format.pack_message(b"x" * 100, group=b"%d-%d" % (count, at)) for at in range(count)]
        )
        lines, before = 0, sys.gettrace()
        sys.settrace(counted)
        try:
            one.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob)]))
        finally:
            sys.settrace(before)
        costs.append(lines)
    assert costs[1] < 12 * costs[0]
    assert costs[1] < 1_000_000  # nine times today's value
