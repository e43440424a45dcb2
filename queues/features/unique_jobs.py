"""Dedup ids that their message holds, whatever the queue's dedup window.

An id with `dedup_until` "done" is held as long as its message is in the queue, and one with "leased" as long as it
waits there: one message runs, another waits. If the first one fails and returns while the other waits, both run, and
the id stays with the other one.

Owns the table HELD_ID. Nothing is written when a message ends: whether it still holds its id follows from its place.
Invariant: each record has one moment in WALL, at which it is removed if its message is gone.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftq.queues import dedup, keys, records
from raftq.queues.dedup import DedupRecord, decode_dedup
from raftq.queues.expiry import QUEUE_TIMER_HANDLERS, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features.message_options import MessageOption
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import DedupUntil

#: queue dedup id -> DedupRecord: the last message with this id. `expires_ms` is the next time to look at it.
HELD_ID = table(b"Q", cleanup_order=25)

#: These ids begin with it in commands. Both are no characters of a language.
HELD_PREFIX: Final = "\uffff\ufdd0"
PREFIXES: Final[dict[DedupUntil, str]] = {"done": f"{HELD_PREFIX}d", "leased": f"{HELD_PREFIX}l"}
#: Time until the first look whether a message is gone. The next ones come when it is twice as old.
CHECK_DELAY_MS: Final = 60_000


def until_of(dedup_id: str | None) -> DedupUntil | None:
    """Return until when the message of a command holds its id."""
    return next((until for until, prefix in PREFIXES.items() if dedup_id and dedup_id.startswith(prefix)), None)


class HoldsId(MessageOption, tag=3):
    """The dedup id of the message has one of the `PREFIXES`."""

    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        """It has got the id already."""


class UniqueJobs(Feature):
    def __init__(self, state: State) -> None:
        self._state, self._txn, self._wall_timers = state, state.txn, state.wall_timers

    def holder(self, queue: QueueRecord, dedup_id: str) -> DedupRecord | None:
        """Return the message that holds the id."""
        value = self._txn.get(_key(queue, dedup_id))
        if value is None:
            return None
        record = decode_dedup(value)
        if record.number >= queue.next_number:  # the command that enqueues it has not stored it yet
            return record
        self._state.blocks.close(queue.number)
        if dedup_id.startswith(PREFIXES["leased"]):
            holds = Reads(self._state).waiting(queue, record.priority, record.number) is not None
        else:
            holds = self._state.blocks.find_live(queue.number, record.priority, record.number) is not None
        return record if holds else None

    def hold(self, meta: Meta, queue: QueueRecord, dedup_id: str, priority: int, number: int) -> None:
        """Give the id to a new message."""
        key = _key(queue, dedup_id)
        value = self._txn.get(key)
        if value is not None:
            self._wall_timers.remove(decode_dedup(value).expires_ms, key)
        self._put(key, DedupRecord(priority, number, keys.after(meta.wall_ms, CHECK_DELAY_MS), queue.number))

    def _put(self, key: bytes, record: DedupRecord) -> None:
        self._txn.put(key, records.encode(record))
        self._wall_timers.add(record.expires_ms, key)

    def on_check_due(self, step: ExpiryStep, queue: QueueRecord, key: bytes) -> None:
        """Remove a record whose message is gone. Look at the others again later, so that many old ones cost little."""
        record, now_ms = decode_dedup(self._txn.get(key) or b""), step.meta.wall_ms
        self._state.blocks.close(queue.number)
        message_range = self._state.blocks.find_live(queue.number, record.priority, record.number)
        if message_range is None:
            step.remove(self._wall_timers, record.expires_ms, key)
            return
        self._wall_timers.remove(record.expires_ms, key)
        age_ms = now_ms - self._state.blocks.block_of(queue.number, message_range).enqueued_at_ms
        record.expires_ms = keys.after(now_ms, max(age_ms, CHECK_DELAY_MS))
        self._put(key, record)
        step.budget -= 1


def _key(queue: QueueRecord, dedup_id: str) -> bytes:
    return keys.queue_prefix(HELD_ID, queue.number) + dedup_id.encode()


dedup.ID_OWNERS[HELD_PREFIX] = UniqueJobs
QUEUE_TIMER_HANDLERS[HELD_ID] = lambda step, queue, key: step.state.component(UniqueJobs).on_check_due(step, queue, key)
TIMER_LOOKUPS[HELD_ID] = lambda state, value: (decode_dedup(value).expires_ms, state.wall_timers)
