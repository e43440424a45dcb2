"""Reference model of the commands that concurrent requests share.

The state machine implements this in `queues/features/coalesced_enqueues.py` and `coalesced_jobs.py`.
"""

from typing import Any

from raftq.chaos.simulation.reference import queue_state
from raftq.chaos.simulation.reference.queue_model.enqueue import check_new_messages
from raftq.chaos.simulation.reference.queue_model.leases import lease_messages, settle_messages
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.chaos.simulation.reference.queue_model.repeated_requests import cache_ids, subject_of
from raftq.chaos.simulation.reference.queue_state import CachedReply, Queue
from raftq.queues.commands import Ack, AckSingles, Enqueue, EnqueueSingles, Lease, LeaseSingles, RequestKey
from raftq.queues.replies import Refused, Reply, Settled, SinglesEnqueued, SinglesLeased
from raftq.queues.reply_cache import SHARED_MS_MAX
from raftq.replication.state_machine import Meta


def _refusal(model: ModelState, meta: Meta, command: Any, queue: Queue, kind: type[Any]) -> Refused | None:
    """Refuse the command if it is too new, or if one of its requests is a retry."""
    if model.version < command.since:
        return TOO_EARLY
    ids = [cache_ids(model.version, request_id) for request_id in command.request_ids if request_id]
    cached = [queue.requests.get((kind, name)) for each in ids for name in (each.own, *each.earlier)]
    has_reply = any(one.expires_ms > meta.wall_ms for one in cached if one is not None)
    if has_reply or len({each.own for each in ids}) < len(ids) or any(each.attempt for each in ids):
        return Refused("conflict")
    return None


def _cache(
    model: ModelState, meta: Meta, command: LeaseSingles | AckSingles, queue: Queue, singles: list[tuple[Any, Any]]
) -> None:
    """`singles` has the own command and the reply of each of the first requests."""
    for request_id, (single, reply) in zip(command.request_ids, singles, strict=False):
        if request_id:
            is_shared = command.keep_ms <= SHARED_MS_MAX
            subject = subject_of(model.version, single, reply)
            cached = CachedReply(meta.wall_ms + command.keep_ms, reply, is_shared, subject)
            queue.requests[type(single), cache_ids(model.version, request_id).own] = cached


def enqueue_one_by_one(model: ModelState, meta: Meta, command: EnqueueSingles, queue: Queue) -> Reply:
    """Apply the `Enqueue` of each request, unless one of them is a retry or would be refused."""
    if refused := _refusal(model, meta, command, queue, Enqueue) or check_new_messages(model, [command.part], queue):
        return refused
    singles = queue_state.split_into_singles([command.part])
    found: list[Any] = []
    for (_, part), request_id in zip(singles, command.request_ids, strict=True):
        request = RequestKey(request_id, command.keep_ms) if request_id else None
        found.append(model.reply_to(meta, Enqueue(command.queue, [part], request)))
    return SinglesEnqueued(found)


def lease_singles(model: ModelState, meta: Meta, command: LeaseSingles, queue: Queue) -> Reply:
    if refused := _refusal(model, meta, command, queue, Lease):
        return refused
    reply = lease_messages(model, meta, command, queue)
    if not isinstance(reply, SinglesLeased):
        reply = SinglesLeased(queue.number, 0, [], 0)
    reply.has_more = len(reply.replies) < command.max and not queue.settings.paused and queue.ready_now() > 0
    _cache(model, meta, command, queue, [(Lease(command.queue, 1), one) for one in reply.replies])
    return reply


def ack_singles(model: ModelState, meta: Meta, command: AckSingles, queue: Queue) -> Reply:
    if refused := _refusal(model, meta, command, queue, Ack):
        return refused
    reply = settle_messages(model, meta, command, queue)
    assert isinstance(reply, Settled), reply
    singles = [
        (Ack(command.queue, command.queue_number, [lease]), Settled([result]))
        for lease, result in zip(command.leases, reply.results, strict=True)
    ]
    _cache(model, meta, command, queue, singles)
    return reply
