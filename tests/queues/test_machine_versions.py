"""Versions of the rules: how they are switched, what stops a node, and what each version adds."""

import msgspec
import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import keys, records, versions
from raftq.queues.blocks import COMPACTION_DELAY_MS, sparseness
from raftq.queues.commands import (
    TOO_EARLY,
    VERSION_MAX,
    Ack,
    CreateToken,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Expire,
    Extend,
    Grant,
    Lease,
    Nack,
    Release,
    RequestKey,
    RevokeToken,
    Slots,
    decode,
    encode,
)
from raftq.queues.machine import InvariantBroken, Machine
from raftq.queues.records import QueueRecord
from raftq.queues.replies import Expired, LeasedRange, Refused, TokenCreated, VersionSet
from raftq.replication.commands import Incarnate, SetVersion, UnknownCommand
from tests.queues.conftest import QUEUE, Driver, blob

BODIES = [b"%d" % at * 50 for at in range(100)]

pytestmark = pytest.mark.machine_version(1)


@pytest.fixture
def two(driver: Driver) -> Driver:
    driver.do(SetVersion(2))
    driver.do(Expire())
    return driver


def all_but(driver: Driver, *kept: int) -> None:
    """Ack all ready messages except these slots."""
    leased = driver.lease(lease_ms=600_000)
    count = sum(taken.count for taken in leased.ranges)
    driver.settle(leased, *[slot for slot in range(count) if slot not in kept])


def stored(driver: Driver) -> int:
    """Return the size of the blocks."""
    return sum(len(value) for key, value in driver.txn.values.items() if key[:1] in (keys.BLOCK, keys.SIDE_BLOCK))


def test_a_new_cluster_has_version_1(driver: Driver) -> None:
    assert driver.machine.version == 1
    assert driver.do(SetVersion(1)) == VersionSet(1, changed=False)


def test_the_version_is_kept_and_never_goes_back(driver: Driver) -> None:
    assert driver.do(SetVersion(2)) == VersionSet(2, changed=True)
    driver.restart()
    assert driver.machine.version == 2
    for version in (2, 1, 0, -1):
        assert driver.together(SetVersion(version)) == [VersionSet(2, changed=False)]


def test_a_version_that_the_node_does_not_know_stops_it(driver: Driver) -> None:
    driver.enqueue(b"a")
    with pytest.raises(UnknownCommand, match=f"machine version {VERSION_MAX + 1}, this node knows {VERSION_MAX}"):
        driver.do(SetVersion(VERSION_MAX + 1))
    old = Machine(driver.txn, version_max=1)
    driver.machine = old
    with pytest.raises(UnknownCommand, match="version 2, this node knows 1"):
        driver.do(SetVersion(2))


def test_versions_may_be_skipped(driver: Driver) -> None:
    driver.machine = Machine(driver.txn, version_max=7)
    assert driver.do(SetVersion(5)) == VersionSet(5, changed=True)
    assert driver.do(Expire()).more is False
    assert driver.machine.version == 5


def test_tables_of_a_version_that_the_node_does_not_know_stop_it(two: Driver) -> None:
    """The node's log may begin after the switch."""
    with pytest.raises(UnknownCommand, match="version 2, this node knows 1"):
        Machine(two.txn, version_max=1)


def test_a_cluster_record_of_version_1_is_written_unchanged(driver: Driver) -> None:
    """During an upgrade, nodes with the old and the new code have equal tables."""
    driver.enqueue(b"a")
    old = msgspec.msgpack.decode(driver.txn.values[keys.CLUSTER])
    assert old == [1, 0, 1, driver.index, driver.lease_ms, driver.wall_ms]
    assert records.decode_cluster(driver.txn.values[keys.CLUSTER]).version == 1


@pytest.mark.parametrize(("version", "incarnation"), [(1, 0), (2, 0), (1, 1), (2, 256), (1, 256), (257, 0)])
def test_the_cluster_record_is_read_as_it_was_written(version: int, incarnation: int) -> None:
    cluster = records.Cluster(5, 6, 7, 8, 9, 10, version, incarnation)
    assert records.decode_cluster(records.encode_cluster(cluster)) == cluster


@pytest.mark.parametrize("command", [SetVersion(2), Incarnate()])
def test_new_commands_are_read_as_they_were_written(command: SetVersion | Incarnate) -> None:
    assert decode(encode(command)) == command
    assert msgspec.msgpack.decode(encode(command))[0] == (11 if isinstance(command, SetVersion) else 12)


