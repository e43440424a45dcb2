"""Coalesces consecutive operations of a stream into one command, and splits the reply into their responses.

An operation is coalesced with the previous one if their fields are equal, apart from their ids, messages and receipts.
An operation with a request id is never coalesced. Each operation gets the same response that it would get alone.

A refused command cannot be split into its enqueues afterwards, because later enqueues may already be in the log. So
enqueues share a command only if the state machine would refuse either all of them or none.
"""

from collections.abc import Callable, Hashable, Sequence
from itertools import islice
from operator import attrgetter
from typing import Any, get_args

from msgspec import UNSET
from msgspec.structs import replace

from raftq.api.http import identifiers
from raftq.api.http.request_schemas import MessageRequest
from raftq.api.request.proposals import downgrade_command, record_producer, request_key
from raftq.api.routes.messages import batch_access, enqueue, message_options, pause_access, settlements
from raftq.api.routes.messages.enqueue_blobs import compressed_parts
from raftq.api.streams import frames
from raftq.api.streams.frames import Enqueue, FrameFormat, InvalidOperation, Operation, Settlement
from raftq.api.streams.operation_context import OperationContext
from raftq.queues import commands, message_format, replies
from raftq.replication.replica import Committed

_FACTORY_BUILDERS = {kind: settlements.FACTORY_BUILDERS[kind.__struct_config__.tag] for kind in get_args(Settlement)}


def _key_getter(kind: type[Any], *own: str) -> Callable[[Any], Hashable]:
    """Return a getter for the fields that must be equal for operations to be coalesced: all except those in `own`."""
    per_request = ("id", "request_id", "request_seconds")  # an operation with a request id is never coalesced
    return attrgetter(*[name for name in kind.__struct_fields__ if name not in (*own, *per_request)])


_SETTLEMENT_KEYS = {kind: _key_getter(kind, "receipts", "results") for kind in get_args(Settlement)}
#: The list fields of an ack with results, which are concatenated when acks are coalesced.
_LISTS = ("receipts", "results")
_enqueue_key = _key_getter(Enqueue, "messages", *(set(MessageRequest.__struct_fields__) - {"delay_seconds", "batch"}))
#: A queue counts as nearly full above this share of a limit, because other producers may fill the rest at any time.
_NEARLY_FULL = 0.9


def key_and_size(operation: Operation | InvalidOperation) -> tuple[Hashable | None, int, int]:
    """Return an operation's (coalescing key, number of messages or receipts, bytes of bodies).

    Consecutive operations with equal keys can become one command. The count includes follow-up messages. The key is
    None for an operation that is never coalesced, and that the handler of its HTTP route executes.
    """
    match operation:
        case Enqueue():
            key: Hashable = (Enqueue, _enqueue_key(operation))
            if operation.request_id is not None or operation.request_seconds is not None or operation.then:
                key = object()  # follow-ups have limits and batches of their own
            if operation.messages is None:
                return key, 1 + message_options.count_follow_ups(operation.then), len(operation.body)
            count = len(operation.messages) + sum(
                message_options.count_follow_ups(item.then) for item in operation.messages
            )
            batches = frozenset([item.batch for item in operation.messages])
            if count > len(operation.messages):
                key = object()
            elif batches != {None}:
                key = key, batches
            return key, count, sum(len(item.body) for item in operation.messages)
        case frames.Ack() | frames.Nack() | frames.Release() | frames.Reject() | frames.Extend():
            receipts = operation.receipts
            if operation.request_id is not None or operation.request_seconds is not None or not receipts:
                return None, 0, 0
            if isinstance(operation, frames.Extend) and operation.progress is not UNSET:
                return None, 0, 0  # together, the operations could exceed REQUEST_PROGRESS_BYTES_MAX
            if isinstance(operation, frames.Release) and operation.pause_group is not None:
                return None, 0, 0  # the pause is a command of its own
            results = operation.results if isinstance(operation, frames.Ack) else None
            if results is not None and len(results) != len(receipts):
                return None, 0, 0
            key = type(operation), _SETTLEMENT_KEYS[type(operation)](operation), results is not None
            return key, len(receipts), sum(map(len, results or ()))
        case _:
            return None, 0, 0


