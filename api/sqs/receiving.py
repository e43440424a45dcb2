"""The SQS operations of consumers: ReceiveMessage, DeleteMessage and ChangeMessageVisibility, and their batch forms."""

from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.request.proposals import propose
from raftq.api.routes.messages import leases, receipt_checks
from raftq.api.routes.messages.pending_lease import INVOCATION_PREFIX, PendingLease, claim_for_retry
from raftq.api.routes.messages.settlements import SettleFactory, settle
from raftq.api.sqs import aws_identifiers, message_codec, query_protocol, shapes
from raftq.api.sqs.aws_identifiers import ReceiptHandle
from raftq.api.sqs.batch_entries import check_entries, error_entries, prepare_entries
from raftq.api.sqs.errors import SqsError, invalid
from raftq.api.sqs.message_codec import TRACE_ATTRIBUTE
from raftq.api.sqs.queue_attributes import FIFO_SUFFIX
from raftq.api.sqs.request import SqsRequest
from raftq.api.sqs.sns.envelope import build_envelope
from raftq.api.sqs.sns.subscriptions import raw_delivery_key
from raftq.api.sqs.wanted_attributes import WantedAttributes
from raftq.api.state.loop_throttle import run_in_steps
from raftq.queues import commands, replies
from raftq.queues.message_format import DeadLetter
from raftq.queues.repeated_requests import sdk_request_id
from raftq.queues.views.view import Delivery, View
from raftq.replication.replica import Committed, ReplicaError

#: Maximum number of messages that one ReceiveMessage returns.
_RECEIVED_MAX: Final = 10
_VISIBILITY_MAX: Final = 43_200
_WAIT_MAX: Final = 20
#: How long a ReceiveRequestAttemptId is remembered, as on AWS.
_ATTEMPT_ID_TTL_MS: Final = 300_000


# ReceiveMessage


async def receive_message(request: SqsRequest, params: shapes.ReceiveMessageRequest) -> shapes.ReceiveMessageResult:
    name = request.resolve_queue(params.QueueUrl, "consume")
    key = identifiers.queue_key(name)
    wanted = WantedAttributes()
    await run_in_steps(wanted.read(params))
    view = request.ctx.node.replica.stale()
    if not request.ctx.node.leads() and _needs_current_attributes(view, key, params):
        view = await request.linearizable_view()
    wait = params.WaitTimeSeconds
    if wait is None:
        wait = int(view.metadata(key).get("ReceiveMessageWaitTimeSeconds", 0))
    limit = 1 if params.MaxNumberOfMessages is None else params.MaxNumberOfMessages
    if not 1 <= limit <= _RECEIVED_MAX:
        raise invalid("MaxNumberOfMessages", limit, f"Must be between 1 and {_RECEIVED_MAX}, if provided.")
    if not 0 <= wait <= _WAIT_MAX:
        raise invalid("WaitTimeSeconds", wait, f"Must be >= 0 and <= {_WAIT_MAX}, if provided.")
    visibility = params.VisibilityTimeout
    if visibility is None and (settings := view.settings(key)) is not None and not settings.lease_ms:
        visibility = 0
    if visibility is not None:
        _check_visibility(visibility)
    is_fifo = name.endswith(FIFO_SUFFIX)
    kind = commands.LeaseGroupsBy if is_fifo else commands.LeaseBy
    # With a visibility timeout of 0, lease for one second; the messages are released below, before the response is
    # sent.
    lease_ms = None if visibility is None else max(visibility, 1) * 1000
    attempt = _attempt_key(params, is_fifo=is_fifo) or request.idempotency_key(INVOCATION_PREFIX)
    command = kind(key, limit, lease_ms, attempt, worker=request.ctx.worker)
    leased = await _lease(request, command, float(wait))
    if leased is None or not leased.details:
        return shapes.ReceiveMessageResult()
    messages = [
        _to_message(request, leased, slot, delivery, wanted)
        for slot, delivery in enumerate(leased.details)
        if delivery is not None
    ]
    if visibility == 0:
        slots = [receipt_checks.of_lease(leased.reply)]
        with suppress(ReplicaError):  # if the release fails, the lease expires in a second anyway
            await propose(
                request.ctx, commands.NackToTail(key, leased.reply.queue_number, slots, 0), replies.Settled, key
            )
    return shapes.ReceiveMessageResult(Messages=messages or None)