def test_an_unknown_tag_stops_the_node() -> None:
    with pytest.raises(UnknownCommand):
        decode(msgspec.msgpack.encode([29]))


@pytest.mark.parametrize("version", [1, 2])
def test_tokens_need_version_3(driver: Driver, version: int) -> None:
    """Nodes that do not know tokens have equal tables."""
    driver.do(SetVersion(version))
    driver.do(Expire())
    before = dict(driver.txn.values)
    create = CreateToken("0" * 12, b"\x01" * 32, "ci", "*", [Grant("admin", "*")])
    assert driver.do(create) == Refused("conflict", TOO_EARLY)
    assert driver.do(RevokeToken("0" * 12)).reason == "unknown_token"
    assert {key: value for key, value in driver.txn.values.items() if before.get(key) != value}.keys() == {keys.CLUSTER}
    assert driver.machine.view().version == version
    driver.do(SetVersion(3))
    assert driver.do(create) == TokenCreated("0" * 12)
    assert driver.machine.view().version == 3


def test_the_scope_read_needs_version_4(driver: Driver) -> None:
    """Nodes that do not know the scope could not read the token."""
    driver.do(SetVersion(3))
    before = dict(driver.txn.values)
    create = CreateToken("0" * 12, b"\x01" * 32, "prometheus", "*", [Grant("produce", "a"), Grant("read", "*")])
    assert driver.do(create) == Refused("conflict", TOO_EARLY)
    assert {key for key, value in driver.txn.values.items() if before.get(key) != value} == {keys.CLUSTER}
    driver.do(SetVersion(4))
    assert driver.do(create) == TokenCreated("0" * 12)


@pytest.mark.parametrize("steps", [(2, 3), (3,)])
def test_sparse_blocks_are_compacted_after_a_switch_to_any_later_version(
    driver: Driver, steps: tuple[int, ...]
) -> None:
    driver.enqueue(*BODIES)
    before = stored(driver)
    all_but(driver, 7)
    for version in steps:
        driver.do(SetVersion(version))
    driver.do(Expire())
    driver.lease_ms += COMPACTION_DELAY_MS
    driver.do(Expire())
    assert stored(driver) < before // 2


def test_version_1_keeps_the_bytes_of_removed_messages(driver: Driver) -> None:
    driver.enqueue(*BODIES)
    before = stored(driver)
    all_but(driver, 7)
    assert driver.machine.next_due() == (driver.lease_ms + 600_000, None)
    driver.lease_ms += 2 * COMPACTION_DELAY_MS
    driver.do(Expire())
    assert stored(driver) == before


def test_a_sparse_block_is_compacted_after_a_while(two: Driver) -> None:
    two.enqueue(*BODIES)
    before = stored(two)
    all_but(two, 7, 60)
    two.do(Expire())
    assert stored(two) == before
    due_ms = two.machine.next_due()[0]
    assert due_ms is not None
    assert COMPACTION_DELAY_MS - 1_000 < due_ms - two.lease_ms <= COMPACTION_DELAY_MS
    two.lease_ms = due_ms
    two.restart()
    assert two.do(Expire()) == Expired(0, 0, 0, more=False)
    assert stored(two) < before / 10
    assert two.keys(keys.COMPACTION_TIMER) == []


@pytest.mark.parametrize(("kept", "sparse"), [(25, False), (24, True)])
def test_a_block_is_sparse_when_less_than_a_quarter_lives(two: Driver, kept: int, sparse: bool) -> None:
    two.enqueue(*BODIES)
    all_but(two, *range(0, kept * 4, 4))
    assert bool(two.keys(keys.COMPACTION_TIMER)) == sparse


def test_live_messages_of_a_compacted_block_work_as_before(two: Driver) -> None:
    two.enqueue(*BODIES)
    leased = two.lease(lease_ms=60_000)
    two.settle(leased, *[slot for slot in range(100) if slot not in (3, 4, 50, 98)])
    two.lease_ms += COMPACTION_DELAY_MS
    two.do(Expire())
    assert two.info().bytes == sum(len(BODIES[at]) + 4 for at in (3, 4, 50, 98))
    view = two.machine.view()
    assert [found.number for found in view.peek(QUEUE, "leased", 10)[0]] == [4, 5, 51, 99]
    assert two.settle(leased, 3, 4, kind=Extend, lease_ms=600_000) == [0, 0]
    assert two.settle(leased, 50, kind=Nack) == [0]
    assert two.settle(leased, 98, kind=Release) == [0]
    again = two.lease()
    assert again.ranges == [LeasedRange(0, 51, 1, 2, 1), LeasedRange(0, 99, 1, 2, 0)]
    assert two.bodies(again) == [BODIES[50], BODIES[98]]
    assert two.settle(again, 0, 1) == [0, 0]
    assert two.settle(leased, *range(100)) == [1 if slot in (50, 98) else 0 for slot in range(100)]
    assert stored(two) == two.info().bytes == 0
    assert two.keys(keys.REMOVED) == []


