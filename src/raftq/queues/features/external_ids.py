"""External ids: the names that applications give to their jobs, in the attribute `EXTERNAL_ID`.

A name only leads to a message. Nothing that stores, leases or removes messages reads it. It belongs to one queue, with
all its partitions, and to one value of the attribute `kind`.

- A new message takes its name.
- A copy takes the name if its original was enqueued after the holder's, or is the holder's and that has finished. The
  time that a repair reports may be from another clock, so its copy never takes a name from an unfinished message that
  is no copy. Where the original's outcome follows the copy, the name leads to the original. A dead letter takes none.
- A duplicate claims its name for the message that holds its dedup id, for a limited time. It takes no name from an
  unfinished job. If the claimant has finished, it must also be the later one.

Owns the table NAMED_JOB. Nothing is written when a message finishes. Invariants: a name has at most one record in all
partitions of a queue, and each record has one timer in CLEANUP_TIMER, at which it is removed if its job is forgotten.
"""

from collections.abc import Iterator
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import Final, Literal, NamedTuple

import msgspec

from raftq.queues import enqueue, keys, message_format, named_messages, records, retries, versions
from raftq.queues.enqueue import Enqueued
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.expiry import GLOBAL_TIMER_HANDLERS, READ_BYTES_PER_UNIT, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features import copy_records
from raftq.queues.features.message_history import HistoryReads, HistoryRecord, Move
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.features.results import OUTCOME, ResultReads, decode_outcome
from raftq.queues.hooks import MoveCallback
from raftq.queues.keys import table
from raftq.queues.message_format import DeadLetter
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State
from raftq.requests import EXTERNAL_ID

#: Table: (queue, digest of the external id, digest of the kind) -> NameRecord. Attributes can be too long for a key.
NAMED_JOB = table(b"\x85", cleanup_order=26)

#: The delay of the first check whether a job is gone, and the longest time between two checks.
CHECK_DELAY_MS: Final = 60_000
CHECK_DELAY_MS_MAX: Final = 86_400_000
#: A name is checked once in the shortest of these periods that exceeds its age, or else in the last.
CHECK_PERIODS_MS: Final = (CHECK_DELAY_MS, 900_000, 14_400_000, CHECK_DELAY_MS_MAX)
#: How long the name of a duplicate lasts in a queue that retains no outcomes.
DUPLICATE_KEEP_MS: Final = 86_400_000
#: Maximum number of records per partition that a search for an external id of any kind reads.
KINDS_MAX: Final = 100
_DIGEST_BYTES: Final = 16
_KIND_CHARACTERS_MAX: Final = 200

#: Orders the jobs of a name: the wall time at which the original was enqueued, and its sequence number.
Rank = tuple[int, int]
#: How a message has got its name: as a new message, as a duplicate, by a redrive, move or edit, or by a repair.
Source = Literal["new", "duplicate", "moved", "repaired"]
_COPIES: Final = ("moved", "repaired")


class NameRecord(msgspec.Struct, array_like=True, gc=False):
    priority: int
    number: int
    #: The beginning of the attribute `kind`, for lists. An outcome does not name its task.
    kind: str
    source: Source
    rank: Rank
    #: Wall time of the next check whether the job is forgotten.
    check_ms: int
    #: Wall time at which the name of a duplicate expires.
    expires_ms: int | None = None

    def position(self, key: bytes) -> MessagePosition:
        return keys.queue_of(key), self.priority, self.number


class NamedJob(NamedTuple):
    rank: Rank
    position: MessagePosition
    kind: str


class _Name(NamedTuple):
    #: The end of the key in NAMED_JOB.
    digests: bytes
    kind: str


decode_name = msgspec.msgpack.Decoder(NameRecord).decode
#: This type refuses nested values unread. Skipping them could raise RecursionError, at a depth that differs by node.
_decode_attributes = msgspec.json.Decoder(dict[str, str | int | float | bool | None]).decode


