"""Implements SQS message move tasks as raftq redrives of dead letters.

The last ten redrives of a queue are its tasks.
"""

from base64 import b64decode, b64encode
from typing import Final

import msgspec

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.request.proposals import propose
from raftq.api.sqs import aws_identifiers, queue_operations, shapes
from raftq.api.sqs.errors import SqsError, invalid
from raftq.api.sqs.request import SqsRequest
from raftq.queues import commands, replies

_PER_SECOND_MAX: Final = 500
_LISTED_MAX: Final = 10
_STATES: Final = {"running": "RUNNING", "done": "COMPLETED", "cancelled": "CANCELLED", "failed": "FAILED"}


async def start_message_move_task(
    request: SqsRequest, params: shapes.StartMessageMoveTaskRequest
) -> shapes.StartMessageMoveTaskResult:
    key = await _resolve_source(request, params.SourceArn, "admin")
    rate = params.MaxNumberOfMessagesPerSecond
    if rate is not None and not 1 <= rate <= _PER_SECOND_MAX:
        raise invalid("MaxNumberOfMessagesPerSecond", rate, f"Must be between 1 and {_PER_SECOND_MAX}, if provided.")
    if not await queue_operations.dead_letter_sources(request, key, 1):
        detail = "Source queue must be configured as a Dead Letter Queue."
        raise SqsError("InvalidParameterValueException", detail)
    target = None
    if params.DestinationArn:
        name = aws_identifiers.parse_arn("DestinationArn", params.DestinationArn)
        request.require("produce", name)
        if (await request.linearizable_view()).queue(identifiers.queue_key(name)) is None:
            raise _no_resource("DestinationArn")
        target = identifiers.queue_key(name)
    try:
        reply, _ = await propose(
            request.ctx, commands.Redrive(key, target, per_second=rate), replies.RedriveProgress, key
        )
    except Problem as problem:
        if problem.fields.get("reason") == "redrive_runs":
            detail = (
                "There is already a task running. Only one active task is allowed for a source queue arn at a given "
            )
            raise SqsError("InvalidParameterValueException", f"{detail}time.") from problem
        raise
    return shapes.StartMessageMoveTaskResult(TaskHandle=_encode_handle(params.SourceArn, key, reply))


async def _resolve_source(request: SqsRequest, arn: str, scope: commands.Scope | None) -> str:
    """Return the key of a move task's source queue, after checking the token's scope. Raises SqsError."""
    name = aws_identifiers.parse_arn("SourceArn", arn)
    request.ctx.parameters = [name]
    request.require(scope, name)
    key = identifiers.queue_key(name)
    if (await request.linearizable_view()).queue(key) is None:
        raise _no_resource("SourceArn")
    return key


def _no_resource(parameter: str) -> SqsError:
    detail = f"The resource that you specified for the {parameter} parameter doesn't exist."
    return SqsError("ResourceNotFoundException", detail)


class _TaskHandle(msgspec.Struct):
    """Contents of a task handle, as on AWS."""

    taskId: str  # noqa: N815
    sourceArn: str  # noqa: N815


def _encode_handle(source_arn: str, key: str, redrive: replies.RedriveProgress) -> str:
    return b64encode(msgspec.json.encode(_TaskHandle(_task_id(key, redrive), source_arn))).decode()


def _task_id(key: str, redrive: replies.RedriveProgress) -> str:
    return aws_identifiers.seeded_uuid(f"{key} {redrive.begun_ms}")


async def cancel_message_move_task(
    request: SqsRequest, params: shapes.CancelMessageMoveTaskRequest
) -> shapes.CancelMessageMoveTaskResult:
    try:
        handle = msgspec.json.decode(b64decode(params.TaskHandle), type=_TaskHandle)
    except ValueError, msgspec.MsgspecError:
        raise SqsError("InvalidParameterValueException", "Value for parameter TaskHandle is invalid.") from None
    key = await _resolve_source(request, handle.sourceArn, "admin")
    redrive = (await request.linearizable_view()).redrive(key)
    # Also accept the redrive's start time as the task id, because the task handles that raftq 0.3 issued contain that.
    if redrive is None or handle.taskId not in (_task_id(key, redrive), str(redrive.begun_ms)):
        raise SqsError("ResourceNotFoundException", "Task does not exist.")
    if redrive.state != "running":
        raise SqsError("UnsupportedOperation", "Only active tasks can be cancelled.")
    reply, _ = await propose(request.ctx, commands.CancelRedrive(key), replies.RedriveProgress, key)
    return shapes.CancelMessageMoveTaskResult(ApproximateNumberOfMessagesMoved=reply.moved)


async def list_message_move_tasks(
    request: SqsRequest, params: shapes.ListMessageMoveTasksRequest
) -> shapes.ListMessageMoveTasksResult:
    key = await _resolve_source(request, params.SourceArn, None)
    limit = 1 if params.MaxResults is None else params.MaxResults
    if not 1 <= limit <= _LISTED_MAX:
        raise invalid("MaxResults", limit, f"Must be between 1 and {_LISTED_MAX}, if provided.")
    redrives = (await request.linearizable_view()).redrives(key)[:limit]
    return shapes.ListMessageMoveTasksResult(
        Results=[_describe_task(request, params.SourceArn, key, *task) for task in redrives] or None
    )


def _describe_task(
    request: SqsRequest, source_arn: str, key: str, redrive: replies.RedriveProgress, ready: int
) -> shapes.ListMessageMoveTasksResultEntry:
    """Describe a redrive as a move task. `ready` is the number of messages to move when the redrive began."""
    state = redrive.state
    reason = "AWS.SimpleQueueService.NonExistentQueue" if redrive.state == "failed" else None
    is_selective = redrive.redrives_max is not None or redrive.filter != b"{}"
    if state == "done" and redrive.skipped and not is_selective:
        state = "failed"
        reason = "CouldNotDetermineMessageSource"
    return shapes.ListMessageMoveTasksResultEntry(
        TaskHandle=_encode_handle(source_arn, key, redrive) if state == "running" else None,
        Status=_STATES[state],
        SourceArn=source_arn,
        DestinationArn=None
        if redrive.target is None
        else aws_identifiers.queue_arn(request.region, identifiers.queue_name(redrive.target)),
        MaxNumberOfMessagesPerSecond=redrive.per_second,
        ApproximateNumberOfMessagesMoved=redrive.moved,
        ApproximateNumberOfMessagesToMove=ready,
        FailureReason=reason,
        StartedTimestamp=redrive.begun_ms,
    )
