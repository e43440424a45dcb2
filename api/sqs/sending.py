"""The SQS operations of producers: SendMessage and SendMessageBatch."""

from collections.abc import Sequence
from typing import Final

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import MessageRequest
from raftq.api.request import job_requests
from raftq.api.request.proposals import propose
from raftq.api.request.reads import up_to_date_view
from raftq.api.routes.messages.enqueue_blobs import compressed_parts
from raftq.api.sqs import aws_identifiers, celery_tasks, message_codec, shapes
from raftq.api.sqs.batch_entries import check_entries, error_entries, prepare_entries
from raftq.api.sqs.errors import SqsError, invalid, missing
from raftq.api.sqs.message_codec import TRACE_ATTRIBUTE
from raftq.api.sqs.queue_attributes import FIFO_SUFFIX, MAX_BYTES
from raftq.api.sqs.request import SqsRequest
from raftq.api.state.loop_throttle import run_in_steps
from raftq.queues import commands, replies
from raftq.queues.features.metadata import Metadata

_DELAY_MAX: Final = 900

SendInput = shapes.SendMessageRequest | shapes.SendMessageBatchRequestEntry


class _PreparedMessage:
    """A validated and encoded message with its checksums, ready to be enqueued."""

    __slots__ = ("md5", "md5_of_attributes", "options", "packed", "params")

    def __init__(self, request: SqsRequest, params: SendInput, size: int, name: str, metadata: Metadata) -> None:
        """Validate and encode the message. Raises SqsError."""
        self.params = params
        is_fifo = name.endswith(FIFO_SUFFIX)
        attributes = message_codec.validate_attributes(params.MessageAttributes)
        system = params.MessageSystemAttributes or {}
        _check_send(params, size, is_fifo, metadata)
        # A message without its own trace attribute inherits the request's trace header.
        trace = request.ctx.request.headers.get("X-Amzn-Trace-Id", "")
        if TRACE_ATTRIBUTE in system:
            trace = system[TRACE_ATTRIBUTE].StringValue or ""
        dedup_id = params.MessageDeduplicationId or ""
        extras = message_codec.SqsExtras(dedup_id=dedup_id, trace=trace) if dedup_id or trace else None
        self.packed = message_codec.encode(params.MessageBody, attributes, params.MessageGroupId or "", extras)
        if is_fifo:  # FIFO queues allow no per-message delay
            self.options = MessageRequest(dedup_id=_dedup_id(params, metadata))
        else:
            self.options = MessageRequest(delay_seconds=params.DelaySeconds)
        self.md5 = message_codec.body_md5(params.MessageBody)
        self.md5_of_attributes = message_codec.attributes_md5(attributes) if attributes else None

    async def md5_of_system(self) -> str | None:
        system = self.params.MessageSystemAttributes
        return await run_in_steps(message_codec.attributes_md5_in_steps(system)) if system else None


def _check_send(params: SendInput, size: int, is_fifo: bool, metadata: Metadata) -> None:
    if not params.MessageBody:
        raise missing("MessageBody")
    limit = int(metadata.get("MaximumMessageSize", MAX_BYTES))
    if size > limit:
        detail = f"One or more parameters are invalid. Reason: Message must be shorter than {limit} bytes."
        raise SqsError("InvalidParameterValueException", detail)
    if params.DelaySeconds is not None and not 0 <= params.DelaySeconds <= _DELAY_MAX:
        raise invalid("DelaySeconds", params.DelaySeconds, f"DelaySeconds must be >= 0 and <= {_DELAY_MAX}.")
    if params.MessageGroupId is not None:
        aws_identifiers.check_id("MessageGroupId", params.MessageGroupId)
    if params.MessageDeduplicationId is not None:
        aws_identifiers.check_id("MessageDeduplicationId", params.MessageDeduplicationId)
    wrong_queue_type = "The request include parameter that is not valid for this queue type."
    if not is_fifo:
        if params.MessageDeduplicationId is not None:
            raise invalid("MessageDeduplicationId", params.MessageDeduplicationId, wrong_queue_type)
        return
    if params.DelaySeconds:
        raise invalid("DelaySeconds", params.DelaySeconds, wrong_queue_type)
    _check_fifo(params, metadata)


def _check_fifo(params: SendInput, metadata: Metadata) -> None:
    """Raises SqsError unless the message has a group id, and a dedup id if the FIFO queue needs one."""
    if params.MessageGroupId is None:
        raise missing("MessageGroupId")
    if params.MessageDeduplicationId is None and metadata.get("ContentBasedDeduplication") != "true":
        detail = "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided"
        raise SqsError("InvalidParameterValueException", f"{detail} explicitly")


def _dedup_id(params: SendInput, metadata: Metadata) -> str:
    dedup_id = params.MessageDeduplicationId or message_codec.body_sha256(params.MessageBody)
    if metadata.get("DeduplicationScope") == "messageGroup":
        return message_codec.group_dedup_id(params.MessageGroupId, dedup_id)
    return dedup_id


