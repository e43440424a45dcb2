"""The `ManageMessages` command: deletes, makes ready or redrives selected messages that are ready or delayed.

A redriven message becomes a new message at the end of its target queue, as in `redrives`. Invariant: a message that is
leased, gone, or cannot be redriven is left unchanged, and does not prevent the action on the other messages.
"""

from typing import Literal, override

from raftq.queues import message_format, retries, versions
from raftq.queues.command_base import (
    Effect,
    QueueCommand,
    Refused,
    Reply,
    RequestKey,
    handles,
    ready_effects,
    unknown_queue,
)
from raftq.queues.features import redrives
from raftq.queues.features.groups.strict_order import forbids_redrive
from raftq.queues.leases import DONE, GONE
from raftq.queues.reads import PeekedMessage, Reads, WaitingMessage
from raftq.queues.records import MessageRange, QueueKey, QueueRecord
from raftq.queues.retries import MovedMessage
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

TOO_LARGE = f"this would move more than {retries.MOVED_BYTES_MAX // (1024 * 1024)} MiB: redrive fewer messages"


class ManageMessages(QueueCommand, tag=29):
    """Delete, make ready, or redrive selected messages that are ready or delayed."""

    since = versions.BULK_ACTIONS
    queue: QueueKey
    action: Literal["delete", "make_ready", "redrive"]
    #: (queue number, priority, sequence number) of each message, without repetitions.
    messages: list[tuple[int, int, int]]
    #: Queue that receives redriven messages. None: each dead letter returns to the queue that it came from.
    target: QueueKey | None = None
    request: RequestKey | None = None

    @override
    def request_subject(self, reply: Managed) -> object:
        """A retry may have further messages, for which the API then proposes another command."""
        return self.action, self.target, sorted(zip(self.messages, reply.results, strict=False))


class Managed(Reply, tag=21):
    """The reply to `ManageMessages`: one byte for each message, which is DONE, GONE, LEASED, NO_TARGET or WAITS."""

    results: bytes


#: Result code: the message is leased, and was not changed.
LEASED = 2


#: Result code: the message has no queue to be redriven to, or its group waits for a failed job. It stays where it is.
NO_TARGET = 3


#: Result code: the message waits for a signal, and was not redriven, because that would end its wait.
WAITS = 4


def _weight(_state: State, command: ManageMessages) -> int:
    return 32 + 16 * len(command.messages)


@handles(ManageMessages, weight=_weight)
def manage(state: State, meta: Meta, command: ManageMessages) -> tuple[Managed | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    refusal = redrives.validate_target(state, queue, command.target)
    if refusal is not None:
        return refusal, []
    found = [_find(state, queue, *position) for position in command.messages]
    if command.action == "redrive":
        sizes = [message.size for message in found if isinstance(message, WaitingMessage)]
        if len(sizes) > 1 and sum(sizes) > retries.MOVED_BYTES_MAX:
            return Refused("too_large", TOO_LARGE), []
    action = _BulkAction(state, meta, queue, command)
    if command.action == "redrive":
        # read all messages before moving the first
        messages = [message if isinstance(message, int) else message.read() for message in found]
        results = bytes(message if isinstance(message, int) else action.redrive(message) for message in messages)
    else:
        results = bytes(message if isinstance(message, int) else action.apply(message) for message in found)
    return Managed(results), action.finish()


def _find(state: State, queue: QueueRecord, queue_number: int, priority: int, number: int) -> WaitingMessage | int:
    """Return the waiting message, or the result code GONE or LEASED."""
    if queue_number != queue.number or not 0 < number < queue.next_number:
        return GONE
    found = Reads(state).waiting(queue, priority, number)
    if found is not None:
        return found
    return GONE if state.blocks.find_live(queue.number, priority, number) is None else LEASED


class _BulkAction:
    """Applies the action of one `ManageMessages` command to its messages, one at a time."""

    def __init__(self, state: State, meta: Meta, queue: QueueRecord, command: ManageMessages) -> None:
        self._state = state
        self._meta = meta
        self._queue = queue
        self._command = command
        #: The affected queues by key: (queue, its leasable count before the command, the redriven messages that it will
        #: receive).
        self._changed: dict[str, tuple[QueueRecord, int, list[MovedMessage]]] = {}
        self._track(queue)

    def _track(self, queue: QueueRecord) -> list[MovedMessage]:
        return self._changed.setdefault(queue.key, (queue, queue.leasable, []))[2]

    def apply(self, message: WaitingMessage) -> int:
        """Delete the message or make it ready, without reading its content."""
        if self._command.action == "delete":
            retries.remove(self._state, self._meta, self._queue, self._pull(message), "deleted")
        elif message.source.state == "delayed":
            self._state.waiting.end_delay_of(self._queue, message.priority, message.number)
        return DONE

    def redrive(self, message: PeekedMessage) -> int:
        """Redrive one message, and return the result code DONE, NO_TARGET or WAITS."""
        extension = message_format.extension_of(message.data)
        if extension.awaited_name is not None:
            return WAITS
        target = redrives.target_of(self._state, self._queue, extension.dead, self._command.target)
        if target is None or forbids_redrive(self._state, self._queue, message.data):
            return NO_TARGET
        self._track(target).append(redrives.prepare_redrive(self._state, self._meta, self._queue, message))
        self._state.waiting.free(self._queue, self._pull(message))
        self._queue.redriven += 1
        return DONE

    def _pull(self, message: PeekedMessage | WaitingMessage) -> MessageRange:
        message_range = self._state.waiting.remove(self._queue, message.priority, message.number)
        assert message_range is not None, message
        return message_range

    def finish(self) -> list[Effect]:
        """Enqueue the redriven messages in their target queues, and return the effects that wake long polls."""
        self._state.queues.mark_changed(self._queue)
        for target, _, moved_messages in self._changed.values():
            retries.enqueue_moved(self._state, self._meta, target, moved_messages, are_redriven=True)
        return [
            effect for queue, ready, _ in self._changed.values() for effect in ready_effects(self._state, queue, ready)
        ]
