"""The commands that purge a queue and that delete a single message.

A purge takes effect at once, however many messages there are: the queue gets a new number, and `Expire` steps remove
everything stored under the old number. So older receipts and message ids become invalid. The queue keeps its name,
settings, totals and cached replies. It also keeps its dedup ids, unless the command says otherwise.

A leased message cannot be deleted, since its worker may still ack it.
"""

from typing import Any, override

from raftq.queues import dedup, keys, repeated_requests, retries, versions
from raftq.queues.command_base import (
    Effect,
    QueueCommand,
    Refused,
    Reply,
    RequestKey,
    handles,
    no_queue_numbers,
    ready_effects,
    scope_by_name,
    unknown_queue,
)
from raftq.queues.queue_store import PURGE_NUMBER_MAX
from raftq.queues.records import QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class PurgeQueue(QueueCommand, tag=14):
    """Remove all messages of the queue, including delayed and leased messages.

    Older receipts and message ids become invalid.
    """

    passes_quarantine = True
    queue: QueueKey
    request: RequestKey | None = None

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        """A retry must not purge a new queue of the same name, so the reply outlives the queue."""
        scope = super().request_scope(state)
        if state.cluster.version < versions.RETRIED_DELETIONS:
            return scope
        if scope is not None:  # the first attempt may be older than the version
            earlier = repeated_requests.latest_reply(state, keys.request(scope[0], self.request_tag(), scope[1]))
            if earlier is not None and earlier.expires_ms > state.cluster.wall_ms:
                return scope
        return scope_by_name(self.request, self.queue)


class PurgeQueueAndIds(PurgeQueue, tag=32):
    """A purge that also invalidates all dedup ids, so that the same messages can be enqueued again."""

    since = versions.AWS
    retry_of = PurgeQueue


class Purged(Reply, tag=10):
    messages: int


class DeleteMessage(QueueCommand, tag=15):
    """Remove one ready or delayed message. The command is refused (`leased`) if the message is leased."""

    queue: QueueKey
    queue_number: int
    priority: int
    number: int


class MessageDeleted(Reply, tag=11):
    """The reply to `DeleteMessage`: the message was ready or delayed, and was removed."""


@handles(PurgeQueue, PurgeQueueAndIds)
def purge(state: State, _meta: Meta, command: PurgeQueue) -> tuple[Purged | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    count = queue.ready + queue.leased + queue.delayed
    if count:
        if not state.queues.has_numbers(1, PURGE_NUMBER_MAX):
            return no_queue_numbers(), []
        for feature in state.hooks.features:
            feature.before_purge(queue, deletes_queue=False)
        clear(state, queue)
        queue.removed += count
    if isinstance(command, PurgeQueueAndIds):
        dedup.forget(state, queue)
    return Purged(count), []


def clear(state: State, queue: QueueRecord) -> None:
    """Empty the queue at once, without reading its messages or its indexes."""
    state.waiting.schedule_retention(queue, None)
    for feature in state.hooks.features:
        feature.before_clear(queue)
    state.queues.renumber(queue)
    queue.heads = []
    queue.ready = queue.leased = queue.delayed = queue.bytes = queue.with_replace_key = queue.blocked = 0


@handles(DeleteMessage)
def delete(state: State, meta: Meta, command: DeleteMessage) -> tuple[MessageDeleted | Refused, list[Effect]]:
    reply, effects = remove(state, meta, command, "deleted")
    if reply is None:
        return Refused("leased", "the message is leased: ack it, or wait until its lease expires"), []
    return reply, effects


def remove(state: State, meta: Meta, command: Any, reason: str) -> tuple[MessageDeleted | Refused | None, list[Effect]]:
    """Remove the ready or delayed message that a command names. The reply is None if the message is leased."""
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    priority = command.priority
    number = command.number
    known = 0 <= priority <= keys.PRIORITY_MAX and 0 < number < queue.next_number
    if command.queue_number != queue.number or not known:
        return _unknown(), []
    ready = queue.leasable
    message_range = state.waiting.remove(queue, priority, number)
    if message_range is None:
        if state.blocks.find_live(queue.number, priority, number) is None:
            return _unknown(), []
        return None, []
    retries.remove(state, meta, queue, message_range, reason)
    state.queues.mark_changed(queue)
    return MessageDeleted(), ready_effects(state, queue, ready)


def _unknown() -> Refused:
    return Refused("unknown_message", "there is no such message")
