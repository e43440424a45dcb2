"""Sets back the time of restored tables that were written under clocks that were ahead: `raftq restore --reset-clock`.

The state machine's time never goes back, so this is done before the new cluster's first start. Timers keep the time
that they had left, and schedules continue from the new time. Timestamps stay as they are.

Invariant: the result depends only on the tables, the two times and the time zones. The caller compares the last of
these between nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Final

import msgspec

from raftq.queues import keys, records
from raftq.queues.commands import VERSION_MAX
from raftq.queues.features import ids_after_restore
from raftq.queues.features.groups.tables import GROUP
from raftq.queues.features.schedules import cron
from raftq.queues.features.schedules.schedules import SCHEDULES_MAX, Schedules
from raftq.queues.machine import FEATURES
from raftq.queues.state import State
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
    timers = keys.timer_key(keys.WALL_TIMER, new_ms + 1), keys.timer_key(keys.WALL_TIMER, keys.MS_MAX)
    for timer in txn.keys(*timers):
        ms, key = int.from_bytes(timer[1:9], "big"), keys.timer_record(timer)
        moved_ms = max(ms - (old_ms - new_ms), new_ms)
        if _move_record(txn, key, ms, moved_ms):
            state.wall_timers.remove(ms, key)
            state.wall_timers.add(moved_ms, key)
            on_step()
    schedules = state.component(Schedules)
    active = schedules.due(keys.MS_MAX, SCHEDULES_MAX)
    for schedule in active:
        schedules.put(schedule, cron.next_after(schedule.definition, new_ms))
    ids_after_restore.on_clock_reset(txn, old_ms)
    state.cluster.wall_ms = new_ms
    txn.put(keys.CLUSTER, records.encode(state.cluster))
    return [schedule.state.next_ms for schedule in active]


def _move_record(txn: Tables, key: bytes, ms: int, moved_ms: int) -> bool:
    """Change the due time in the record of a timer. Return False for a timer that stays.

    Every kind of record has the time of its timer as a field, or as its whole value. Retention follows from the
    timestamps of messages, and a cached reply does no harm if it stays for longer.
    """
    if key[:1] == GROUP:
        key = keys.queue_prefix(keys.QUEUE, keys.queue_of(key))
        if (value := txn.get(key)) is not None:
            txn.put(key, records.encode(msgspec.structs.replace(records.decode_queue(value), regroup_due_ms=moved_ms)))
        return True
    if key[:1] in (keys.QUEUE, keys.REQUEST) or (value := txn.get(key)) is None:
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
