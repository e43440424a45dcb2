"""Enqueues the copies of an undo, a replay or a restore, and decides in log order which of them are needed.

Each copy carries the identity and the first enqueue time of its original. It is left out only if the queue has got

- a copy of that original,
- a strictly newer message with its replace key, or
- a producer's repetition: a message with its plain dedup id, first enqueued within one window of the original.
  This never holds for a copy that has got its signal, since the other message may lack the value.

A purge forgets all three. In every other conflict both messages stay, and the copy gives up its key or its id.
`EnqueueRepair` narrows this rule:

- A copy removes only a strictly older copy from the same source queue. Any other strictly older message stays, and
  passes its replace key to the copy, so that later copies are compared with the newest message. With `EnqueueCopies`,
  the copy removes that message.
- A copy holds its plain dedup id only until the window of its original ends.
- A restore brings back lost messages, whose own ids the queue may still remember. So it skips a repetition only while
  that message is in the queue. It also skips a copy whose original is still there. Neither skip is recorded, because
  the message that stands in for the copy can still be lost. A cancelled or superseded message stands in for no copy.
"""

from dataclasses import dataclass
from typing import Final

import msgspec

from raftq.queues import dedup, enqueue, keys, message_format, versions
from raftq.queues.command_base import Effect, Refused, handles, ready_effects, unknown_queue
from raftq.queues.dedup import DedupRecord
from raftq.queues.enqueue import Enqueue, Enqueued
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features import copy_records, message_options, unique_jobs
from raftq.queues.features.batches.batches import Batches
from raftq.queues.features.copy_records import ANONYMOUS, OriginLookup
from raftq.queues.features.external_ids import ExternalIds
from raftq.queues.features.message_options import EnqueueWithOptions
from raftq.queues.features.partition_routing import PartitionSlice, split_by_partition
from raftq.queues.features.partitions import Partitions
from raftq.queues.features.replace_keys import UNKNOWN_CLOCK, FirstEnqueue, ReplaceKeys
from raftq.queues.features.results import Results
from raftq.queues.features.single_starts import SingleStarts
from raftq.queues.named_messages import RARE_BYTE, count_marked
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: The outcome of a stored copy is the sum of what it has given up.
WITHOUT_KEY: Final = 1
WITHOUT_ID: Final = 2
#: The outcomes of a copy that is left out, in the order of the module's docstring.
REPEATED: Final = 4
REPLACED: Final = 8
DUPLICATE: Final = 16
#: The outcome of a copy that a restore leaves out because its original is still in the queue.
PRESENT: Final = 32
#: Added to the outcome of a stored copy, only in the reply, if an older message stays and has passed its key to it.
TAKES_KEY: Final = 64
#: The reason of the refusal at `copy_records.RECORDS_MAX`.
TOO_MANY_COPIES: Final = "too_many_copies"