def _needs_current_attributes(view: View, key: str, params: shapes.ReceiveMessageRequest) -> bool:
    """Return whether a follower must catch up with the leader before it uses the queue's attributes for a receive.

    Stale attributes could make the receive wait for the wrong time, or release its messages at once because the
    visibility timeout seems to be 0. Neither can happen if the queue has ready messages and a visibility timeout above
    0.
    """
    settings = view.settings(key)
    if settings is None or (params.VisibilityTimeout is None and not settings.lease_ms):
        return True
    return params.WaitTimeSeconds is None and not view.lookahead(key).leasable


def _attempt_key(params: shapes.ReceiveMessageRequest, *, is_fifo: bool) -> commands.RequestKey | None:
    """Return the idempotency key of a receive, with which a retry gets the same messages.

    As on AWS, a standard queue ignores ReceiveRequestAttemptId.
    """
    attempt = params.ReceiveRequestAttemptId
    if attempt is None or not is_fifo:
        return None
    aws_identifiers.check_id("ReceiveRequestAttemptId", attempt)
    name = f"sqs {attempt:.120}"
    if len(attempt) > 120:
        name = sdk_request_id(name, attempt[120:], 0)
    return commands.RequestKey(name, _ATTEMPT_ID_TTL_MS)


async def _lease(request: SqsRequest, command: commands.WorkerLease, wait_seconds: float) -> Committed | None:
    leased = await leases.acquire(PendingLease(request.ctx, command, wait_seconds))
    if leased is None or not leased.reply.repeated or await _renew(request, command, leased):
        return leased
    # This is a retry, and all messages of the first attempt were settled or returned meanwhile: lease new ones.
    return await leases.acquire(PendingLease(request.ctx, replace(command, request=None), 0.0))


async def _renew(request: SqsRequest, command: commands.WorkerLease, leased: Committed) -> bool:
    """For a retried receive, restart the visibility timeout of the messages that the first attempt still holds.

    Return whether there are any.
    """
    details = leased.details or []
    held = [slot for slot, delivery in enumerate(details) if delivery is not None]
    if not held:
        return False
    reply = leased.reply
    await claim_for_retry(request.ctx, command, reply)
    extend = commands.Extend(
        command.queue, reply.queue_number, [receipt_checks.of_lease(reply, held)], command.lease_ms
    )
    settled, _ = await propose(request.ctx, extend, replies.Settled, command.queue)
    for slot, result in zip(held, settled.results[0], strict=True):
        if result == replies.GONE:
            details[slot] = None
    return any(details)


def _to_message(
    request: SqsRequest,
    leased: Committed,
    slot: int,
    delivery: Delivery,
    wanted: WantedAttributes,
) -> shapes.Message:
    """Convert a delivery to an SQS message, with only the wanted attributes."""
    reply = leased.reply
    message = message_codec.decode(delivery.data)
    message_id = aws_identifiers.message_id(*_id_parts(reply.queue_number, delivery, message))
    notification = message.notification
    if notification and (notification.id or not _has_raw_delivery(request, notification.topic, message.dead)):
        notification.id = notification.id or message_id
        notification.published_ms = notification.published_ms or delivery.enqueued_at_ms
        message.body = build_envelope(request, notification, message, (reply.queue_number, delivery.number))
        message.attributes = {}
    system = _system_attributes(request, leased, delivery, message) if wanted.system else {}
    if system and "all" not in wanted.system:
        system = {name: text for name, text in system.items() if name.lower() in wanted.system}
    body = message.body
    attributes = wanted.select(message.attributes) if message.attributes else {}
    # Replace the characters that XML cannot represent before computing checksums, because the checksums must match the
    # text that the client parses.
    if request.reads_xml:
        body = query_protocol.replace_invalid(body)
        attributes = {query_protocol.replace_invalid(name): _xml_safe(value) for name, value in attributes.items()}
    # The receipt needs no check, because the handle names the message: see `_settle`.
    receipt = f"{identifiers.unchecked_prefix(reply)}.{slot}"
    handle = ReceiptHandle(receipt, reply.queue_number, delivery.priority, delivery.number, delivery.deliveries)
    return shapes.Message(
        MessageId=message_id,
        ReceiptHandle=str(handle),
        MD5OfBody=message_codec.body_md5(body),
        Body=body,
        Attributes=system or None,
        MD5OfMessageAttributes=message_codec.attributes_md5(attributes) if attributes else None,
        MessageAttributes=attributes or None,
    )


