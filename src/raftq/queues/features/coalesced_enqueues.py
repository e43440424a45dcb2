"""One command for the single enqueues of several concurrent requests, which costs far less than one command for each.

`api/coalescing/coalescer.py` builds the command. It covers only the common case, in which every request is new and
succeeds. In any other case it is refused as a whole, and the API proposes each request's own `Enqueue`.

Invariant: unless it is refused, the command has the effects and the replies of these `Enqueue` commands in their order.
Each reply is cached as its `Enqueue` would cache it, so a retry is recognized by either command.
"""

from itertools import compress
from typing import ClassVar, Final, override

from raftq.queues import enqueue, keys, repeated_requests, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, handles, unknown_queue
from raftq.queues.enqueue import Enqueue, Enqueued
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.records import QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: The reason and the detail with which a shared command is refused.
RETRY: Final = "conflict", "a request is a retry"


class EnqueueSingles(QueueCommand, tag=110):
    """Enqueue one message for each of several requests. The queue must exist, and must not be partitioned."""

    since: ClassVar[int] = versions.COALESCED_ENQUEUES

    queue: QueueKey
    #: The messages, one for each request. Either all of them have a dedup id, or none.
    part: EnqueuePart
    #: The id of each request, or "" for a request without one.
    request_ids: list[str]
    #: `RequestKey.keep_ms` of all requests that have an id.
    keep_ms: int

    @override
    def needs_disk_space(self) -> bool:
        return True


class SinglesEnqueued(Reply, tag=110):
    #: The reply to each request.
    replies: list[Enqueued]


def new_request_keys(state: State, queue: QueueRecord, kind: type[QueueCommand], ids: list[str]) -> list[bytes] | None:
    """Return the keys of the requests in the reply cache, or None if one of the requests is a retry."""
    return repeated_requests.new_keys(state, keys.request(queue.ids_number, kind.request_tag(), ""), ids)


def weight(state: State, command: EnqueueSingles) -> int:
    return enqueue.weight_of_parts(state, command.queue, [command.part]) + len(command.request_ids) // 4


@handles(EnqueueSingles, weight=weight)
def enqueue_singles(
    state: State, meta: Meta, command: EnqueueSingles
) -> tuple[SinglesEnqueued | Refused, list[Effect]]:
    queue = state.queues.get(command.queue)
    ids = command.request_ids
    if queue is None:
        return unknown_queue(command.queue), []
    if len(ids) != enqueue.count_packed(command.part):
        return Refused("invalid", "the numbers of messages and of requests differ"), []
    if (request_keys := new_request_keys(state, queue, Enqueue, ids)) is None:
        return Refused(*RETRY), []
    reply, effects = enqueue.enqueue(state, meta, Enqueue(command.queue, [command.part]))
    if isinstance(reply, Refused):
        return reply, effects
    replies = _split(reply)
    state.reply_cache.put_all(request_keys, command.keep_ms, compress(replies, ids))
    return SinglesEnqueued(replies), effects


def _split(reply: Enqueued) -> list[Enqueued]:
    """Return the reply that each message would have got in an `Enqueue` of its own."""
    current = reply.queue_number
    if reply.spans is not None:
        [(priority, first, count)] = reply.spans
        return [Enqueued(current, [(priority, number, 1)]) for number in range(first, first + count)]
    return [
        Enqueued(current, None, [(priority, number, duplicate)], queue_numbers=None if stored == current else [stored])
        for stored, priority, number, duplicate in reply.messages()
    ]
