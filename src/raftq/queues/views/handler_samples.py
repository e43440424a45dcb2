"""Samples a queue's ready and leased messages, to estimate how many are meant for each handler.

The tables cannot find the n-th ready message, and sequence numbers have gaps of any size. So a *probe* reads the first
few ready messages of a span of numbers, and estimates the span's count from their distance. The span with the most
unread messages is split and probed again. The cost does not depend on the length of the queue or the size of bodies.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import islice, pairwise, takewhile
from random import Random
from typing import Final, NamedTuple

from raftq.queues import keys, message_format, records
from raftq.queues.blocks import Block, LargeBlock
from raftq.queues.reads import Reads
from raftq.queues.reads.ready_and_delayed import WaitingMessage
from raftq.queues.records import Head, MessagePosition, QueueRecord, WorkerLeaseRecord
from raftq.queues.views.handler_names import handler_of

PROBES: Final = 48
_PROBE_MESSAGES: Final = 5
#: A sample ends early once it has read this much.
_BYTES_MAX: Final = 2 * 1024 * 1024
#: Django names its task in the body. A sample reads at most this many large bodies, which stand for the others.
_LARGE_BODIES_MAX: Final = 3
#: Leases are drawn from this many of a queue's oldest.
_LEASES_MAX: Final = 5_000


class BacklogSample(NamedTuple):
    #: Handler -> estimated number of ready messages, the largest first. None stands for messages that name no handler.
    handlers: dict[str | None, int]
    #: Number of messages that were examined.
    sampled: int
    is_exact: bool


class LeasedSample(NamedTuple):
    position: MessagePosition
    lease_id: int
    slot: int
    since_ms: int
    #: Number of leased messages that this message stands for.
    weight: float
    handler: str | None = None


class _Span(NamedTuple):
    head: Head
    #: The first ready messages below the sequence number `end`.
    messages: list[WaitingMessage]
    end: int

    @property
    def unread(self) -> float:
        """The estimated number of ready messages after `messages`."""
        if len(self.messages) < _PROBE_MESSAGES:
            return 0
        first = self.messages[0].number
        last = self.messages[-1].number
        return (self.end - last - 1) * (len(self.messages) - 1) / (last - first)


class HandlerReads(Reads):
    """Each query takes the key of a queue or of one partition."""

    __slots__ = ()

    def __init__(self, view: Reads) -> None:
        super().__init__(view._state)

    def backlog(
        self, key: str, *, probes: int = PROBES, is_overdue: Callable[[], bool] = lambda: False
    ) -> BacklogSample:
        """Estimate the ready messages of each handler.

        In a fair queue, a probe reads a record for each group of a block. `is_overdue` ends such a sample early.
        """
        queue = self._state.queues.peek(key)
        if queue is None or not queue.ready:
            return BacklogSample({}, 0, is_exact=True)
        spans = self._spans(queue, probes, is_overdue)
        weighted = [(message, 1 + span.unread / len(span.messages)) for span in spans for message in span.messages]
        scales = _scales(queue, weighted)
        names, are_all_read = _names([(m.source.block, m.number - m.source.message_range.block) for m, _ in weighted])
        counts: dict[str | None, float] = defaultdict(float)
        for name, (message, weight) in zip(names, weighted, strict=True):
            counts[name] += weight * scales[message.priority]
        handlers = {name: max(round(counts[name]), 1) for name in sorted(counts, key=lambda name: -counts[name])}
        is_complete = sum(len(span.messages) for span in spans) == queue.ready
        return BacklogSample(handlers, len(weighted), is_exact=is_complete and are_all_read)

    def _spans(self, queue: QueueRecord, probes: int, is_overdue: Callable[[], bool]) -> list[_Span]:
        blocks = self._state.blocks
        end = queue.next_number
        read_max = blocks.read_bytes + _BYTES_MAX
        spans = []
        for head in queue.heads:
            # A few old messages must not hide a dense backlog, which is usually at the read cursor or at the end.
            cuts = sorted({0, head.number, end - queue.ready // 2, end})
            spans += [self._probe(queue, head, low, high) for low, high in pairwise(cuts)]
        # Irregular cuts do not fall in step with a producer's pattern. The seed keeps an idle queue's figures steady.
        random = Random(0)  # noqa: S311 - a sample needs no secrecy
        is_short = queue.ready <= probes * (_PROBE_MESSAGES - 1)
        unread = [span.unread for span in spans]
        for _ in range(probes):
            index = unread.index(max(unread))
            span = spans[index]
            if not span.unread or blocks.read_bytes >= read_max or is_overdue():
                break
            cut = span.messages[-1].number + 1
            if not is_short:
                cut += int((span.end - cut) * random.uniform(0.4, 0.6))
            spans[index : index + 1] = span._replace(end=cut), self._probe(queue, span.head, cut, span.end)
            unread[index : index + 1] = spans[index].unread, spans[index + 1].unread
        return spans

    def _probe(self, queue: QueueRecord, head: Head, low: int, high: int) -> _Span:
        ready = takewhile(lambda message: message.number < high, self._ready_of_priority(queue, head, low))
        messages = list(islice(ready, _PROBE_MESSAGES))
        for message in messages:
            _ = message.source.block  # loaded now, so that the block counts against `_BYTES_MAX`
        return _Span(head, messages, high)

    def next_leased_queue(self, after: int) -> int | None:
        """Return the lowest queue number above `after` that has active leases. That queue may have been deleted."""
        return self._state.active_leases.next_queue(after)

    def leased_sample(self, key: str, count: int, random: Random) -> list[LeasedSample]:
        """Return up to `count` random messages that workers hold."""
        queue = self._state.queues.peek(key)
        blocks = self._state.blocks
        if queue is None:
            return []
        ids = list(islice(self._state.active_leases.ids(queue, 0), _LEASES_MAX))
        chosen = random.sample(ids, min(count, len(ids)))
        samples = []
        places = []
        for lease_id in chosen:
            lease = self._worker_lease(queue.number, lease_id)
            assert lease is not None, lease_id
            held = list(records.unsettled_slots(lease))
            slots = random.sample(held, min(count // len(chosen), len(held)))
            weight = len(ids) / len(chosen) * len(held) / len(slots)
            for slot, message_range, number in slots:
                position = queue.number, message_range.priority, number
                samples.append(LeasedSample(position, lease_id, slot, lease.since_ms, weight))
                places.append((blocks.block_of(queue.number, message_range), number - message_range.block))
        return [sample._replace(handler=name) for sample, name in zip(samples, _names(places)[0], strict=True)]

    def unacked_deliveries(self, key: str) -> int:
        """Return how many of the queue's deliveries have ended in another way than an ack."""
        return sum(queue.delivered - queue.acked - queue.leased for queue in self._queue_records(key))

    def is_held(self, sample: LeasedSample) -> bool:
        """Return whether the sample's lease still holds its message."""
        lease = self._worker_lease(sample.position[0], sample.lease_id)
        return lease is not None and not records.decode_bits(lease.settled) >> sample.slot & 1

    def _worker_lease(self, queue: int, lease_id: int) -> WorkerLeaseRecord | None:
        stored = self._state.txn.get(keys.lease(queue, lease_id))
        lease = None if stored is None else records.decode_lease(stored)
        return lease if isinstance(lease, WorkerLeaseRecord) else None

    def handlers_at(self, positions: Iterable[MessagePosition]) -> list[str | None]:
        """Return the handler of each message, or None if the message is gone or too much was read before it."""
        blocks = self._state.blocks
        read_max = blocks.read_bytes + _BYTES_MAX
        names: list[str | None] = []
        for queue, priority, number in positions:
            found = blocks.find_live(queue, priority, number) if blocks.read_bytes < read_max else None
            names += [None] if found is None else _names([(blocks.block_of(queue, found), number - found.block)])[0]
        return names