def _xml_safe(value: shapes.MessageAttributeValue) -> shapes.MessageAttributeValue:
    text = value.StringValue and query_protocol.replace_invalid(value.StringValue)
    return shapes.MessageAttributeValue(query_protocol.replace_invalid(value.DataType), text, value.BinaryValue)


def _has_raw_delivery(request: SqsRequest, topic: str, dead: DeadLetter | None) -> bool:
    """Return whether the queue's subscription to this SNS topic has RawMessageDelivery, that is, wants no JSON
    envelope.

    For a dead letter, check its source queue. This is needed only for messages that were published before the cluster's
    state machine had version 7. For newer messages, it was decided at publish time.
    """
    queue = request.ctx.queue if dead is None else dead.queue
    return raw_delivery_key(topic) in request.ctx.node.replica.stale().metadata(queue)


def _id_parts(queue_number: int, delivery: Delivery, message: message_codec.SqsMessage) -> tuple[int, int, int]:
    """Return the enqueue time, queue number and sequence number that form the SQS message id.

    A dead letter keeps its original id.
    """
    dead = message.dead
    if dead is None:
        return delivery.enqueued_at_ms, queue_number, delivery.number
    return dead.enqueued_at_ms, dead.queue_number, dead.number


def _system_attributes(
    request: SqsRequest, leased: Committed, delivery: Delivery, message: message_codec.SqsMessage
) -> dict[str, str]:
    sent_ms, _, _ = _id_parts(0, delivery, message)
    system = {
        "ApproximateFirstReceiveTimestamp": str(leased.wall_ms if delivery.deliveries == 1 else sent_ms),
        "ApproximateReceiveCount": str(delivery.deliveries + (message.dead.deliveries if message.dead else 0)),
        "SenderId": aws_identifiers.account_of(identifiers.namespace()),
        "SentTimestamp": str(sent_ms),
    }
    if message.group:
        system["MessageGroupId"] = message.group
    if message.trace:
        system[TRACE_ATTRIBUTE] = message.trace
    if message.dead is not None:
        system["DeadLetterQueueSourceArn"] = aws_identifiers.queue_arn(
            request.region, identifiers.queue_name(message.dead.queue)
        )
    if request.ctx.parameters[0].endswith(FIFO_SUFFIX):
        # As on AWS, a dead letter reports its message id as its dedup id.
        dedup_id = (
            message.dedup_id if message.dead is None else aws_identifiers.message_id(*_id_parts(0, delivery, message))
        )
        system["MessageDeduplicationId"] = dedup_id or message_codec.body_sha256(message.body)
        system["SequenceNumber"] = aws_identifiers.sequence_number(leased.reply.queue_number, delivery.number)
    return system


# DeleteMessage and ChangeMessageVisibility


async def _parse_handle(request: SqsRequest, name: str, text: str) -> ReceiptHandle:
    """Parse a receipt handle. Raises SqsError; a missing queue is reported in preference to an invalid handle."""
    try:
        return aws_identifiers.parse_handle(text)
    except SqsError:
        await request.read_queue(name)
        raise