class CoalescedEnqueue:
    def __init__(self, ctx: OperationContext, operations: Sequence[Enqueue]) -> None:
        """Build one enqueue command from all the operations. Raises Problem 413 or 422."""
        first = operations[0]
        messages: list[Any] = []
        for item in operations:
            messages += [item] if item.messages is None else enqueue.checked_messages(ctx, item)
        if ctx.token is not None:
            batch_access.authorize_locally(ctx, messages)
        # Replace the request body by the concatenated message bodies, each preceded by `{`.
        # `message_content.pack_plain` checks the nesting depth by counting the brackets in `ctx.body`, and expects one
        # `{` for each message, as in an HTTP request.
        ctx.body = b"{".join([b"", *(item.body for item in messages)])
        parts = compressed_parts(ctx, messages, enqueue.pack_messages(ctx, messages, first))
        request = request_key(first.request_id, first.request_seconds)
        self.command = downgrade_command(
            ctx, message_options.enqueue_command(ctx, ctx.queue, messages, parts, request, first.auto_create)
        )
        self.bytes = len(ctx.body)
        self.count = len(messages)
        self.plain_bytes = sum([message_format.plain_blob_size(part.blob) for part in parts])
        self.operations = operations
        self._ctx = ctx

    def may_fill_queue(self, unapplied_count: int, unapplied_bytes: int) -> bool:
        """Return whether the queue may have room for only some of the operations.

        The arguments describe the stream's earlier enqueues that have no outcome yet.
        """
        view = self._ctx.node.replica.stale()
        queue = self.command.queue
        settings = view.settings(queue)
        if settings is None or (settings.max_messages is None and settings.max_bytes is None):
            return False
        # Each partition has the whole limit, and all messages may go to the fullest one.
        used_count, used_bytes = view.fullest_partition(queue)
        count = used_count + unapplied_count + self.count
        size = used_bytes + unapplied_bytes + self.plain_bytes
        limits = (count, settings.max_messages), (size, settings.max_bytes)
        return any(limit is not None and amount > _NEARLY_FULL * limit for amount, limit in limits)

    def responses(self, committed: Committed, frame_format: FrameFormat) -> list[bytes]:
        """Split the reply into the encoded response of each operation."""
        reply: replies.Enqueued = committed.reply
        record_producer(self._ctx, self._ctx.queue, reply, committed.wall_ms)
        enqueued = iter(reply.messages())
        responses = []
        for operation in self.operations:
            if operation.messages is None:
                queue_number, priority, number, duplicate = next(enqueued)
                message_id = b"%d-%d-%d" % (queue_number, priority, number)
                responses.append(frame_format.enqueued(operation.id, message_id, duplicate, committed.index))
            else:
                own = list(islice(enqueued, len(operation.messages)))
                part = replies.Enqueued(0, None, [item[1:] for item in own], queue_numbers=[item[0] for item in own])
                response = enqueue.enqueue_response(self._ctx, part, committed.index)
                responses.append(frame_format.item(operation.id, b"answer", response.body))
        return responses


class CoalescedSettlement:
    def __init__(
        self, ctx: OperationContext, operations: Sequence[Settlement], leases: dict[int, list[commands.LeaseSlots]]
    ):
        """Build one command from all the operations. Raises Problem 422.

        `leases` holds their distinct receipts, all for one queue number.
        """
        [(self._number, self._slots)] = leases.items()
        payload = pause_access.restrict(ctx, ctx.queue, operations[0])
        if isinstance(payload, frames.Ack) and payload.results is not None:
            receipts, results = (
                [item for operation in operations for item in getattr(operation, name)] for name in _LISTS
            )
            payload = replace(payload, receipts=receipts, results=results)
        factory = _FACTORY_BUILDERS[type(payload)](ctx.queue, payload, ctx.content_type)
        self.command = factory(self._number, self._slots)
        self.bytes = sum(map(len, payload.results or ())) if isinstance(payload, frames.Ack) else 0
        self.operations = operations
        self._ctx = ctx

    def responses(self, committed: Committed, frame_format: FrameFormat) -> list[bytes]:
        """Split the reply into the encoded response of each operation."""
        reply: replies.Settled = committed.reply
        receipts = _distinct_receipts(self.operations)
        statuses = settlements.statuses_in_order(receipts, {self._number: (self._slots, reply)})
        status_by_receipt = dict(zip(receipts, statuses, strict=True))
        cancelled = settlements.cancelled_receipts(self._number, self._slots, reply)
        responses = []
        for item in self.operations:
            results = [status_by_receipt[receipt] for receipt in item.receipts]
            own = [receipt for receipt in cancelled if receipt in item.receipts]
            response = settlements.settle_response(self._ctx, item.receipts, results, reply.deadline_ms, own)
            responses.append(frame_format.item(item.id, b"answer", response.body))
        return responses


CoalescedCommand = CoalescedEnqueue | CoalescedSettlement


def coalesce(ctx: OperationContext, operations: Sequence[Any]) -> CoalescedCommand | None:
    """Coalesce operations with equal keys into one command. Return None if each needs the handler of its HTTP route.

    Raises Problem if they are invalid together, in which case some of them may still succeed alone.
    """
    if type(operations[0]) is Enqueue:
        return CoalescedEnqueue(ctx, operations)
    receipts = _distinct_receipts(operations)
    leases = identifiers.parse_receipts(receipts)
    if len(leases) > 1 or len(receipts) > ctx.node.limits.lease_messages:
        return None
    coalesced = CoalescedSettlement(ctx, operations, leases)
    # If the command needs a newer state machine version than this node knows of, return None. The HTTP handler then
    # finds out whether the cluster's version is really too low, or this node is only behind.
    return coalesced if coalesced.command.since <= ctx.shared.version else None


def _distinct_receipts(operations: Sequence[Settlement]) -> list[str]:
    return list(dict.fromkeys(receipt for item in operations for receipt in item.receipts))
