"""One command for the single leases of several concurrent requests, and one for their acks.

They follow the rules of `coalesced_enqueues`: if any request is a retry, the command is refused as a whole, and the API
proposes each request's own command. Each reply is cached as the request's own command would cache it.

Invariant: each request gets a lease of its own, with its own id, record and deadline. So no other command, query or
client can tell that it was coalesced.
"""

from collections.abc import Iterable
from itertools import compress
from operator import attrgetter
from typing import ClassVar

from raftq.queues import keys, leases, records, repeated_requests, versions
from raftq.queues.command_base import Effect, Refused, Reply, handles, unknown_queue
from raftq.queues.delivery import LeasedRange
from raftq.queues.features import partitions
from raftq.queues.features.coalesced_enqueues import RETRY, new_request_keys
from raftq.queues.leases import DONE, Ack, Lease, Leased, Settled
from raftq.queues.records import MessageRange, QueueRecord, WorkerLeaseRecord
from raftq.queues.state import LastLease, State
from raftq.replication.state_machine import Meta

_DONE = bytes((DONE,))
_DONE_REPLY = Settled([_DONE])


class LeaseSingles(Lease, tag=180):
    """Lease one message for each of `max` requests, in their order, for as long as there are messages."""

    since: ClassVar[int] = versions.COALESCED_JOBS

    #: The id of each request, or "" for a request without one, and `RequestKey.keep_ms` of those that have an id.
    request_ids: list[str] = []
    keep_ms: int = 0
    #: The worker of each request.
    workers: list[str] = []


class SinglesLeased(Leased, tag=180):
    """The inherited fields describe all messages together, under the id of the last lease."""

    #: The replies to the first requests. The command has had no effect for the others.
    replies: list[Leased] = []
    #: Whether messages are left for the other requests, because a limit on bytes or work has ended the command.
    has_more: bool = False


class AckSingles(Ack, tag=181):
    """An ack in which each item of `leases` comes from a request of its own."""

    since: ClassVar[int] = versions.COALESCED_JOBS

    #: As in `LeaseSingles`.
    request_ids: list[str] = []
    keep_ms: int = 0


# A partitioned queue caches replies under its own number, which the handlers of its partitions do not know.
partitions.PARTITIONED_HANDLERS[LeaseSingles] = partitions.PARTITIONED_HANDLERS[AckSingles] = partitions.refuse_name