class Origin(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    identity: bytes
    first: FirstEnqueue
    #: True if the sender knows of a strictly newer message with the copy's replace key, which may have finished.
    has_successor: bool = False


class EnqueueCopies(EnqueueWithOptions, tag=230):
    """Enqueue copies into an existing queue."""

    since = versions.COPY_ORIGINS
    retry_of = EnqueueWithOptions
    #: One for each message, in request order.
    origins: list[Origin] = []


class EnqueuePlainCopies(EnqueueCopies, tag=231):
    """For copies without options. Older releases send the same page as `Enqueue`, which has its own cached replies."""

    retry_of = Enqueue  # type: ignore[assignment]


class Original(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """What a repair knows of the stored message that it has copied, beyond its `Origin`."""

    #: The wall time at which the message's plain dedup id expires.
    dedup_expires_ms: int = keys.MS_MAX
    #: Where and when the message was stored, if that was in this cluster. The time tells apart two messages to which a
    #: deposed leader has given one position.
    position: MessagePosition | None = None
    stored_ms: int = 0


class EnqueueRepair(EnqueueCopies, tag=232):
    """Enqueue copies under the narrower rule of the module's docstring."""

    since = versions.NARROW_REPAIRS
    #: The queue that has stored the originals. For a partition, its whole queue.
    source: QueueKey = ""
    #: False for an undo and for stranded messages, whose originals cannot be in the queue.
    is_restore: bool = False
    #: One for each message, in request order.
    originals: list[Original] = []


class EnqueueStartedRepair(EnqueueRepair, tag=233):
    """A repair in which some originals were running, and must not start again. See `single_starts`."""

    since = versions.SINGLE_STARTS
    #: The indexes in the request of the copies that become dead letters as soon as they are stored.
    started: list[int] = []


class CopiesEnqueued(Enqueued, tag=230):
    """A copy that is left out counts as a duplicate. Its sequence number is 0 unless its outcome is `DUPLICATE`."""

    #: One byte for each message, in request order.
    outcomes: bytes = b""


@dataclass(slots=True)
class _Copy:
    origin: Origin
    #: None unless the command is an `EnqueueRepair`.
    original: Original | None
    data: bytes = b""
    outcome: int = 0
    takes_key: bool = False
    #: As in `Enqueued.messages`.
    result: tuple[int, int, int, bool] = (0, 0, 0, True)


def _weight(state: State, command: EnqueueCopies) -> int:
    return message_options.weight(state, command) + len(command.origins)


def _started_weight(state: State, command: EnqueueStartedRepair) -> int:
    return _weight(state, command) + 4 * len(command.started)


@handles(EnqueueCopies, EnqueuePlainCopies, EnqueueRepair, weight=_weight, accepts_partitioned=True)
@handles(EnqueueStartedRepair, weight=_started_weight, accepts_partitioned=True)
def enqueue_copies(state: State, meta: Meta, command: EnqueueCopies) -> tuple[CopiesEnqueued | Refused, list[Effect]]:
    if (refusal := _validate(state, command)) is not None:
        return refusal, []
    repair = command if isinstance(command, EnqueueRepair) else None
    originals = [None] * len(command.origins) if repair is None else repair.originals
    copies = [_Copy(origin, original) for origin, original in zip(command.origins, originals, strict=True)]
    offsets = list(range(len(copies)))
    by_offset = dict(zip(enqueue.in_request_order(command.parts, offsets), copies, strict=True))
    whole = state.component(Partitions).get(command.queue)
    slices = [PartitionSlice(0, command.parts, offsets)]
    uses_turn = False
    if whole is not None:  # before a copy gives up the key that routes it
        slices, uses_turn = split_by_partition(whole, command.parts, whole.next_enqueue_partition)
    plans: list[_Plan] = []
    outcomes: dict[bytes, int] = {}
    for partition, parts, own_offsets in slices:
        queue = state.queues.get_flushed(command.queue if whole is None else whole.partitions[partition])
        if queue is None:
            return unknown_queue(command.queue), []
        plans.append(_Plan(state, meta, queue, outcomes, repair))
        if (refusal := plans[-1].add(parts, [by_offset[offset] for offset in own_offsets])) is not None:
            return refusal, []
    if copy_records.count(state) + sum([plan.record_count for plan in plans]) > copy_records.RECORDS_MAX:
        detail = f"The cluster has recorded {copy_records.RECORDS_MAX:,} copies within 7 days: continue when the oldest"
        return Refused(TOO_MANY_COPIES, f"{detail} have expired, or delete a queue that has got copies"), []

    if whole is not None and uses_turn:
        whole.next_enqueue_partition = (whole.next_enqueue_partition + 1) % whole.count
        state.component(Partitions).put(whole)
    leasable = [(plan.queue, plan.queue.leasable) for plan in plans]
    for plan in plans:
        plan.apply()
    reply = CopiesEnqueued(plans[0].queue.number, None, [copy.result[1:] for copy in copies])
    reply.outcomes = bytes([copy.outcome + TAKES_KEY * copy.takes_key for copy in copies])
    if whole is not None:
        reply.queue_number = whole.number
        reply.queue_numbers = [copy.result[0] for copy in copies]
    message_options.apply_command_options(state, meta, command, reply)
    if isinstance(command, EnqueueStartedRepair):
        _dead_letter_stored(state, meta, [copies[index] for index in command.started])
    return reply, [effect for queue, before in leasable for effect in ready_effects(state, queue, before)]


def _dead_letter_stored(state: State, meta: Meta, copies: list[_Copy]) -> None:
    for copy in copies:
        queue_number, priority, number, is_left_out = copy.result
        queue = state.queues.by_number(queue_number)
        assert queue is not None, copy
        if not is_left_out:
            state.component(SingleStarts).dead_letter_copy(meta, queue, priority, number)


def _validate(state: State, command: EnqueueCopies) -> Refused | None:
    counts = enqueue.count_per_part(command.parts)
    if 0 in counts:
        return enqueue.malformed(counts)
    are_valid = all(
        len(origin.identity) == copy_records.IDENTITY_BYTES and 0 <= origin.first.at_ms <= keys.MS_MAX
        for origin in command.origins
    )
    if not counts or not are_valid or len(command.origins) != sum(counts):
        return Refused("invalid", "origins: give an identity and a time for each message")
    if isinstance(command, EnqueueRepair) and len(command.originals) != len(command.origins):
        return Refused("invalid", "originals: give one for each message")
    if isinstance(command, EnqueueStartedRepair) and not all(0 <= index < sum(counts) for index in command.started):
        return Refused("invalid", "started: must name messages of the request")
    return message_options.validate_command(state, command, are_copies=True)


def _stored_ms(state: State, position: MessagePosition) -> int | None:
    """Return when the message was stored, or None if the message is gone."""
    live = state.blocks.find_live(*position)
    return None if live is None else state.blocks.block_of(position[0], live).enqueued_at_ms


def _is_obsolete(state: State, position: MessagePosition) -> bool:
    """Return whether a live message was cancelled or replaced, so that it is never delivered again."""
    job = state.component(Results).find(position)
    is_cancelled = job is not None and job.cancelled
    is_cancelled_part = any(state.component(Batches).cancelled_parts(*position, 1))
    return is_cancelled or is_cancelled_part or state.component(ReplaceKeys).is_superseded(position)


class _Plan:
    """The decisions about the copies for one queue or partition. Only `apply` changes the tables."""

    def __init__(
        self, state: State, meta: Meta, queue: QueueRecord, outcomes: dict[bytes, int], repair: EnqueueRepair | None
    ) -> None:
        self.queue = queue
        self._state = state
        self._meta = meta
        self._source = None if repair is None else repair.source
        self._is_restore = repair is not None and repair.is_restore
        #: The key that the command names, which may be the whole queue of this partition.
        self._target = queue.key if repair is None else repair.queue
        self._owner = copy_records.owner_of(state, queue)
        self._origins = OriginLookup(state, queue)
        #: The outcomes, replace keys and dedup ids of the copies that precede the current one in this command. They are
        #: not in the tables yet. All partitions share the outcomes.
        self._outcomes = outcomes
        self._keys: dict[str, FirstEnqueue] = {}
        self._ids: set[str] = set()
        #: Plain dedup id of a stored copy -> the time at which the id must expire.
        self._id_expiries: dict[str, int] = {}
        #: The replace keys that copies take over from messages which stay.
        self._taken_keys: list[str] = []
        self._parts: list[EnqueuePart] = []
        #: The arguments of `copy_records.add`.
        self._stored: list[tuple[bytes, int, int]] = []
        self._left_out: list[tuple[bytes, int, int]] = []
        #: The copies of the parts in which a message may have an external id.
        self._maybe_named: list[_Copy] = []

    @property
    def record_count(self) -> int:
        return len(self._stored) + len(self._left_out)

    def add(self, parts: list[EnqueuePart], copies: list[_Copy]) -> Refused | None:
        """Decide about the copies, which are in the order of `parts`. Return a refusal if the queue has no room."""
        start = 0
        for part in parts:
            count = enqueue.count_packed(part)
            of_part = copies[start : start + count]
            self._add_part(part, of_part)
            if RARE_BYTE in part.blob and count_marked(part.blob):
                self._maybe_named += of_part
            start += count
        counts = enqueue.count_per_part(self._parts)
        return enqueue.check_limits(self._state, self._meta, self.queue, self._parts, counts)

    def _add_part(self, part: EnqueuePart, copies: list[_Copy]) -> None:
        absent: list[str | None] = [None] * len(copies)
        replace_keys = list(part.replace_keys or absent)
        dedup_ids = list(dedup.effective_ids(self._state, self.queue, part.dedup_ids) or absent)
        messages = message_format.unpack(part.blob)
        for offset, copy in enumerate(copies):
            copy.data = messages[offset]
            self._add_copy(copy, part.priority, replace_keys[offset], dedup_ids[offset])
            if copy.outcome & WITHOUT_KEY:
                replace_keys[offset] = None
            if copy.outcome & WITHOUT_ID:
                dedup_ids[offset] = None
        if needed := [offset for offset, copy in enumerate(copies) if copy.outcome < REPEATED]:
            planned = EnqueuePart(part.priority, part.delay_ms, part.blob)
            planned.dedup_ids = None if dedup_ids == absent else dedup_ids
            planned.replace_keys = None if replace_keys == absent else replace_keys
            self._parts.append(enqueue.subset(planned, needed, len(copies)))

    def _add_copy(self, copy: _Copy, priority: int, replace_key: str | None, dedup_id: str | None) -> None:
        identity = copy.origin.identity
        copy.result = self.queue.number, priority, 0, True
        copy.outcome = self._earlier_outcome(identity)
        if copy.outcome:
            return

        copy.outcome = self._decide(copy, replace_key, dedup_id)
        if self._is_provisional(copy.outcome):
            return

        # A copy that is left out is recorded too, or a second run would add it once the other message has finished.
        self._outcomes[identity] = max(copy.outcome, REPEATED)
        record = identity, copy.origin.first.at_ms, self._outcomes[identity]
        if copy.outcome >= REPEATED:
            self._left_out.append(record)
            return
        copy.result = self.queue.number, priority, self.queue.next_number + len(self._stored), False
        self._stored.append(record)

    def _earlier_outcome(self, identity: bytes) -> int:
        """Return the outcome that an earlier copy of this original has settled, or 0."""
        if identity == ANONYMOUS:
            return 0
        outcome = self._outcomes.get(identity) or copy_records.find(self._state, self._owner, identity) or 0
        return 0 if self._is_provisional(outcome) else outcome

    def _is_provisional(self, outcome: int) -> bool:
        """A restore decides these outcomes anew, even if another repair has recorded one."""
        return self._is_restore and outcome in (DUPLICATE, PRESENT)

    def _decide(self, copy: _Copy, replace_key: str | None, dedup_id: str | None) -> int:
        """Return the outcome of the first copy of an original, and reserve the key and the id that it keeps."""
        if self._is_restore and self._has_original(copy):
            return PRESENT

        first = copy.origin.first
        if first.clock == self._state.cluster.incarnation and first.at_ms > self._meta.wall_ms:
            first = FirstEnqueue(UNKNOWN_CLOCK, first.at_ms)  # this cluster's clock has never shown that time
        rival = None if replace_key is None else self._newest(replace_key)
        if copy.origin.has_successor or (rival is not None and first.is_before(rival)):
            return REPLACED
        outcome = 0
        if dedup_id is not None:
            holder = dedup.find_original(self._state, self._meta, self.queue, dedup_id)
            has_signal = message_format.has_signal(copy.data)
            if holder is not None and not has_signal and self._is_repetition(dedup_id, holder, first.at_ms):
                copy.result = self.queue.number, holder.priority, holder.number, True
                return DUPLICATE
            if holder is not None or not self._reserve_id(copy, dedup_id):
                outcome += WITHOUT_ID

        if replace_key is None:
            return outcome
        if rival is not None and not rival.is_before(first):
            return outcome + WITHOUT_KEY
        if rival is not None and not self._may_replace(replace_key):
            self._taken_keys.append(replace_key)
            copy.takes_key = True
        self._keys[replace_key] = first
        return outcome

    def _has_original(self, copy: _Copy) -> bool:
        if copy.original is None or copy.original.position is None:
            return False
        queue_number, priority, number = copy.original.position
        queue = self._state.queues.by_number(queue_number)
        if queue is None or self._target not in (queue.key, self._state.whole_queue_key(queue.key)):
            return False

        self._state.blocks.close(queue_number)  # another partition may have buffered messages
        position = queue_number, priority, number
        return _stored_ms(self._state, position) == copy.original.stored_ms and not _is_obsolete(self._state, position)

    def _reserve_id(self, copy: _Copy, dedup_id: str) -> bool:
        """Return whether the copy may keep an id that no stored message holds."""
        if dedup_id in self._ids:
            return False

        if copy.original is not None and unique_jobs.until_of(dedup_id) is None:
            window_end_ms = copy.origin.first.at_ms + self.queue.settings.dedup_window_ms
            expires_ms = min(copy.original.dedup_expires_ms, window_end_ms)
            if expires_ms <= self._meta.wall_ms:
                return False
            self._id_expiries[dedup_id] = expires_ms

        self._ids.add(dedup_id)
        return True

    def _may_replace(self, replace_key: str) -> bool:
        """Return whether a newer copy may remove the message that has this key."""
        if self._source is None or replace_key in self._keys:
            return True
        _, _, number = self._state.component(ReplaceKeys).newest_position(self.queue, replace_key)
        return self._origins.source_of(number) == self._source

    def _newest(self, replace_key: str) -> FirstEnqueue | None:
        if replace_key in self._keys:
            return self._keys[replace_key]

        replace_keys = self._state.component(ReplaceKeys)
        first = replace_keys.first_enqueue(self.queue, replace_key)
        if first is None or not self._is_restore:
            return first
        return None if _is_obsolete(self._state, replace_keys.newest_position(self.queue, replace_key)) else first

    def _is_repetition(self, dedup_id: str, holder: DedupRecord, first_ms: int) -> bool:
        """The times may be from two clusters: a producer repeats a message after a failover."""
        is_purged = (holder.queue_number or self.queue.ids_number) != self.queue.number
        if is_purged or unique_jobs.until_of(dedup_id) is not None or first_ms >= holder.expires_ms:
            return False
        position = self.queue.number, holder.priority, holder.number
        if self._is_restore and (_stored_ms(self._state, position) is None or _is_obsolete(self._state, position)):
            return False
        return abs(self._first_ms(holder) - first_ms) < self.queue.settings.dedup_window_ms

    def _first_ms(self, holder: DedupRecord) -> int:
        """For a finished message, return the latest possible time: the window may have changed since it was sent."""
        if (origin := self._origins.find(holder.number)) is not None:
            return origin[1]
        stored_ms = _stored_ms(self._state, (self.queue.number, holder.priority, holder.number))
        return self._meta.wall_ms if stored_ms is None else stored_ms

    def apply(self) -> None:
        if self.record_count:
            self._store()

        external_ids = self._state.component(ExternalIds)
        for copy in self._maybe_named:
            if copy.outcome < REPEATED or copy.outcome == DUPLICATE:
                origin = copy.origin
                external_ids.on_repair(self.queue, copy.data, copy.result, origin.identity, origin.first.at_ms)

    def _store(self) -> None:
        state = self._state
        source = self._source if self._keys else None  # only a replace key needs the source
        copy_records.add(state, self.queue, self._stored + self._left_out, len(self._stored), source)
        self.queue.duplicates += sum([outcome == DUPLICATE for _, _, outcome in self._left_out])
        for replace_key in self._taken_keys:
            state.component(ReplaceKeys).release_key(self.queue, replace_key)
        expected_number = self.queue.next_number + len(self._stored)
        enqueue.store(state, self._meta, self.queue, self._parts, enqueue.count_per_part(self._parts), are_copies=True)
        assert self.queue.next_number == expected_number, self.queue.key
        for replace_key, first in self._keys.items():
            state.component(ReplaceKeys).set_first_enqueue(self.queue, replace_key, first)
        for dedup_id, expires_ms in self._id_expiries.items():
            dedup.expire_by(state, self.queue, dedup_id, expires_ms)


class OriginReads(Reads):
    """Queries about the origins of copies."""

    __slots__ = ()

    @property
    def own_clock(self) -> int:
        """The `FirstEnqueue.clock` of the messages that this cluster gets now."""
        return self._state.cluster.incarnation

    def has_copy(self, key: str, identity: bytes) -> bool:
        """Return whether the queue has got a copy of this original."""
        owners = [copy_records.owner_of(self._state, queue) for queue in self._queue_records(key)[:1]]
        return any(copy_records.find(self._state, owner, identity) for owner in owners)

    def is_restored(self, key: str, identity: bytes, original: Original) -> bool:
        """Return whether a restore leaves out this copy, for an earlier copy or because the queue has the original."""
        state = self._state
        queues = self._queue_records(key)
        outcome = copy_records.find(state, copy_records.owner_of(state, queues[0]), identity) if queues else None
        if outcome and outcome not in (DUPLICATE, PRESENT):
            return True

        position = original.position
        if position is None or all(queue.number != position[0] for queue in queues):
            return False
        return _stored_ms(state, position) == original.stored_ms and not _is_obsolete(state, position)

    def live_copies(self, key: str, copies: list[tuple[bytes, int]]) -> list[bool]:
        """Return for each (identity, priority) whether the queue still has that copy, and will deliver it."""
        state = self._state
        queues = self._queue_records(key)
        if not queues:
            return [False] * len(copies)
        lookup = copy_records.PositionLookup(state, copy_records.owner_of(state, queues[0]))

        def is_live(position: MessagePosition | None) -> bool:
            if position is None or state.blocks.find_live(*position) is None:
                return False
            return not _is_obsolete(state, position)

        return [is_live(lookup.find(identity, priority)) for identity, priority in copies]

    def first_enqueues(self, key: str, replace_key: str) -> dict[int | None, FirstEnqueue]:
        """Return partition -> first enqueue of its newest message with this key. None stands for a plain queue."""
        is_partitioned = key in self._state.partitioned
        return {
            index if is_partitioned else None: first
            for index, queue in enumerate(self._queue_records(key))
            if (first := self._state.component(ReplaceKeys).first_enqueue(queue, replace_key)) is not None
        }