class ExternalIdReads(ResultReads, HistoryReads):
    """Queries about external ids."""

    __slots__ = ()

    def named_jobs(self, key: str, external_id: str, kind: str | None = None) -> list[NamedJob]:
        """Return the job with this external id, of one kind or of each, the newest first. `key` may have partitions."""
        name = _digest(external_id) + (b"" if kind is None else _digest(kind))
        found = [job for queue in self._queue_records(key) for job in self._named_in(queue.number, name)]
        return sorted(found, reverse=True)

    def _named_in(self, queue: int, name: bytes) -> Iterator[NamedJob]:
        low = keys.queue_prefix(NAMED_JOB, queue) + name
        for key, value in islice(self._state.txn.scan(low, low + b"\xff" * (_DIGEST_BYTES + 1)), KINDS_MAX):
            record = decode_name(value)
            position = record.position(key)
            if not _has_expired(self._state, record) and (self.is_live(position) or self.outcome(position)):
                yield NamedJob(record.rank, position, record.kind)


class ExternalIds:
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        self._reads = ExternalIdReads(state)

    def on_store(self, queue: QueueRecord, parts: list[EnqueuePart], stored: Enqueued) -> None:
        """Record the names of new messages and of duplicates."""
        if self._state.cluster.version < versions.EXTERNAL_IDS:
            return

        names = [_name_of(data) for part in parts for data in message_format.unpack(part.blob)]
        partitions = self._partitions(queue)
        for name, message in zip(enqueue.in_request_order(parts, names), stored.messages(), strict=True):
            if name is None:
                continue
            if message[3]:
                self._claim_for_duplicate(queue, name, message[:3])
            else:
                self._claim(partitions, name, message[:3], "new", (self._state.cluster.wall_ms, message[2]))

    def on_repair(
        self, queue: QueueRecord, data: bytes, message: tuple[int, int, int, bool], identity: bytes, first_ms: int
    ) -> None:
        """Record the name of a copy that was stored or is a duplicate. `message` is as in `Enqueued.messages`."""
        name = _name_of(data) if self._state.cluster.version >= versions.EXTERNAL_IDS else None
        if name is None or message_format.extension_of(data).dead is not None:
            return

        if message[3]:
            self._claim_for_duplicate(queue, name, message[:3])
        else:
            rank = _rank_of_copy(identity, first_ms, (self._state.cluster.wall_ms, message[2]))
            self._claim(self._partitions(queue), name, message[:3], "repaired", rank)

    def before_move(self, data: bytes, dead: DeadLetter | None) -> MoveCallback | None:
        """Return the callback that records the name. It must run after those that move the history and the outcome."""
        name = _name_of(data) if self._state.cluster.version >= versions.EXTERNAL_IDS else None
        return None if name is None else partial(self._on_moved, name, dead)

    def _on_moved(self, name: _Name, dead: DeadLetter | None, position: MessagePosition, is_redriven: bool) -> None:
        if not is_redriven:
            return

        queue = self._state.queues.by_number(position[0])
        assert queue is not None, position
        partitions = self._partitions(queue)

        # Prefer the original, because only its outcome follows later moves.
        job = self._reads.job(position)
        original = None if job is None else job.original_position
        claimant = original if original is not None and original[0] in partitions else position

        rank = self._first_rank(self._reads.history(position), position, self._state.cluster.wall_ms)
        if dead is not None:  # the history of a restored dead letter begins in the dead-letter queue
            rank = min(rank, (dead.enqueued_at_ms, dead.number))
        self._claim(partitions, name, claimant, "moved", rank)

    def _claim_for_duplicate(self, queue: QueueRecord, name: _Name, holder: MessagePosition) -> None:
        """A dedup id can outlive its message, and even a purge. Such a duplicate has no job to lead to."""
        rank = self._rank_of(holder) if holder[0] == queue.number else None
        if rank is None:
            return

        keep_ms = self._state.component(QueueOptions).by_name["result_ms"].get(queue.key, DUPLICATE_KEEP_MS)
        expires_ms = keys.after(self._state.cluster.wall_ms, keep_ms)
        self._claim(self._partitions(queue), name, holder, "duplicate", rank, expires_ms)

    def _partitions(self, queue: QueueRecord) -> list[int]:
        """Return the numbers of all queues that share their names with this one."""
        whole = self._state.partitioned.get(self._state.whole_queue_key(queue.key))
        found = [queue] if whole is None else map(self._state.queues.peek, whole.queues)
        return [partition.number for partition in found if partition is not None]

    def _claim(
        self,
        partitions: list[int],
        name: _Name,
        job: MessagePosition,
        source: Source,
        rank: Rank,
        expires_ms: int | None = None,
    ) -> None:
        check_ms = keys.after(self._state.cluster.wall_ms, CHECK_DELAY_MS)
        if self._state.cluster.version >= versions.ORDERED_NAME_CHECKS:
            check_ms = _turn_after(check_ms, CHECK_DELAY_MS, name.digests)

        claim = NameRecord(job[1], job[2], name.kind, source, rank, check_ms, expires_ms)
        for number in partitions:
            key = keys.queue_prefix(NAMED_JOB, number) + name.digests
            if (value := self._txn.get(key)) is None:
                continue

            held = decode_name(value)
            if source != "new" and not self._may_take(claim, job, held, held.position(key)):
                return
            self._state.cleanup_timers.remove(held.check_ms, key)
            self._txn.delete(key)
            break
        self._put(keys.queue_prefix(NAMED_JOB, job[0]) + name.digests, claim)

    def _may_take(
        self, claim: NameRecord, claimant: MessagePosition, held: NameRecord, holder: MessagePosition
    ) -> bool:
        if claimant == holder:
            return held.source == "duplicate"  # this renews the name
        if _has_expired(self._state, held):
            return True

        moved_state = self._state_of_moved(holder)
        if moved_state == "moved" or self._is_unfinished(holder):
            is_comparable = claim.source == "moved" or (claim.source == "repaired" and held.source in _COPIES)
            return is_comparable and claim.rank > held.rank

        is_forgotten = moved_state is None and self._reads.outcome(holder) is None
        is_waiting_duplicate = claim.source == "duplicate" and self._is_unfinished(claimant)
        return is_forgotten or is_waiting_duplicate or claim.rank >= held.rank

    def _state_of_moved(self, position: MessagePosition) -> str | None:
        """Return the state of the outcome of a job that lives on under another id, and None for any other job.

        A redrive frees all messages of its step before it stores the first. Meanwhile, `outcome` does not find them.
        """
        value = self._txn.get(keys.position_key(OUTCOME, *position))
        outcome = None if value is None else decode_outcome(value)
        if outcome is None or outcome.position is None or self._reads.key_of(outcome.position[0]) is None:
            return None
        return outcome.state

    def _is_unfinished(self, position: MessagePosition) -> bool:
        return self._state.blocks.is_buffered(*position) or self._reads.is_unfinished(position)

    def _rank_of(self, position: MessagePosition) -> Rank | None:
        """Return the rank of a job in any state, or None if the job is forgotten."""
        blocks = self._state.blocks
        if blocks.is_buffered(*position):
            return self._first_rank(self._reads.history(position), position, self._state.cluster.wall_ms)
        if (live := blocks.find_live(*position)) is not None:
            stored_ms = blocks.block_of(position[0], live).enqueued_at_ms
            return self._first_rank(self._reads.history(position), position, stored_ms)

        if (outcome := self._reads.outcome(position)) is None:
            return None
        if (moved := self._reads.moved_to(position)) is not None:
            return self._first_rank(self._reads.history(moved[1]), position, outcome.ended_ms)
        if (finished := self._reads.finished_history(position)) is not None:
            return self._first_rank(finished.history, position, finished.enqueued_at_ms)
        return outcome.ended_ms, position[2]

    def _first_rank(self, history: HistoryRecord, position: MessagePosition, stored_ms: int) -> Rank:
        """Trace a message back through its first move, which a history always keeps, and through a repair."""
        if (move := next((entry for entry in history.entries if isinstance(entry, Move)), None)) is not None:
            position = move.origin.queue_number, move.origin.priority, move.origin.number
            stored_ms = move.origin.enqueued_at_ms

        own = stored_ms, position[2]
        source = self._state.queues.by_number(position[0])
        copied = None if source is None else copy_records.OriginLookup(self._state, source).find(position[2])
        return own if copied is None else _rank_of_copy(*copied, own)

    def _put(self, key: bytes, record: NameRecord) -> None:
        if record.expires_ms is not None:
            record.check_ms = min(record.check_ms, record.expires_ms)
        self._txn.put(key, records.encode(record))
        self._state.cleanup_timers.add(record.check_ms, key)

    def on_check_due(self, step: ExpiryStep, key: bytes) -> None:
        """Remove the record if its job is forgotten. Otherwise set the timer again."""
        state = self._state
        record = decode_name(self._txn.get(key) or b"")
        queue = state.queues.by_number(keys.queue_of(key))
        is_obsolete = queue is None or _has_expired(state, record)
        check_ms = None if queue is None or is_obsolete else self._next_check_ms(step, queue, key, record)
        if check_ms is None:
            step.remove(state.cleanup_timers, record.check_ms, key)
            return

        state.cleanup_timers.remove(record.check_ms, key)
        record.check_ms = check_ms
        self._put(key, record)
        step.budget -= 1

    def _next_check_ms(self, step: ExpiryStep, queue: QueueRecord, key: bytes, record: NameRecord) -> int | None:
        """Return None if the job is forgotten. If it has finished, return when its outcome probably expires."""
        state = self._state
        position = queue.number, record.priority, record.number
        now_ms = step.meta.wall_ms
        later_ms = self._check_after(now_ms, key, age_ms=now_ms - record.rank[0])
        step.budget -= 1

        if (outcome := self._reads.outcome(position)) is not None:
            step.budget -= len(outcome.result) // READ_BYTES_PER_UNIT
            end_ms = keys.after(outcome.ended_ms, state.component(QueueOptions).by_name["result_ms"].get(queue.key, 0))
            is_final = outcome.position is None and end_ms > now_ms
            if not is_final:
                return later_ms
            ends_within_a_day = end_ms <= keys.after(now_ms, CHECK_DELAY_MS_MAX)
            return end_ms if ends_within_a_day else self._check_after(now_ms, key, age_ms=CHECK_DELAY_MS_MAX)

        if (live := state.blocks.find_live(*position)) is not None:
            step.budget -= live.bytes // live.count // READ_BYTES_PER_UNIT
            return later_ms
        return later_ms if state.blocks.is_buffered(*position) else None

    def _check_after(self, now_ms: int, key: bytes, *, age_ms: int) -> int:
        """Return the time of the next check of a name of this age."""
        if self._state.cluster.version < versions.ORDERED_NAME_CHECKS:
            return keys.after(now_ms, min(max(age_ms, CHECK_DELAY_MS), CHECK_DELAY_MS_MAX))

        period_ms = next((ms for ms in CHECK_PERIODS_MS if ms > age_ms), CHECK_DELAY_MS_MAX)
        return _turn_after(now_ms, period_ms, key[keys.QUEUE_PREFIX_BYTES :])


