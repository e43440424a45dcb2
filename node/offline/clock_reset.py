"""Sets back the time of restored tables that were written under clocks that were ahead: `raftq restore --reset-clock`.

The state machine's time never goes back, so this is done before the new cluster's first start. Timers keep the time
that they had left, and schedules continue from the new time. No message stays younger than the new time,
because retention relies on the order of ages. Other timestamps stay as they are.

Invariant: the result depends only on the tables, the two times and the time zones. The caller compares the last of
these between nodes.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Final

import msgspec

from raftq.queues import blocks, keys, message_age, records, versions
from raftq.queues.commands import VERSION_MAX
from raftq.queues.features import ids_after_restore
from raftq.queues.features.groups.tables import GROUP
from raftq.queues.features.quarantine.parked_timers import PARKED
from raftq.queues.features.schedules import cron
from raftq.queues.features.schedules.schedules import SCHEDULES_MAX, Schedules
from raftq.queues.machine import FEATURES
from raftq.queues.state import State
from raftq.queues.timer_index import TimerIndex
from raftq.replication.state_machine import Tables
from raftq.storage import checkpoint
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import Database
from raftq.storage.write_overlay import Overlay

#: The changes in memory are written when they reach this size.
_PENDING_BYTES_MAX: Final = 32 * 1024 * 1024


def reset_database(database: Database, old_ms: int, new_ms: int) -> list[int | None]:
    """Call `reset` for the tables on disk."""
    with closing(Overlay(database)) as overlay:

        def save(bytes_min: int = _PENDING_BYTES_MAX) -> None:
            if overlay.pending_bytes >= bytes_min:
                checkpoint.write(database, Checkpoint(tables=overlay.begin_flush()))
                overlay.end_flush()

        ticks = reset(overlay, old_ms, new_ms, save)
        save(0)
    return ticks


def reset(txn: Tables, old_ms: int, new_ms: int, on_step: Callable[[], None] = lambda: None) -> list[int | None]:
    """Move the tables from the wall time `old_ms` back to `new_ms`. Return the next ticks of the schedules.

    Raises ValueError for a schedule whose time zone this machine does not know.
    """
    state = State(txn, VERSION_MAX, FEATURES)
    schedules = state.component(Schedules)
    for index in (state.wall_timers, schedules.ticks):
        _unpark(txn, index, on_step)
    _limit_ages(txn, new_ms, on_step)
    timers = keys.timer_key(keys.WALL_TIMER, new_ms + 1), keys.timer_key(keys.WALL_TIMER, keys.MS_MAX)
    for timer in txn.keys(*timers):
        ms = int.from_bytes(timer[1:9], "big")
        key = keys.timer_record(timer)
        # The search for messages past retention runs at once, and sets its next timer itself.
        moved_ms = new_ms if key[:1] == keys.QUEUE else max(ms - (old_ms - new_ms), new_ms)
        if _move_record(txn, key, ms, moved_ms):
            state.wall_timers.remove(ms, key)
            state.wall_timers.add(moved_ms, key)
            on_step()
    active = schedules.due(keys.MS_MAX, SCHEDULES_MAX)
    for schedule in active:
        schedules.put(schedule, cron.next_after(schedule.definition, new_ms))
    if state.cluster.version >= versions.SWEEPS:
        state.blocks.begin_sweep()  # the timer of the next sweep is still ahead
    ids_after_restore.on_clock_reset(txn, old_ms)
    state.cluster.wall_ms = new_ms
    txn.put(keys.CLUSTER, records.encode(state.cluster))
    return [schedule.state.next_ms for schedule in active]


def _table_keys(txn: Tables, table: bytes) -> Iterator[bytes]:
    return txn.keys(table, table[:-1] + bytes([table[-1] + 1]))


def _unpark(txn: Tables, index: TimerIndex, on_step: Callable[[], None]) -> None:
    """Return the timers of quarantined owners to their table. They are parked again when they are due."""
    for key in _table_keys(txn, PARKED + index.table):
        txn.delete(key)
        index.add(*keys.parse_timer_key(key[len(PARKED) :]))
        on_step()


def _limit_ages(txn: Tables, new_ms: int, on_step: Callable[[], None]) -> None:
    """Let the messages that were enqueued after `new_ms`, or whose delay ended after it, age from `new_ms`."""
    stamp = blocks.encode_block(new_ms, b"")
    for table in (keys.BLOCK, keys.SIDE_BLOCK, blocks.OUTLINE):
        for key in _table_keys(txn, table):
            if blocks.Block(value := txn.get(key) or b"").enqueued_at_ms > new_ms:
                txn.put(key, stamp + value[blocks.BLOB_OFFSET :])
                on_step()
    for key in _table_keys(txn, message_age.DELAY_END):
        if (end := message_age.decode_delay_end(txn.get(key) or b"")).ended_ms > new_ms:
            txn.put(key, records.encode(msgspec.structs.replace(end, ended_ms=new_ms)))
            on_step()
    for key in _table_keys(txn, message_age.AGE):
        priority, start_ms, _ = message_age.parse_age_key(key)
        if start_ms > new_ms:
            moved = keys.position_key(message_age.AGE, keys.queue_of(key), priority, new_ms)
            moved += key[keys.POSITION_KEY_BYTES :]
            bits = records.decode_bits(txn.get(key) or b"") | records.decode_bits(txn.get(moved) or b"")
            txn.delete(key)
            txn.put(moved, records.encode_bits(bits))
            on_step()


def _move_record(txn: Tables, key: bytes, ms: int, moved_ms: int) -> bool:
    """Change the due time in the record of a timer. Return False for a timer that stays.

    Every kind of record has the time of its timer as a field, or as its whole value. A cached reply does no harm if it
    stays for longer.
    """
    if key[:1] in (GROUP, keys.QUEUE):
        field = "regroup_due_ms" if key[:1] == GROUP else "retention_due_ms"
        key = keys.queue_prefix(keys.QUEUE, keys.queue_of(key))
        if (value := txn.get(key)) is not None:
            txn.put(key, records.encode(msgspec.structs.replace(records.decode_queue(value), **{field: moved_ms})))
        return True
    if key[:1] == keys.REQUEST or (value := txn.get(key)) is None:
        return False
    record = msgspec.msgpack.decode(value)
    if (moved := _replaced(record, ms, moved_ms)) == record:
        return False
    txn.put(key, records.encode(moved))
    return True


def _replaced(value: object, old: int, new: int) -> object:
    if isinstance(value, list):
        return [_replaced(field, old, new) for field in value]
    if isinstance(value, dict):
        return {name: _replaced(field, old, new) for name, field in value.items()}
    return new if value == old else value