async def _enqueue(request: SqsRequest, key: str, prepared: Sequence[_PreparedMessage]) -> list[tuple[str, str | None]]:
    """Enqueue the messages. Return each message's id and, in a FIFO queue, its sequence number."""
    parts = compressed_parts(request.ctx, [entry.options for entry in prepared], [entry.packed for entry in prepared])
    command = commands.Enqueue(key, parts, request.idempotency_key(), auto_create=False)
    try:
        reply, committed = await propose(request.ctx, command, replies.Enqueued, key)
    except Problem as problem:
        if "dead_letter_queue" not in problem.fields or not _is_from_job(request, prepared):
            raise
        reply, committed = await propose(request.ctx, commands.as_accepted(command), replies.Enqueued, key)
    if reply.count != len(prepared):  # the reply to another call with this id, from before `versions.SDK_REQUESTS`
        command = commands.Enqueue(key, parts, auto_create=False)
        reply, committed = await propose(request.ctx, command, replies.Enqueued, key)
    view = None
    sent = []
    for entry, (queue_number, priority, number, duplicate) in zip(prepared, reply.messages(), strict=True):
        enqueued_at_ms = None
        # A duplicate or a retry must get the SQS message id of the original message. That id contains the original's
        # enqueue time, so look that time up.
        if duplicate or reply.repeated:
            view = view or await request.linearizable_view()
            enqueued_at_ms = view.enqueued_before_ms(command, (queue_number, priority, number), entry.options.dedup_id)
        sequence = aws_identifiers.sequence_number(queue_number, number) if key.endswith(FIFO_SUFFIX) else None
        sent.append((aws_identifiers.message_id(enqueued_at_ms or committed.wall_ms, queue_number, number), sequence))
    return sent


def _is_from_job(request: SqsRequest, prepared: Sequence[_PreparedMessage]) -> bool:
    bodies = (entry.params.MessageBody for entry in prepared)
    return job_requests.may_run_jobs(request.ctx) and all(map(celery_tasks.is_sent_by_task, bodies))


async def _read_metadata(request: SqsRequest, key: str, size: int) -> Metadata:
    """Return the queue's metadata for sending a message of `size` bytes.

    A follower first catches up with the leader if the metadata controls deduplication (FIFO queues), or if its local
    copy would refuse the message.
    """
    if not key.endswith(FIFO_SUFFIX):
        metadata = request.ctx.node.replica.stale().metadata(key)
        if size <= int(metadata.get("MaximumMessageSize", MAX_BYTES)):
            return metadata
    return (await up_to_date_view(request.ctx)).metadata(key)


async def send_message(request: SqsRequest, params: shapes.SendMessageRequest) -> shapes.SendMessageResult:
    name = request.resolve_queue(params.QueueUrl, "produce")
    key = identifiers.queue_key(name)
    size = message_codec.message_size(params.MessageBody, params.MessageAttributes)
    prepared = _PreparedMessage(request, params, size, name, await _read_metadata(request, key, size))
    [(message_id, sequence)] = await _enqueue(request, key, [prepared])
    return shapes.SendMessageResult(
        MessageId=message_id,
        MD5OfMessageBody=prepared.md5,
        MD5OfMessageAttributes=prepared.md5_of_attributes,
        MD5OfMessageSystemAttributes=await prepared.md5_of_system(),
        SequenceNumber=sequence,
    )


async def send_message_batch(
    request: SqsRequest, params: shapes.SendMessageBatchRequest
) -> shapes.SendMessageBatchResult:
    name = request.resolve_queue(params.QueueUrl, "produce")
    key = identifiers.queue_key(name)
    check_entries(params.Entries, shapes.SendMessageBatchRequestEntry)
    sizes = {
        entry.Id: message_codec.message_size(entry.MessageBody, entry.MessageAttributes) for entry in params.Entries
    }
    size = sum(sizes.values())
    if size > MAX_BYTES:
        detail = f"Batch requests cannot be longer than {MAX_BYTES} bytes. You have sent {size} bytes."
        raise SqsError("BatchRequestTooLong", detail)
    metadata = await _read_metadata(request, key, max(sizes.values()))
    if name.endswith(FIFO_SUFFIX):
        for entry in params.Entries:
            if entry.MessageGroupId is None:  # AWS uses a different error code here than in SendMessage
                raise SqsError("InvalidParameterValueException", missing("MessageGroupId").message)
            _check_fifo(entry, metadata)
    prepared, failed = prepare_entries(
        params.Entries, lambda entry: _PreparedMessage(request, entry, sizes[entry.Id], name, metadata)
    )
    sent = await _enqueue(request, key, [entry for _, entry in prepared]) if prepared else []
    successful = [
        shapes.SendMessageBatchResultEntry(
            Id=entry_id,
            MessageId=message_id,
            MD5OfMessageBody=entry.md5,
            MD5OfMessageAttributes=entry.md5_of_attributes,
            MD5OfMessageSystemAttributes=await entry.md5_of_system(),
            SequenceNumber=sequence,
        )
        for (entry_id, entry), (message_id, sequence) in zip(prepared, sent, strict=True)
    ]
    return shapes.SendMessageBatchResult(Successful=successful or None, Failed=error_entries(failed))
