"""Handlers for the control commands of the replication engine: `SetVersion`, `TakeDigest` and `Incarnate`.

`Incarnate` is applied when a cluster restarts from a backup or by a forced recovery. Each such restart begins a new
"incarnation" of the cluster. The remaining log may lack leases that workers still hold, with receipts and with fencing
tokens in their own stores. Invariant: each new lease id is higher than any id issued before, by this cluster or by
another cluster from the same log or backup. So an old receipt never settles a message, and fences still increase.
"""

from raftq.queues import blocks, keys, leases, records, versions
from raftq.queues.command_base import Effect, Reply, handles, ready_effects, unknown_version
from raftq.queues.features.batches import sent_steps
from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.replication.commands import Incarnate, SetVersion, TakeDigest
from raftq.replication.state_machine import Meta

#: Minimum number of lease ids that each restore or forced recovery skips. So after n of them, ids start above n << 32.
IDS_SKIPPED = 1 << 32
#: Cap on the wall time (the year 2109) from which lease ids are derived after a restore or forced recovery. Ids must
#: stay below 2**53 to be exact in JSON. An id derived from the clock is milliseconds * 1024, so at most 2**52. Each
#: restore skips at least 2**32 ids, so the remaining 2**52 ids are enough for about a million restores.
_WALL_MS_MAX = 1 << 42


class DigestTaken(Reply, tag=7):
    index: int


class VersionSet(Reply, tag=8):
    #: The machine version after the command.
    version: int
    #: False if the version was already this high, or higher.
    changed: bool


class Incarnated(Reply, tag=9):
    #: Number of restores and forced recoveries that the cluster has had, including this one.
    incarnation: int
    #: Number of messages whose lease has ended.
    released: int


@handles(TakeDigest)
def take_digest(_state: State, meta: Meta, _command: TakeDigest) -> tuple[DigestTaken, list[Effect]]:
    """Change nothing. The node that applies this entry pauses after it, commits its tables, and computes
    their digest.
    """
    return DigestTaken(meta.index), []


@handles(SetVersion)
def set_version(state: State, meta: Meta, command: SetVersion) -> tuple[VersionSet, list[Effect]]:
    cluster = state.cluster
    before = cluster.version
    if command.version <= before:
        return VersionSet(before, changed=False), []
    if command.version > state.version_max:
        raise unknown_version(command.version, state.version_max)
    cluster.version = command.version
    if before < versions.COMPACTION <= command.version:
        state.blocks.check_all_bitmaps()
    if before < versions.MESSAGE_AGES <= command.version:
        state.waiting.index_ready(state.queues.peek_number)
    if before < versions.TIMER_TURNS <= command.version:
        state.timer_turns.upgrade()
    if before < versions.SWEEPS <= command.version:
        state.blocks.begin_sweep(blocks.UPGRADE_SWEEP_MS)
    if before < versions.SENT_STEPS <= command.version:
        sent_steps.on_upgrade(state, meta.wall_ms)
    return VersionSet(command.version, changed=True), []


@handles(Incarnate)
def incarnate(state: State, meta: Meta, _command: Incarnate) -> tuple[Incarnated, list[Effect]]:
    """End all leases after a restore or forced recovery, and make lease ids skip ahead.

    This is done at once, however many leases there are. It delays nobody, because the cluster serves no client before
    this command.
    """
    ready: dict[int, tuple[QueueRecord, int]] = {}
    released = 0
    for key, value in state.txn.scan(keys.LEASE, keys.LEASE + b"\xff"):
        lease = records.decode_lease(value)
        queue = state.queues.by_number(keys.queue_of(key))
        if queue is not None and state.receiver_key(queue.key) != queue.key:
            continue  # the queue is quarantined, and its leases expire after that has ended
        held = (1 << lease.count) - 1 & ~records.decode_bits(lease.settled)
        if queue is not None and held:
            ready.setdefault(queue.number, (queue, queue.leasable))
            lease_id = keys.lease_of(key)
            ranges = leases.end_slots(state, queue, lease_id, lease, held)
            for message_range in leases.run_requeue_hooks(state, meta, queue, ranges, lease_id, "released"):
                state.waiting.make_ready(queue, message_range)
            queue.released += held.bit_count()
            released += held.bit_count()
            state.queues.mark_changed(queue)
        state.deadlines.remove(lease.deadlines[0][0], key)
        state.txn.delete(key)
        leases.deactivate(state, keys.queue_of(key), keys.lease_of(key), lease)
    cluster = state.cluster
    cluster.incarnation += 1
    cluster.last_lease = first_unused_id(cluster.last_lease, meta.wall_ms)
    effects = [effect for queue, before in ready.values() for effect in ready_effects(state, queue, before)]
    return Incarnated(cluster.incarnation, released), effects


def first_unused_id(last_lease: int, wall_ms: int) -> int:
    """Return the id from which new leases continue after a restore. It must exceed all ids issued since the backup.

    The id is the larger of two values. The wall time in milliseconds times 1,024 is high enough, because no cluster
    issues 1,024 leases per millisecond. If the clocks are wrong, the last known id plus `IDS_SKIPPED` is still high
    enough, provided that fewer leases than that were issued since the backup.
    """
    return max(last_lease + IDS_SKIPPED, min(wall_ms, _WALL_MS_MAX) << 10)