async def delete_message(request: SqsRequest, params: shapes.DeleteMessageRequest) -> None:
    name = request.resolve_queue(params.QueueUrl, "consume")
    ctx = request.ctx
    key = identifiers.queue_key(name)
    handle = await _parse_handle(request, name, params.ReceiptHandle)

    def make(queue_number: int, leases: list[commands.LeaseSlots]) -> commands.Ack:
        checked = commands.CheckedSlots(leases[0].lease_id, leases[0].slots, [handle.number])
        return commands.Ack(key, queue_number, [checked])

    outcome = await settle(ctx, [handle.receipt], make)
    if outcome.statuses[0] == replies.GONE and (error := await _delete_expired(request, name, handle)) is not None:
        raise error


async def delete_message_batch(
    request: SqsRequest, params: shapes.DeleteMessageBatchRequest
) -> shapes.DeleteMessageBatchResult:
    name = request.resolve_queue(params.QueueUrl, "consume")
    check_entries(params.Entries, shapes.DeleteMessageBatchRequestEntry)
    parsed, failed = prepare_entries(params.Entries, lambda entry: aws_identifiers.parse_handle(entry.ReceiptHandle))
    errors = await _delete(request, name, [handle for _, handle in parsed]) if parsed else []
    successful = []
    for (entry_id, _), error in zip(parsed, errors, strict=True):
        if error is None:
            successful.append(shapes.DeleteMessageBatchResultEntry(Id=entry_id))
        else:
            failed.append((entry_id, error))
    return shapes.DeleteMessageBatchResult(Successful=successful or None, Failed=error_entries(failed))


async def _delete(request: SqsRequest, name: str, handles: list[ReceiptHandle]) -> list[SqsError | None]:
    """Ack the messages, and return an error or None for each."""
    key = identifiers.queue_key(name)
    gone = await _settle(request, handles, lambda number, slots: commands.Ack(key, number, slots))
    return [await _delete_expired(request, name, handle) if handle.receipt in gone else None for handle in handles]


async def _delete_expired(request: SqsRequest, name: str, handle: ReceiptHandle) -> SqsError | None:
    """As on AWS, a standard queue also deletes a message whose lease has expired, unless it was leased again."""
    if name.endswith(FIFO_SUFFIX):
        return invalid("ReceiptHandle", handle, "The receipt handle has expired.")
    key = identifiers.queue_key(name)
    command = commands.DeleteMessage(key, handle.queue_number, handle.priority, handle.number)
    try:
        await propose(request.ctx, command, replies.MessageDeleted, key)
    except Problem as problem:
        # ignored: the message is already deleted, or another consumer has leased it
        if problem.kind not in ("unknown-message", "conflict"):
            raise
    return None


async def _settle(request: SqsRequest, handles: list[ReceiptHandle], make: SettleFactory) -> set[str]:
    """Settle the leases with the command that `make` builds. Return the receipts whose lease has expired.

    The command acts only if the leases hold the messages that the handles name.
    """
    numbers = {handle.receipt: handle.number for handle in handles}

    def checked(queue_number: int, lease: commands.LeaseSlots) -> commands.LeaseSlots:
        received = [numbers[receipt] for receipt in identifiers.original_receipts(queue_number, lease)]
        return commands.CheckedSlots(lease.lease_id, lease.slots, received)

    def make_checked(queue_number: int, slots: list[commands.LeaseSlots]) -> Any:
        return replace(make(queue_number, slots), leases=[checked(queue_number, lease) for lease in slots])

    receipts = list(numbers)
    outcome = await settle(request.ctx, receipts, make_checked)
    results = outcome.statuses
    return {receipt for receipt, result in zip(receipts, results, strict=True) if result == replies.GONE}


