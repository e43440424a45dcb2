"""Unique jobs: dedup ids that a message holds while it is pending, regardless of the queue's dedup window.

With `dedup_until` "done", the id is held as long as its message is in the queue, and not cancelled. With "leased", it
is held as long as the message is waiting, so one message can run while another waits. If the first message fails and
returns while the second waits, both run. From `versions.EARLIER_ID_HOLDERS` on, each of them blocks duplicates whenever
it waits. Otherwise a job that keeps failing would gain a copy each time that its latest copy runs.

An edited copy in the same queue inherits the id. Nothing leads from a message to its id, so the id's record keeps
naming the first message, and two *links* connect that message with its latest copy.

Owns the table HELD_ID. Nothing is written when a message finishes: whether it still holds its id is derived from its
current state. Invariant: each record has one timer in WALL_TIMER, at which the record is removed if its message is
gone.
"""

from collections.abc import Sequence
from typing import Final, override

from raftq.queues import dedup, keys, records, versions
from raftq.queues.dedup import DedupRecord, decode_dedup
from raftq.queues.expiry import QUEUE_TIMER_HANDLERS, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features.message_options import MessageOption
from raftq.queues.features.results import Results
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import DedupUntil

#: Table: (queue, dedup id) -> DedupRecord of the latest message with this id. `expires_ms` is the time of the next
#: check whether the message is gone. The key of an *earlier holder*, a message that was leased when a later one took
#: its id, continues with `EARLIER` and one byte for its slot.
HELD_ID = table(b"Q", cleanup_order=25)

#: In commands, the dedup ids of unique jobs begin with this prefix. It consists of two Unicode noncharacters.
HELD_PREFIX: Final = "\uffff\ufdd0"
PREFIXES: Final[dict[DedupUntil, str]] = {"done": f"{HELD_PREFIX}d", "leased": f"{HELD_PREFIX}l"}
#: A link is stored like an id that consists of one of these prefixes and a sequence number. `COPY_LINK` leads from the
#: first message to its latest copy, and `FIRST_LINK` leads back.
COPY_LINK: Final = f"{HELD_PREFIX}c"
FIRST_LINK: Final = f"{HELD_PREFIX}f"
#: Delay before the first check whether a unique job's message is gone, so that its dedup id record can be deleted. Each
#: later check comes when the message's age has doubled.
CHECK_DELAY_MS: Final = 60_000
#: Maximum number of earlier holders that are recorded for one id.
EARLIER_HOLDERS_MAX: Final = 16
#: A byte that no text in UTF-8 contains.
EARLIER: Final = b"\xff"


def until_of(dedup_id: str | None) -> DedupUntil | None:
    """Return the `dedup_until` mode that the id's prefix encodes, or None for an ordinary dedup id."""
    return next((until for until, prefix in PREFIXES.items() if dedup_id and dedup_id.startswith(prefix)), None)


class HoldsId(MessageOption, tag=3):
    """Message option that marks a unique job: the message's dedup id has one of the `PREFIXES`."""

    @override
    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        """Do nothing: the dedup id was already assigned when the message was stored."""


