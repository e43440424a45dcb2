"""Read-only queries about the messages of a batch: its pending parts, its follow-ups, duplicate parts, and what a
purge would do to them.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, takewhile
from operator import gt
from typing import Literal, NamedTuple

from raftq.queues import dedup, keys, message_format, versions
from raftq.queues.enqueue import Enqueue, Enqueued, in_request_order
from raftq.queues.features import message_options, partition_routing
from raftq.queues.features.batches import cancellations, parts_ahead, queues_with_parts
from raftq.queues.features.batches.batches import PARTS, Batches, PartsRecord, decode_parts
from raftq.queues.features.batches.commands import InBatch
from raftq.queues.features.batches.follow_ups import (
    SendCondition,
    dropped_parts,
    has_failure_message,
    is_sent_on_failure,
)
from raftq.queues.features.message_options import EnqueueWithOptions, FollowUp
from raftq.queues.features.partitions import Partitions
from raftq.queues.features.results import Results, queues_in
from raftq.queues.reads import Reads
from raftq.queues.ready_messages import floor_key
from raftq.queues.records import MessagePosition
from raftq.replication.state_machine import Meta
from raftq.requests import When

#: `parts_to_cancel` stops after it has read blocks of this size.
CANCEL_BYTES_MAX = 2 * 1024 * 1024


class PendingPart(NamedTuple):
    #: Key of the queue or partition that contains this unfinished job of the batch.
    queue: str
    position: MessagePosition
    is_dead_letter: bool


class NextStep(NamedTuple):
    """A follow-up message that has not been sent yet."""

    queue: str
    when: When
    #: What the follow-up waits for: the message itself, its batch, or another follow-up.
    after: Literal["message", "batch", "step"]
    #: Number of follow-ups that come before it in its chain.
    depth: int


@dataclass(slots=True)
class PurgeEffects:
    """What the purge or deletion of a queue would do to chains and batches."""

    #: Numbers of error callbacks.
    dropped_callbacks: int = 0
    sent_callbacks: int = 0
    #: Number of parts that their batches count as lost, including later steps of chains.
    parts: int = 0
    #: How many of these an undo returns, outside their batches.
    returning_parts: int = 0
    finished_batches: int = 0
    #: Number of a running batch -> how many of its parts end.
    ended_parts: Counter[int] = field(default_factory=Counter, compare=False)


class PartReads(Reads):
    __slots__ = ()

    def queues_to_search(self, batch: int) -> Iterator[str]:
        """Yield the keys of the queues that may hold parts of a batch."""
        listed = queues_with_parts.read(self._state, batch)
        if listed is not None:
            yield from listed
        else:
            yield from filter(None, map(self.key_of, queues_in(self._state.txn, PARTS)))

    def pending_parts(
        self, batch: int, queue: str, limit: int, records_max: int, cursor: bytes | None
    ) -> tuple[list[PendingPart], bytes | None]:
        """Return up to `limit` unfinished jobs of a batch in one queue, the oldest of each priority first, and a
        cursor. A dead letter stands in for the later steps of its chain.

        The table is ordered by queue and not by batch, so this scans up to `records_max` records of all batches. The
        cursor continues the scan, and is None after the last record.
        """
        record = self._state.queues.peek(queue)
        batches = self._state.component(Batches)
        if record is None:
            return [], None
        low = keys.queue_prefix(PARTS, record.number)
        high = keys.queue_prefix(PARTS, record.number + 1)
        found: list[PendingPart] = []
        for seen, (key, value) in enumerate(self._state.txn.scan(max(low, cursor or low), high)):
            if seen == records_max or len(found) == limit:
                return found, key
            parts = decode_parts(value)
            is_dead_step = parts.dead and batch in parts_ahead.read(self._state, parts.batch)
            if is_dead_step or parts.batch == batch or batches.named_batch(parts.batch)[0] == batch:
                priority, first = keys.position_of(key)
                live = (number for number, _ in self._state.blocks.live_from(record.number, [priority], first))
                numbers = islice(takewhile(partial(gt, first + parts.count), live), limit - len(found))
                found += [PendingPart(queue, (record.number, priority, number), parts.dead) for number in numbers]
        return found, None

    def parts_to_cancel(
        self, batch: int, limit: int, cursor: bytes | None, skips_queue: Callable[[str], bool] = lambda _key: False
    ) -> tuple[list[PendingPart], bytes | None]:
        """Return the next live parts of a batch that are not cancelled yet, and a cursor, which is None at the end.

        The scan covers all queues. Each message of the batch, each record of another batch and each skipped queue
        counts against `limit`, so the list can be empty before the end. The cursor can be inside a record.
        """
        txn = self._state.txn
        batches = self._state.component(Batches)
        jobs = self._state.component(Results)
        listed = queues_with_parts.read_if_complete(self._state, batch)
        found: list[PendingPart] = []
        block_key = (0, 0)
        bytes_left = CANCEL_BYTES_MAX
        low = PARTS if cursor is None else floor_key(txn, PARTS, keys.queue_of(cursor), *keys.position_of(cursor))
        low = low or cursor or PARTS
        while (entry := next(iter(txn.scan(low, PARTS + b"\xff" * keys.POSITION_KEY_BYTES)), None)) is not None:
            key = entry[0]
            start = max(entry[0], cursor or entry[0])
            if limit <= 0:
                return found, start
            queue_number = keys.queue_of(key)
            priority, first = keys.position_of(key)
            parts = decode_parts(entry[1])
            queue = self.key_of(queue_number)
            low = key + b"\0"
            # The record before the cursor may have been counted by the previous call. Counting it again could stall.
            cost = 0 if start > key else 1
            if queue is None or (listed is not None and queue not in listed) or skips_queue(queue):
                low = keys.queue_prefix(PARTS, queue_number + 1)
            elif batches.named_batch(parts.batch)[0] == batch:
                live = self._state.blocks.live_from(queue_number, [priority], keys.position_of(start)[1])
                for number, block in live:
                    position = (queue_number, priority, number)
                    is_new_block = block_key != (queue_number, block.first)
                    if number < first + parts.count and (limit <= 0 or (is_new_block and bytes_left <= 0)):
                        return found, keys.position_key(PARTS, *position)
                    if is_new_block:
                        block_key = (queue_number, block.first)
                        bytes_left -= block.bytes
                    if number >= first + parts.count:
                        break
                    limit -= 1
                    cost = 0
                    job = jobs.find(position)
                    if job is None or not job.cancelled:
                        found.append(PendingPart(queue, position, parts.dead))
            limit -= cost
        return found, None

    def add_purge_effects(
        self, effects: PurgeEffects, queue: str, records_max: int, cursor: bytes | None
    ) -> bytes | None:
        """Add the next steps and parts of a queue or partition to `effects`. Return a cursor, or None at the end."""
        record = self._state.queues.peek(queue)
        if record is None:
            return None

        low = keys.queue_prefix(PARTS, record.number)
        high = keys.queue_prefix(PARTS, record.number + 1)
        for seen, (key, value) in enumerate(self._state.txn.scan(max(low, cursor or low), high)):
            if seen == records_max:
                return key
            self._add_purge_effect(effects, (record.number, *keys.position_of(key)), decode_parts(value))
        return None

    def _add_purge_effect(self, effects: PurgeEffects, position: MessagePosition, parts: PartsRecord) -> None:
        batches = self._state.component(Batches)
        batch = batches.read_or_none(parts.batch)
        if batch is None:  # it has failed, and was deleted
            return

        number, name = batches.named_batch(parts.batch)
        job = self._state.component(Results).find(position)
        is_cancelled = not batch.key and job is not None and job.cancelled
        is_failure = bool(name) or is_cancelled or self._state.cluster.version < versions.PURGED_CHAINS
        callbacks = 0 if batch.key else self._count_error_callbacks(batch.then)
        if is_failure:
            effects.sent_callbacks += callbacks
        else:
            effects.dropped_callbacks += callbacks

        # An undo returns every dead letter, since it runs only after a redrive.
        returns = parts.dead and not is_cancelled
        lost = self._end_parts(effects, number, parts.live_count) if name else 0
        if name and not parts.dead:  # an undo also skips the parts of a batch that has failed
            lost = parts.live_count
        if not batch.key:
            for later, _ in dropped_parts(self._state, batch.then, sends_callbacks=is_failure):
                ended = self._end_parts(effects, later, 1)
                lost += 0 if later in batches.cancelled else ended

        effects.parts += lost
        effects.returning_parts += lost if returns else 0

    def _end_parts(self, effects: PurgeEffects, number: int, count: int) -> int:
        """Count the batches that finish when these parts end. Return `count`, or 0 if their batch is not running."""
        batches = self._state.component(Batches)
        first = batches.read_or_none(number)
        if first is None or first.ended_ms is not None:
            return 0

        # A batch that finishes drops its follow-ups for a success, which may be parts of other batches.
        pending = [(number, count)]
        while pending:
            number, ended = pending.pop()
            batch = batches.read_or_none(number)
            effects.ended_parts[number] += ended
            if batch is not None and batch.closed and effects.ended_parts[number] == batch.left:
                effects.finished_batches += 1
                dropped = dropped_parts(self._state, batch.then, batches.default_when(batch))
                pending += [(outer, 1) for outer, _ in dropped]
        return count

    def _count_error_callbacks(self, then: Sequence[FollowUp]) -> int:
        """Return how many of these stored follow-ups, at any depth, `follow_ups.select` would send after a failure."""
        count = 0
        for follow_up in then:
            if not has_failure_message([follow_up]):
                continue
            options = [
                option for option in map(message_options.decode, follow_up.options) if isinstance(option, InBatch)
            ]
            if is_sent_on_failure(follow_up) and not any(option.is_cancelled(self._state) for option in options):
                count += 1
            else:
                count += sum([self._count_error_callbacks(option.then) for option in options])
        return count

    def follow_ups(self, key: str) -> list[FollowUp]:
        """Return all follow-ups (`then`) of a batch, including nested ones, as a flat list.

        Empty if there is no such batch.
        """
        found = self._state.component(Batches).find(key)
        return [] if found is None else list(flatten_follow_ups(found[1].then))

    def next_steps(self, position: MessagePosition) -> Iterator[NextStep]:
        """Yield the follow-ups of a live message, and then the follow-ups of its batch, depth first."""
        batches = self._state.component(Batches)
        for record in batches.batches_of(position):
            yield from _steps(record.then, "batch" if record.key else "message", 0, batches.default_when(record))

    def unsent_steps(self, position: MessagePosition) -> Iterator[tuple[NextStep, FollowUp]]:
        """Yield the follow-ups of a live message without those of its batch, depth first."""
        for record in self._state.component(Batches).batches_of(position):
            if not record.key:
                yield from zip(_steps(record.then, "message", 0), flatten_follow_ups(record.then), strict=True)

    def _names_cancelled_batch(self, command: Enqueue) -> bool:
        pending = [applied.option for applied in command.options] if isinstance(command, EnqueueWithOptions) else []
        while pending:
            if isinstance(option := message_options.decode(pending.pop()), InBatch):
                number = self._state.component(Batches).number_of(option.batch) if option.batch else None
                if number is not None and cancellations.cancelled_by(self._state, number) is not None:
                    return True
                pending += [raw for follow_up in option.then for raw in follow_up.options]
        return False

    def reply_if_all_duplicates(self, command: Enqueue, now: Meta) -> Enqueued | None:
        """Return the reply that an enqueue would get if all its messages are duplicates.

        Return None if at least one message is new, or is for a cancelled batch.
        """
        if self._names_cancelled_batch(command):
            return None
        name = self._state.component(Partitions).get(command.queue)
        if name is None:
            count = sum(len(message_format.unpack(part.blob)) for part in command.parts)
            targets = [(command.queue, command.parts, list(range(count)))]
        else:
            divided, _ = partition_routing.split_by_partition(name, command.parts, 0)
            targets = [(name.partitions[routed.partition], routed.parts, routed.request_indexes) for routed in divided]
        found: dict[int, tuple[int, int, int]] = {}
        for key, parts, positions in targets:
            queue = self._state.queues.peek(key)
            if queue is None:
                return None
            ids = [
                dedup_id
                for part in parts
                for dedup_id in dedup.effective_ids(self._state, queue, part.dedup_ids) or [None]
            ]
            # `ids` may be shorter than `positions`, because an `EnqueuePart` without dedup ids adds a single None. That
            # is harmless: the loop returns at the first None.
            for position, dedup_id in zip(positions, ids, strict=False):
                first = None if dedup_id is None else dedup.find_original(self._state, now, queue, dedup_id)
                if first is None:
                    return None
                found[position] = first.queue_number or queue.number, first.priority, first.number
        ordered = in_request_order(command.parts, [found[position] for position in sorted(found)])
        return Enqueued(
            0, None, [(*message[1:], True) for message in ordered], queue_numbers=[message[0] for message in ordered]
        )


def _steps(
    then: Sequence[FollowUp], after: Literal["message", "batch", "step"], depth: int, default: When = "succeeded"
) -> Iterator[NextStep]:
    for follow_up in then:
        options = [message_options.decode(raw) for raw in follow_up.options]
        when = next((option.when for option in options if isinstance(option, SendCondition)), default)
        yield NextStep(follow_up.queue, when, after, depth)
        for option in options:
            if isinstance(option, InBatch):
                yield from _steps(option.then, "step", depth + 1)


def flatten_follow_ups(then: Sequence[FollowUp]) -> Iterator[FollowUp]:
    """Yield each follow-up, and directly after it its own follow-ups, depth first."""
    for follow_up in then:
        yield follow_up
        for option in map(message_options.decode, follow_up.options):
            if isinstance(option, InBatch):
                yield from flatten_follow_ups(option.then)
