"""Audits the tables that only repeat parts of other tables: the timers by queue, and the outlines of large blocks."""

from raftq.queues import keys, records
from raftq.queues.blocks import OUTLINE, outline_key, outline_of
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.timer_index import TIMER_BY_QUEUE, TimerIndex, key_by_queue
from raftq.queues.timer_turns import TimerTurns
from raftq.replication.state_machine import Tables

_AFTER_ALL = b"\xff" * 32


def check(txn: Tables) -> None:
    """Raises InvariantBroken. Parked timers must still be parked in `txn`."""
    cluster = records.decode_cluster(txn.get(keys.CLUSTER) or b"\x90")
    indexes = TimerIndex(txn, keys.DEADLINE), TimerIndex(txn, keys.WALL_TIMER)
    TimerTurns(txn, cluster, *indexes)  # loads `listed_below`
    timers = [key for index in indexes if index.listed_below for key in txn.keys(index.table, index.listed_below)]
    expected = {listed for key in timers if (listed := key_by_queue(key))}
    if wrong := expected ^ set(txn.keys(TIMER_BY_QUEUE, TIMER_BY_QUEUE + _AFTER_ALL)):
        raise_invariant_broken(f"missing or surplus timers by queue: {sorted(wrong)}")
    for key, outline in txn.scan(OUTLINE, OUTLINE + _AFTER_ALL):
        block_key = key[-1:] + key[1:-1]
        is_leftover = txn.get(keys.queue_prefix(keys.QUEUE, keys.queue_of(key))) is None
        if outline_key(block_key) != key or not (is_leftover or outline == outline_of(txn.get(block_key) or b"")):
            raise_invariant_broken(f"outline {key.hex()} does not match its block")