class UniqueJobs(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        self._wall_timers = state.wall_timers

    def holder(self, queue: QueueRecord, dedup_id: str) -> DedupRecord | None:
        """Return the record of the message that currently holds the dedup id, or None."""
        key = _key(queue, dedup_id)
        value = self._txn.get(key)
        if value is not None and self._holds(
            queue, dedup_id, record := latest_copy(self._state, queue, decode_dedup(value))
        ):
            return record
        earlier = self._earlier_holders(key).values() if self._has_earlier_holders(dedup_id) else ()
        copies = (latest_copy(self._state, queue, record) for record in earlier)
        return next((record for record in copies if self._holds(queue, dedup_id, record)), None)

    def follow_edit(self, meta: Meta, queue: QueueRecord, original: tuple[int, int], copy: tuple[int, int]) -> None:
        """Let a copy inherit the id of the original, if that has one. Both are (priority, sequence number)."""
        records_of_queue = self._txn.scan(_key(queue, ""), keys.queue_prefix(HELD_ID, queue.number + 1))
        if next(records_of_queue, None) is None:
            return
        if (link := self._take(_key(queue, f"{FIRST_LINK}{original[1]}"))) is not None:
            original = link.priority, link.number
        self._take(copy_key := _key(queue, f"{COPY_LINK}{original[1]}"))
        check_ms = keys.after(meta.wall_ms, CHECK_DELAY_MS)
        self._put(copy_key, DedupRecord(*copy, check_ms, queue.number))
        self._put(_key(queue, f"{FIRST_LINK}{copy[1]}"), DedupRecord(*original, check_ms, queue.number))

    def _take(self, key: bytes) -> DedupRecord | None:
        if (value := self._txn.get(key)) is None:
            return None
        record = decode_dedup(value)
        self._wall_timers.remove(record.expires_ms, key)
        self._txn.delete(key)
        return record

    def _has_earlier_holders(self, dedup_id: str) -> bool:
        return self._state.cluster.version >= versions.EARLIER_ID_HOLDERS and dedup_id.startswith(PREFIXES["leased"])

    def _earlier_holders(self, key: bytes) -> dict[bytes, DedupRecord]:
        return {found: decode_dedup(value) for found, value in self._txn.scan(key + EARLIER, key + EARLIER + b"\xff")}

    def _holds(self, queue: QueueRecord, dedup_id: str, record: DedupRecord) -> bool:
        if record.number >= queue.next_number:  # the current command claimed the id, but has not stored the message yet
            return True
        if not dedup_id.startswith(PREFIXES["leased"]):
            return self._is_live(queue, record) and not self._is_freed_by_cancellation(queue, record)
        self._state.blocks.close(queue.number)
        return Reads(self._state).waiting(queue, record.priority, record.number) is not None

    def _is_freed_by_cancellation(self, queue: QueueRecord, record: DedupRecord) -> bool:
        """A cancelled job may give no result, so a new job must not be dropped as its duplicate."""
        job = self._state.component(Results).find((queue.number, record.priority, record.number))
        return job is not None and job.cancelled and self._state.cluster.version >= versions.CANCELLED_UNIQUE_JOBS

    def _is_live(self, queue: QueueRecord, record: DedupRecord) -> bool:
        self._state.blocks.close(queue.number)
        return self._state.blocks.find_live(queue.number, record.priority, record.number) is not None

    def hold(self, meta: Meta, queue: QueueRecord, dedup_id: str, priority: int, number: int) -> None:
        """Assign the dedup id to a new message."""
        key = _key(queue, dedup_id)
        value = self._txn.get(key)
        if value is not None:
            previous = decode_dedup(value)
            self._wall_timers.remove(previous.expires_ms, key)
            if self._has_earlier_holders(dedup_id) and self._is_live(queue, latest_copy(self._state, queue, previous)):
                self._add_earlier_holder(queue, key, previous)
        self._put(key, DedupRecord(priority, number, keys.after(meta.wall_ms, CHECK_DELAY_MS), queue.number))

    def _add_earlier_holder(self, queue: QueueRecord, key: bytes, record: DedupRecord) -> None:
        """Store the record in the first slot that is empty or whose message is gone, if there is such a slot."""
        earlier = self._earlier_holders(key)
        for slot in range(EARLIER_HOLDERS_MAX):
            slot_key = key + EARLIER + bytes([slot])
            if (occupant := earlier.get(slot_key)) is not None:
                if self._is_live(queue, latest_copy(self._state, queue, occupant)):
                    continue
                self._wall_timers.remove(occupant.expires_ms, slot_key)
            self._put(slot_key, record)
            return

    def _put(self, key: bytes, record: DedupRecord) -> None:
        self._txn.put(key, records.encode(record))
        self._wall_timers.add(record.expires_ms, key)

    def on_check_due(self, step: ExpiryStep, queue: QueueRecord, key: bytes) -> None:
        """Remove the record if its message is gone.

        Otherwise check again with exponential backoff, so that many old messages cost little.
        """
        record = decode_dedup(self._txn.get(key) or b"")
        now_ms = step.meta.wall_ms
        self._state.blocks.close(queue.number)
        latest = latest_copy(self._state, queue, record)
        message_range = self._state.blocks.find_live(queue.number, latest.priority, latest.number)
        if message_range is None:
            step.remove(self._wall_timers, record.expires_ms, key)
            return
        self._wall_timers.remove(record.expires_ms, key)
        age_ms = now_ms - self._state.blocks.block_of(queue.number, message_range).enqueued_at_ms
        record.expires_ms = keys.after(now_ms, max(age_ms, CHECK_DELAY_MS))
        self._put(key, record)
        step.budget -= 1
        step.read_budget -= message_range.bytes // message_range.count


def latest_copy(state: State, queue: QueueRecord, record: DedupRecord) -> DedupRecord:
    """Return a record of the latest copy if the record's message was edited, or else the record itself."""
    value = state.txn.get(_key(queue, f"{COPY_LINK}{record.number}"))
    return record if value is None else decode_dedup(value)


def _key(queue: QueueRecord, dedup_id: str) -> bytes:
    return keys.queue_prefix(HELD_ID, queue.number) + dedup_id.encode()


dedup.ID_OWNERS[HELD_PREFIX] = UniqueJobs
QUEUE_TIMER_HANDLERS[HELD_ID] = lambda step, queue, key: step.state.component(UniqueJobs).on_check_due(step, queue, key)
TIMER_LOOKUPS[HELD_ID] = lambda state, value: (decode_dedup(value).expires_ms, state.wall_timers)