def _turn_after(ms: int, period_ms: int, digests: bytes) -> int:
    """Return the name's first turn after `ms`. A period has 256 turns, and the first byte of the digest chooses one.

    So the records that one step rewrites are neighbours, and share their pages.
    """
    offset_ms = digests[0] * period_ms // 256
    since_turn_ms = (ms - offset_ms) % period_ms
    return keys.after(ms, period_ms - since_turn_ms)


def _name_of(data: bytes) -> _Name | None:
    """Return the name of a packed message, or None if it has no external id. Only text is a name."""
    if not named_messages.is_marked(data):
        return None

    start, end = message_format.attributes_span(data)
    try:
        attributes = _decode_attributes(data[start:end])
    except msgspec.DecodeError, UnicodeError:
        return None

    external_id = attributes.get(EXTERNAL_ID)
    kind = attributes.get("kind", "")
    if not external_id or not isinstance(external_id, str) or not isinstance(kind, str):
        return None
    return _Name(_digest(external_id) + _digest(kind), kind[:_KIND_CHARACTERS_MAX])


def _digest(text: str) -> bytes:
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).digest()


def _has_expired(state: State, record: NameRecord) -> bool:
    return record.expires_ms is not None and record.expires_ms <= state.cluster.wall_ms


def _rank_of_copy(identity: bytes, first_ms: int, own: Rank) -> Rank:
    """`own` is the rank of the copy itself, which stands in for what the repair has not reported."""
    return first_ms or own[0], copy_records.original_number(identity) or own[1]


enqueue.NAME_LISTENERS.append(lambda state, queue, *stored: state.component(ExternalIds).on_store(queue, *stored))
retries.NAME_LISTENERS.append(lambda state, *moved: state.component(ExternalIds).before_move(*moved))
GLOBAL_TIMER_HANDLERS[NAMED_JOB] = lambda step, key: step.state.component(ExternalIds).on_check_due(step, key)
TIMER_LOOKUPS[NAMED_JOB] = lambda state, value: (decode_name(value).check_ms, state.cleanup_timers)
