"""Parks the due timers of quarantined owners in a table of their own, and restores them when the quarantine ends.

A parked timer is still the one timer of its record: `TimerIndex.remove` also removes it here. So a purge or a deletion
needs no special case, and every timer that is restored has a record that expects it.

Invariant: the owner of each parked timer is quarantined, or the scan that restores timers has not reached it yet.
"""

from collections.abc import Container
from typing import Final

import msgspec

from raftq.queues import keys, records
from raftq.queues.expiry import ExpiryStep
from raftq.queues.features.quarantine import owners
from raftq.queues.features.schedules.schedules import Schedules
from raftq.queues.keys import table
from raftq.queues.state import State

#: Table: key in a timer table, or in the table DELETED -> ParkedRecord.
PARKED = table(b"\xb9")
_PARKED_END: Final = b"\xba"
#: Table with a single record, RestoreRecord, which exists while parked timers are being restored. It has a timer in
#: WALL_TIMER.
RESTORE = table(b"\xba")

#: Maximum number of parked timers that the command which ends a quarantine scans itself.
RESTORED_AT_ONCE_MAX = 500


class ParkedRecord(msgspec.Struct, array_like=True, gc=False):
    owner: str
    #: The value that the key had in its own table.
    value: bytes


class RestoreRecord(msgspec.Struct, array_like=True, gc=False):
    due_ms: int
    #: The key in PARKED at which the scan continues.
    cursor: bytes


decode_parked = msgspec.msgpack.Decoder(ParkedRecord).decode
decode_restore = msgspec.msgpack.Decoder(RestoreRecord).decode


class ParkedTimers:
    """Implements `timer_index.TimerParking`."""

    def __init__(self, state: State, quarantined: Container[str]) -> None:
        self._state = state
        self._txn = state.txn
        self._quarantined = quarantined
        indexes = (state.deadlines, state.wall_timers, state.cleanup_timers, state.compaction_timers)
        self._indexes = {index.table: index for index in (*indexes, state.component(Schedules).ticks)}

    def attach(self, *, has_quarantines: bool) -> None:
        """Let the timer tables consult this object, but only if a timer may be parked now or later."""
        is_needed = has_quarantines or self._txn.get(RESTORE) is not None
        for index in self._indexes.values():
            index.parking = self if is_needed else None

    def holder_of(self, record_key: bytes) -> str | None:
        # The task comes first, because finding the other owners reads the record, which may be what has failed.
        if (task := owners.task(record_key)) in self._quarantined:
            return task
        return next((owner for owner in owners.of_timer(self._state, record_key) if owner in self._quarantined), None)

    def park(self, key: bytes, owner: str, value: bytes = records.EMPTY) -> None:
        self._txn.put(PARKED + key, records.encode(ParkedRecord(owner, value)))

    def discard(self, key: bytes) -> None:
        self._txn.delete(PARKED + key)

    def park_cleanup(self, owner: str) -> None:
        """If the task `owner` is the cleanup of a deleted queue, take that queue off the list of pending cleanups."""
        key = bytes.fromhex(owners.split(owner)[1])
        if key[:1] == keys.DELETED and (value := self._txn.get(key)) is not None:
            self._txn.delete(key)
            self._state.queues.pending_cleanup.on_remove(key)
            self.park(key, owner, value)

    def start_restore(self) -> None:
        """Restore the first timers of the owners that are no longer quarantined. `Expire` steps restore the rest."""
        self._restore_from(PARKED, RESTORED_AT_ONCE_MAX)

    def restore_step(self, step: ExpiryStep) -> None:
        step.budget = self._restore_from(decode_restore(self._txn.get(RESTORE) or b"").cursor, step.budget)

    def _restore_from(self, cursor: bytes, budget: int) -> int:
        """Scan at most `budget` parked timers, and return what is left of the budget."""
        for key, value in self._txn.scan(cursor, _PARKED_END):
            if budget <= 0:
                self._continue_at(key)
                return budget
            budget -= 1
            parked = decode_parked(value)
            if parked.owner not in self._quarantined:
                self._txn.delete(key)
                self._restore(key[1:], parked.value)
        self._continue_at(None)
        return budget

    def _restore(self, key: bytes, value: bytes) -> None:
        if key[:1] != keys.DELETED:
            self._indexes[key[:1]].add(*keys.parse_timer_key(key))
        elif self._txn.get(key) is None:  # a newer marker, of a deletion after a purge, removes more
            self._state.queues.schedule_cleanup(keys.queue_of(key), value)

    def _continue_at(self, cursor: bytes | None) -> None:
        """Set the timer of the scan that restores timers, or end the scan if `cursor` is None."""
        timers = self._state.wall_timers
        now_ms = self._state.cluster.wall_ms
        if (value := self._txn.get(RESTORE)) is not None:
            timers.remove(decode_restore(value).due_ms, RESTORE)
            self._txn.delete(RESTORE)
        if cursor is not None:
            self._txn.put(RESTORE, records.encode(RestoreRecord(now_ms, cursor)))
            timers.add(now_ms, RESTORE)