def _scales(queue: QueueRecord, weighted: Sequence[tuple[WaitingMessage, float]]) -> dict[int, float]:
    """Return priority -> the factor that makes the weights add up to the known numbers of ready messages."""
    sums: dict[int, float] = defaultdict(float)
    for message, weight in weighted:
        sums[message.priority] += weight
    known = {head.priority: head.unread + head.returned for head in queue.heads}
    if sum(known.values()) == queue.ready:  # otherwise, groups own messages, and no priority's count is known
        return {priority: known[priority] / total for priority, total in sums.items()}
    return {priority: queue.ready / sum(sums.values()) for priority in sums}


def _names(places: Sequence[tuple[Block, int]]) -> tuple[list[str | None], bool]:
    """Return the handler of each message, given as (block, index in the block), and whether no name is an estimate."""
    names: list[str | None] = []
    large: list[int] = []
    for block, offset in places:
        message = message_format.unpack_message(block.headers(offset, 1)[0])
        names.append(handler_of(message))
        if names[-1] is None and isinstance(block, LargeBlock) and message.kind == message_format.JSON:
            large.append(len(names) - 1)
    largest_bytes = max((places[index][0].bytes for index in large), default=1)
    bodies = min(_LARGE_BODIES_MAX, _BYTES_MAX // largest_bytes + 1)
    step = -(-len(large) // bodies) or 1
    for start in range(0, len(large), step):
        neighbors = large[start : start + step]
        block, offset = places[neighbors[len(neighbors) // 2]]
        name = handler_of(message_format.unpack_message(block.messages(offset, 1)[0]))
        for index in neighbors:
            names[index] = name
    return names, step == 1