def test_a_retried_lease_returns_messages_of_a_compacted_block(two: Driver) -> None:
    two.enqueue(*BODIES)
    request = RequestKey("r", 600_000)
    leased = two.lease(request=request, lease_ms=60_000)
    two.settle(leased, *range(90))
    two.lease_ms += COMPACTION_DELAY_MS
    two.do(Expire())
    assert two.bodies(two.lease(request=request)) == BODIES[90:]


def test_messages_after_the_head_are_found_in_a_compacted_block(two: Driver) -> None:
    two.enqueue(*BODIES)
    enqueued_at_ms = two.wall_ms
    two.settle(two.lease(80), *range(80))
    two.lease_ms += COMPACTION_DELAY_MS
    two.wall_ms += COMPACTION_DELAY_MS
    two.do(Expire())
    assert stored(two) < 4 * 100 + 20 * 120
    assert two.info().oldest_ready_ms == enqueued_at_ms
    assert two.bodies(two.lease(max_bytes=210)) == BODIES[80:82]
    assert two.bodies(two.lease()) == BODIES[82:]


def test_a_sparse_side_block_is_compacted_too(two: Driver) -> None:
    two.enqueue(*BODIES, delay_ms=1_000)
    two.wall_ms += 1_000
    two.do(Expire())
    all_but(two, 99)
    before = stored(two)
    two.lease_ms += COMPACTION_DELAY_MS
    two.do(Expire())
    assert stored(two) < before / 10
    assert [found.data[4:] for found in two.machine.view().peek(QUEUE, "leased", 9)[0]] == [BODIES[99]]


def test_a_block_is_compacted_at_a_quarter_a_sixteenth_and_so_on(two: Driver) -> None:
    """It is written at 24, 6 and 1 of 100 messages, and not in between.

    So a batch stays smaller than four times its live messages.
    """
    two.enqueue(*BODIES)
    leased = two.lease(lease_ms=600_000)
    sizes = []
    for slots in (range(76), range(76, 93), range(93, 94), range(94, 98), range(98, 99)):
        two.settle(leased, *slots)
        two.lease_ms += COMPACTION_DELAY_MS
        two.do(Expire())
        sizes.append(stored(two))
    assert sizes[0] == sizes[1] > sizes[2] == sizes[3] > sizes[4]


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 15, 16, 17, 64, 65, 1_000])
def test_sparseness_is_counted_in_quarters(count: int) -> None:
    for live in range(1, count + 1):
        found = sparseness(count, live)
        assert live * 4**found < count or found == 0
        assert live * 4 ** (found + 1) >= count


def test_a_block_removed_at_once_has_no_timer(two: Driver) -> None:
    """This also holds within one entry, as for most blocks under load."""
    two.enqueue(*BODIES)
    leased = two.lease()
    two.together(*[Ack(QUEUE, 1, [Slots(leased.lease_id, [slot])]) for slot in range(100)])
    assert two.keys(keys.COMPACTION_TIMER) == []


def test_a_block_acked_one_by_one_has_one_timer(two: Driver) -> None:
    """A timer costs a record. So a quarter, a sixteenth and a 64th within one second share a timer."""
    two.enqueue(*BODIES)
    leased = two.lease()
    for slot in range(99):
        two.settle(leased, slot)
    assert len(two.keys(keys.COMPACTION_TIMER)) == 1
    two.settle(leased, 99)
    two.lease_ms += COMPACTION_DELAY_MS
    assert two.do(Expire()) == Expired(0, 0, 0, more=False)
    assert two.keys(keys.COMPACTION_TIMER) == []


def test_blocks_are_compacted_in_steps(two: Driver) -> None:
    for _ in range(3):
        two.do(Enqueue(QUEUE, [EnqueuePart(0, 0, blob(*[b"x" * 600] * 100))]))
        all_but(two, 50)
    sizes = [stored(two)]
    two.lease_ms += COMPACTION_DELAY_MS
    for more in (True, True, False):
        assert two.do(Expire(50)).more == more
        sizes.append(stored(two))
        two.restart()
    assert sizes == sorted(set(sizes), reverse=True)