async def change_message_visibility(request: SqsRequest, params: shapes.ChangeMessageVisibilityRequest) -> None:
    name = request.resolve_queue(params.QueueUrl, "consume")
    _check_visibility(params.VisibilityTimeout)
    handle = await _parse_handle(request, name, params.ReceiptHandle)
    [error] = await _change_visibility(request, name, [(handle, params.VisibilityTimeout)])
    if error is not None:
        raise error


async def change_message_visibility_batch(
    request: SqsRequest, params: shapes.ChangeMessageVisibilityBatchRequest
) -> shapes.ChangeMessageVisibilityBatchResult:
    name = request.resolve_queue(params.QueueUrl, "consume")
    check_entries(params.Entries, shapes.ChangeMessageVisibilityBatchRequestEntry)

    def prepare(entry: shapes.ChangeMessageVisibilityBatchRequestEntry) -> tuple[ReceiptHandle, int]:
        seconds = 0 if entry.VisibilityTimeout is None else entry.VisibilityTimeout
        _check_visibility(seconds)
        return aws_identifiers.parse_handle(entry.ReceiptHandle), seconds

    parsed, failed = prepare_entries(params.Entries, prepare)
    errors = await _change_visibility(request, name, [change for _, change in parsed]) if parsed else []
    successful = []
    for (entry_id, _), error in zip(parsed, errors, strict=True):
        if error is None:
            successful.append(shapes.ChangeMessageVisibilityBatchResultEntry(Id=entry_id))
        else:
            failed.append((entry_id, error))
    return shapes.ChangeMessageVisibilityBatchResult(Successful=successful or None, Failed=error_entries(failed))


def _check_visibility(seconds: int) -> None:
    if not 0 <= seconds <= _VISIBILITY_MAX:
        raise invalid(
            "VisibilityTimeout", seconds, f"VisibilityTimeout must be an integer between 0 and {_VISIBILITY_MAX}."
        )


async def _change_visibility(
    request: SqsRequest, name: str, changes: list[tuple[ReceiptHandle, int]]
) -> list[SqsError | None]:
    """Change the visibility timeouts by extending the leases. A standard queue also extends leases that have just
    expired.

    A timeout of 0 returns the message to the queue and counts as a failure, as when its lease expires.
    """
    key = identifiers.queue_key(name)
    delivered = {
        item.receipt: commands.DeliveredMessage(item.priority, item.number, item.deliveries) for item, _ in changes
    }
    gone: set[str] = set()
    for seconds in dict.fromkeys(seconds for _, seconds in changes):

        def make(
            number: int, slots: list[commands.LeaseSlots], seconds: int = seconds
        ) -> commands.Extend | commands.Nack:
            if not seconds:
                # A timeout of 0 is a nack. Give it an idempotency key, because a retry of the request would otherwise
                # fail if another consumer has leased the message by then.
                nack_key = request.idempotency_key(suffix=f" {number}")
                return commands.NackToTail(key, number, slots, 0, nack_key)
            if name.endswith(FIFO_SUFFIX):
                return commands.Extend(key, number, slots, seconds * 1000)
            messages = [[delivered[text] for text in identifiers.original_receipts(number, item)] for item in slots]
            return commands.ExtendLate(key, number, slots, seconds * 1000, None, messages, request.ctx.worker)

        gone |= await _settle(request, [handle for handle, timeout in changes if timeout == seconds], make)
    return [await _visibility_error(request, key, *item) if item[0].receipt in gone else None for item in changes]


async def _visibility_error(request: SqsRequest, key: str, handle: ReceiptHandle, seconds: int) -> SqsError | None:
    """Return the error for a visibility change whose lease is gone: the message was deleted, or is not in flight for
    this consumer.

    Return None if the timeout is 0 and the message is already visible again.
    """
    message = (await request.linearizable_view()).message(key, handle.priority, handle.number)
    if message is None:
        reason = "Message does not exist or is not available for visibility timeout change."
        return invalid("ReceiptHandle", handle, reason)
    if not seconds and message.state != "leased":
        return None
    return SqsError("MessageNotInflight", "The message referred to isn't in flight.")