@handles(LeaseSingles, weight=lambda state, command: leases.weight(state, command) + command.max // 2)
def lease_singles(state: State, meta: Meta, command: LeaseSingles) -> tuple[SinglesLeased | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    ids = command.request_ids
    if queue is None:
        return unknown_queue(command.queue), []
    has_options = command.request or command.settle or command.groups is not None or command.replay_only
    if has_options or not command.max == len(ids) == len(command.workers):
        return Refused("invalid", "give one id and one worker for each message, and no options"), []
    if (request_keys := new_request_keys(state, queue, Lease, ids)) is None:
        return Refused(*RETRY), []
    selection, count = leases.select(state, meta, queue, command)
    queue.leased += count
    has_more = count < command.max and leases.leasable(state, queue) > 0
    if selection is None:
        return SinglesLeased(queue.number, 0, [], 0, has_more=has_more), []
    replies = _store_leases(state, meta, queue, command, selection.ranges)
    last = replies[-1]
    state.last_lease = LastLease(last.lease_id, selection.ranges, selection.blocks)
    cached = list(compress(replies, ids))
    state.reply_cache.put_all(request_keys[: len(cached)], command.keep_ms, cached)
    ranges = leases.merge_ranges(selection.ranges)
    return SinglesLeased(queue.number, last.lease_id, ranges, last.deadline_ms, False, replies, has_more), []


def _store_leases(
    state: State, meta: Meta, queue: QueueRecord, command: LeaseSingles, ranges: list[MessageRange]
) -> list[Leased]:
    """Store a lease for each message, and return the replies. One record is changed and encoded for each lease."""
    lease_ms = queue.settings.lease_ms if command.lease_ms is None else command.lease_ms
    due_ms = keys.after(meta.lease_ms, lease_ms)
    deadline_ms = keys.after(meta.wall_ms, lease_ms)
    now_ms = meta.wall_ms
    number = queue.number
    lease_id = state.cluster.last_lease
    workers = iter(command.workers)
    put = state.txn.put
    add_timer = state.deadlines.add
    begun = state.active_leases.begun
    replies = []
    for run in ranges:
        message = MessageRange(run.priority, run.block, run.in_side_table, run.block_count, 0, 1, 0, 0, 0)
        message.deliveries = run.deliveries
        message.failures = run.failures
        record = WorkerLeaseRecord(1, [message], [(due_ms, b"")], b"", b"", "", now_ms, now_ms)
        sizes = state.blocks.block_of(number, run).sizes(run.first - run.block, run.count) if run.count > 1 else None
        for first, size in enumerate(sizes or [run.bytes], run.first):
            lease_id += 1
            record.worker = next(workers)
            message.first = first
            message.bytes = size
            put(key := keys.lease(number, lease_id), records.encode(record))
            add_timer(due_ms, key)
            begun.append((number, lease_id))
            leased = LeasedRange(run.priority, first, 1, run.deliveries, run.failures)
            replies.append(Leased(number, lease_id, [leased], deadline_ms))
    state.cluster.last_lease = lease_id
    return replies


@handles(AckSingles, weight=leases.settle_weight)
def ack_singles(state: State, meta: Meta, command: AckSingles) -> tuple[Settled | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    ids = command.request_ids
    if queue is None:
        return unknown_queue(command.queue), []
    if command.request or len(ids) != len(command.leases):
        return Refused("invalid", "give one id for each lease"), []
    if (request_keys := new_request_keys(state, queue, Ack, ids)) is None:
        return Refused(*RETRY), []
    effects: list[Effect] = []
    if state.hooks.by_queue[queue.number] or state.hooks.pending_flush:
        reply, effects = leases.ack(state, meta, command)
        assert isinstance(reply, Settled), reply
    else:
        reply = Settled(_ack_together(state, meta, queue, command))
    state.reply_cache.put_all(request_keys, command.keep_ms, _cached_replies(state, command, reply.results))
    return reply, effects


def _cached_replies(state: State, command: AckSingles, results: list[bytes]) -> Iterable[Reply]:
    """Return what an `Ack` of its own would cache, for each request that has an id."""
    number = command.queue_number
    subjects: list[object] = []
    replies = []
    for lease, result in compress(zip(command.leases, results, strict=True), command.request_ids):
        if result == _DONE:  # fast path
            subjects.append((number, lease.lease_id, lease.slots[0]))
            replies.append(_DONE_REPLY)
        else:
            subjects.append(leases.subject_of(number, [lease], result))
            replies.append(Settled([result]))
    return repeated_requests.with_subjects(state, subjects, replies)


def _ack_together(state: State, meta: Meta, queue: QueueRecord, command: AckSingles) -> list[bytes]:
    """Like `leases.ack`, for a queue without features. The messages of single leases are freed together."""
    number = queue.number
    results = []
    acked = []
    for receipts in command.leases:
        lease = leases.find(state, queue, command.queue_number, receipts)
        if type(lease) is not WorkerLeaseRecord or lease.count != 1 or lease.settled or receipts.slots != [0]:
            reply, _ = leases.ack(state, meta, Ack(command.queue, command.queue_number, [receipts]))
            assert isinstance(reply, Settled), reply
            results += reply.results
            continue
        lease_id = receipts.lease_id
        for observer in state.hooks.observers:
            observer.on_worker_ack(meta, queue, lease.ranges, lease.worker, lease.since_ms)
        acked += lease.ranges
        state.acked_leases.replace(number, lease_id, keys.lease(number, lease_id), lease.deadlines[0][0])
        state.active_leases.ended.append((number, lease_id))
        results.append(_DONE)
    queue.leased -= len(acked)
    queue.acked += len(acked)
    state.waiting.free(queue, *_joined(acked))
    state.queues.mark_changed(queue)
    return results


def _joined(messages: list[MessageRange]) -> list[MessageRange]:
    """Join consecutive messages of one block, if freeing them only sets bits. Changes the ranges."""
    joined: list[MessageRange] = []
    last = None
    for message in sorted(messages, key=attrgetter("first")):
        if message.failures or message.in_side_table:
            joined.append(message)
        elif last is not None and last.first + last.count == message.first and last.block == message.block:
            last.count += 1
            last.bytes += message.bytes
        else:
            joined.append(last := message)
    return joined