def test_blocks_sparse_before_the_switch_are_compacted(driver: Driver) -> None:
    for at in range(3):
        driver.do(Enqueue(f"default/{at}", [EnqueuePart(0, 0, blob(*BODIES))]))
        leased = driver.do(Lease(f"default/{at}", 100))
        acked = range(98) if at < 2 else range(50)
        driver.do(Ack(f"default/{at}", leased.queue_number, [Slots(leased.lease_id, list(acked))]))
    before = stored(driver)
    driver.do(SetVersion(2))
    assert driver.machine.next_due()[0] == driver.lease_ms
    steps = 0
    while driver.do(Expire(1)).more:
        driver.restart()
        steps += 1
    assert steps >= 2
    assert before / 3 < stored(driver) < before / 2
    assert driver.keys(keys.COMPACTION_TIMER) == []


def test_an_ack_in_the_entry_of_the_switch_is_not_overlooked(driver: Driver) -> None:
    """Bitmaps wait in memory until the end of the entry."""
    driver.enqueue(*BODIES)
    leased = driver.lease()
    driver.together(Ack(QUEUE, 1, [Slots(leased.lease_id, list(range(98)))]), SetVersion(2), Expire())
    assert stored(driver) < 100 * 4 + 4 * len(BODIES[0]) * 2


def test_a_step_in_the_entry_of_an_ack_compacts_the_remaining_messages(two: Driver) -> None:
    two.enqueue(*BODIES)
    leased = two.lease(lease_ms=600_000)
    two.settle(leased, *range(90))
    two.lease_ms += COMPACTION_DELAY_MS
    two.together(Ack(QUEUE, 1, [Slots(leased.lease_id, list(range(90, 98)))]), Expire())
    assert stored(two) < 4 * 100 + 3 * (len(BODIES[99]) + 4)
    assert [found.data[4:] for found in two.machine.view().peek(QUEUE, "leased", 9)[0]] == BODIES[98:]


def test_a_deleted_queue_leaves_no_block_to_compact(two: Driver) -> None:
    two.enqueue(*BODIES)
    all_but(two, 1)
    two.do(DeleteQueue(QUEUE))
    two.lease_ms += 600_000
    while two.do(Expire(7)).more:
        pass
    assert [key for key in two.txn.values if key[:1] != keys.CLUSTER] == []


def test_the_audit_finds_a_sparse_block_without_a_timer(two: Driver) -> None:
    two.enqueue(*BODIES)
    all_but(two, 1)
    two.txn.delete(two.keys(keys.COMPACTION_TIMER)[0])
    with pytest.raises(InvariantBroken, match="of 100 keeps 100 messages for 1 that live"):
        table_audit.check(two.txn)


def test_a_bitmap_without_its_block_ends_the_process(two: Driver) -> None:
    two.enqueue(*BODIES)
    all_but(two, 1)
    two.txn.delete(two.keys(keys.BLOCK)[0])
    two.restart()
    two.lease_ms += COMPACTION_DELAY_MS
    with pytest.raises(InvariantBroken, match="has no block"):
        two.do(Expire())


def test_compacting_a_block_removes_it_from_the_cache(two: Driver) -> None:
    two.enqueue(*BODIES)
    all_but(two, 7)
    two.lease_ms += COMPACTION_DELAY_MS
    two.do(Expire())
    state = two.machine._state
    assert state.blocks._cache == {}
    assert state.blocks._cache_bytes == 0
    assert versions.COMPACTION == 2


def test_records_of_before_purges_keep_the_ids_of_each_queue(driver: Driver) -> None:
    """Their dedup ids are stored under the queue's own number."""
    one, two = "default/one", "default/two"
    part = EnqueuePart(0, None, blob(b"1"), dedup_ids=["x"])
    driver.do(Enqueue(one, [part]))
    fields = [field.name for field in msgspec.structs.fields(QueueRecord)]
    for key in driver.keys(keys.QUEUE):
        record = msgspec.msgpack.decode(driver.txn.values[key])
        driver.txn.values[key] = msgspec.msgpack.encode(record[: fields.index("ids_number")])
    driver.restart()
    assert driver.do(Enqueue(one, [part])).positions == [(0, 1, True)]
    assert driver.do(Enqueue(two, [part])).positions == [(0, 1, False)]
