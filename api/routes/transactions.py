"""The route handler for transactions: enqueues and settlements in several queues that are applied atomically."""

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, NoReturn

from raftq.api.http import identifiers, problems, request_schemas
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import EnqueueOperation
from raftq.api.http.response_schemas import OperationResult, SettleResult, TransactionResponse
from raftq.api.http.responses import Response
from raftq.api.request import auth, job_requests
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import confirm_version, downgrade_command, propose, request_key
from raftq.api.request.reads import catch_up_for_targets, up_to_date_view
from raftq.api.routes.messages import (
    batch_access,
    body_compression,
    enqueue,
    message_content,
    message_options,
    pause_access,
    settlements,
    value_conversion,
)
from raftq.api.routes.messages.enqueue_blobs import sender_name, split_into_parts
from raftq.queues import commands, replies
from raftq.queues.commands import Operation, QueueKey
from raftq.requests import SettleOperation

#: The state machine's reason for refusing an operation -> the problem type in the response.
_PROBLEM_TYPES = {
    "unknown_queue": "unknown-queue",
    "gone": "gone",
    "full": "queue-full",
    "too_large": "too-large",
    "invalid": "invalid",
}


class _PlannedOperation(NamedTuple):
    """One operation of the transaction request, translated into commands."""

    #: Usually one command. If the operation's receipts belong to several queues, there is one command for each, and the
    #: state machine then refuses the transaction.
    commands: Sequence[Operation]
    #: The receipts as the client sent them. Empty for an enqueue.
    receipts: Sequence[str]
    #: Number of messages in an enqueue. 0 for other operations.
    messages: int


async def transact(ctx: RequestContext) -> Response:
    """POST /v1/transactions: Do several operations on queues of one namespace: all or none.

    A refusal names the operations that could not be done.
    """
    payload = await ctx.decode(request_schemas.TRANSACT)
    if not payload.operations:
        raise problems.invalid("operations", "give at least one")
    _check_limits(ctx, payload.operations)
    if len(ctx.body) > value_conversion.STEP_BYTES:
        await value_conversion.convert_in_steps([_kind_of(item)[1] for item in payload.operations], ctx.content_type)
    messages = [message for item in payload.operations if item.enqueue is not None for message in item.enqueue.messages]
    if ctx.token is not None and _lacks_partition(ctx, payload.operations):
        await up_to_date_view(ctx)
    await catch_up_for_targets(ctx, message_options.target_queues(messages))
    plans = [_plan(ctx, f"operations[{position}]", item) for position, item in enumerate(payload.operations)]
    if ctx.token is not None:
        await batch_access.authorize(ctx, messages)
    request = _request_key(ctx, payload)
    planned = [item for plan in plans for item in plan.commands]
    parts = [part for item in planned if isinstance(item, commands.Enqueue) for part in item.parts]
    await body_compression.compress_in_steps(ctx, parts)
    await confirm_version(ctx, max([item.since for item in planned], default=1))
    operations = [downgrade_command(ctx, item) for item in planned]
    command = commands.Transact(identifiers.namespace(), operations, request)
    reply, committed = await propose(ctx, command, replies.Transacted, "")
    if _is_held_back(reply) and job_requests.is_from_job(ctx):
        reply, committed = await propose(ctx, _as_accepted(command), replies.Transacted, "")
    if reply.failures:
        _refuse(plans, reply)
    return ctx.respond(TransactionResponse(_operation_results(plans, reply), committed.index))


def _is_held_back(reply: replies.Transacted) -> bool:
    """Return whether full dead letters have kept one of the operations from being applied."""
    return any("dead_letter_queue" in problems.refusal_fields(item.reason, item.detail) for item in reply.failures)


def _as_accepted(command: commands.Transact) -> commands.Transact:
    enqueues = [item for item in command.operations if isinstance(item, commands.Enqueue)]
    assert len(enqueues) == len(command.operations), "a transaction that settles a message is never held back"
    return commands.Transact(command.namespace, [commands.as_accepted(item) for item in enqueues], command.request)


def _request_key(ctx: RequestContext, payload: request_schemas.TransactionRequest) -> commands.RequestKey | None:
    """Return the idempotency key of the transaction, or None if it has no request id. Raises Problem 422.

    If tokens are required, the key also includes a hash of the queues and of the operation types on each. So a client
    that reuses another client's request id never gets the cached reply to operations that it has no permission for.
    """
    request = request_key(payload.request_id, payload.request_seconds)
    if request is None or not ctx.node.tokens_required:
        return request
    uses = sorted({f"{kind} {item.queue}" for kind, item in map(_kind_of, payload.operations)})
    used = hashlib.sha256("\n".join(uses).encode()).hexdigest()[:32]
    return commands.RequestKey(f"{request.id}\0{used}", request.keep_ms)


def _kind_of(
    operation: request_schemas.OperationRequest, field: str = ""
) -> tuple[str, EnqueueOperation | SettleOperation]:
    """Return the operation's type, such as `ack`, and its struct. Raises Problem 422 unless exactly one type is set."""
    present = [(kind, item) for kind in request_schemas.OPERATIONS if (item := getattr(operation, kind)) is not None]
    if len(present) != 1:
        raise problems.invalid(field, f"give one of {', '.join(request_schemas.OPERATIONS)}, not {len(present)}")
    return present[0]


def _lacks_partition(ctx: RequestContext, operations: list[request_schemas.OperationRequest]) -> bool:
    """Return whether an operation may name a partition that this follower does not know yet.

    The follower must then catch up before it checks the token, whose permissions cover only known partitions.
    """
    referenced = {(kind, payload.queue) for kind, payload in map(_kind_of, operations)}
    return any(auth.lacks_partition(ctx, _scope_of(kind), [queue]) for kind, queue in referenced)


def _scope_of(kind: str) -> commands.Scope:
    return "produce" if kind == "enqueue" else "consume"


def _check_limits(ctx: RequestContext, operations: list[request_schemas.OperationRequest]) -> None:
    limits = ctx.node.limits
    kinds = [_kind_of(operation, f"operations[{position}]")[1] for position, operation in enumerate(operations)]
    for name, maximum in (("messages", limits.batch_messages), ("receipts", limits.lease_messages)):
        count = sum(len(getattr(item, name, ())) for item in kinds)
        if count > maximum:
            detail = f"A transaction takes at most {maximum:,} {name} over all operations, this has {count:,}."
            raise problems.too_large("operations", detail)
    message_options.check_follow_up_count([message.then for item in kinds for message in getattr(item, "messages", ())])


def _plan(ctx: RequestContext, field: str, operation: request_schemas.OperationRequest) -> _PlannedOperation:
    """Validate and authorize one operation, and build its commands. Raises Problem 403, 413 or 422.

    `field` is the operation's path in the request, for error messages.
    """
    kind, payload = _kind_of(operation, field)
    with _prefix_field(f"{field}.{kind}"):
        queue = identifiers.queue_key(payload.queue)
        auth.require(ctx, _scope_of(kind), payload.queue)
        if isinstance(payload, EnqueueOperation):
            return _PlannedOperation([_enqueue(ctx, queue, payload)], [], len(payload.messages))
        if not payload.receipts:
            raise problems.invalid("receipts", "give at least one")
        queues = identifiers.parse_receipts(list(dict.fromkeys(payload.receipts)))
        factory = settlements.FACTORY_BUILDERS[kind](
            queue, pause_access.restrict(ctx, queue, payload), ctx.content_type
        )
        return _PlannedOperation([factory(number, leases) for number, leases in queues.items()], payload.receipts, 0)


def _enqueue(ctx: RequestContext, queue: QueueKey, payload: EnqueueOperation) -> commands.Enqueue:
    if not payload.messages:
        raise problems.invalid("messages", "give at least one")
    packed = [
        message_content.pack(message, ctx.content_type, f"messages[{position}].", ctx.node.limits)
        for position, message in enumerate(payload.messages)
    ]
    parts = split_into_parts(payload.messages, packed, sender_name(ctx))
    return message_options.enqueue_command(ctx, queue, payload.messages, parts, None, payload.auto_create)


@contextmanager
def _prefix_field(where: str) -> Iterator[None]:
    """Prefix the field path of any Problem raised in the `with` block with `where`."""
    try:
        yield
    except Problem as problem:
        inner = problem.fields.get("field")
        if inner is not None:
            problem.fields["field"] = f"{where}.{inner}"
            problem.detail = problem.detail.replace(f"{inner}: ", f"{where}.{inner}: ", 1)
        raise


def _operation_results(plans: list[_PlannedOperation], reply: replies.Transacted) -> list[OperationResult]:
    """Return the result of each operation.

    Raises Problem 409 if this is the cached reply to an earlier request with the same id but other operations.
    """
    enqueued = iter(reply.enqueued)
    operations: list[OperationResult] = []
    for plan in plans:
        if not plan.messages:
            operations.append(OperationResult(results=[SettleResult(receipt, "done") for receipt in plan.receipts]))
            continue
        enqueue_reply = next(enqueued, None)
        stored = [] if enqueue_reply is None else enqueue_reply.messages()
        if len(stored) != plan.messages:
            detail = "This request_id was used before, with other operations: choose another."
            raise Problem("conflict", detail, applied="no")
        operations.append(OperationResult(messages=enqueue.enqueue_results(stored)))
    return operations


def _refuse(plans: list[_PlannedOperation], reply: replies.Transacted) -> NoReturn:
    """Raise Problem 409, listing each operation that the state machine refused."""
    proposed = [(position, command) for position, plan in enumerate(plans) for command in plan.commands]
    refused: dict[int, dict[str, Any]] = {}
    for obstacle in reply.failures:
        position, command = proposed[obstacle.operation]
        kind = _PROBLEM_TYPES.get(obstacle.reason, "conflict")
        operation = refused.setdefault(position, {"operation": position, "type": kind})
        if obstacle.reason == "gone" and not isinstance(command, commands.Enqueue):
            operation["detail"] = "These receipts hold no message any more, or an earlier operation names them too."
            operation.setdefault("receipts", []).extend(_gone_receipts(command, obstacle.results))
        elif obstacle.reason == "unknown_queue":
            operation["detail"] = problems.unknown("queue", command.queue).detail
        else:
            operation.update(detail=obstacle.detail, **problems.refusal_fields(obstacle.reason, obstacle.detail))
    which = ", ".join(map(str, refused))
    position, command = proposed[reply.failures[0].operation]
    is_gone = any(operation["type"] == "gone" for operation in refused.values())
    usual_advice = "Leave them out, or lease again." if is_gone else "Change them, or leave them out."
    advice = problems.full_dead_letters_advice(refused[position]) or usual_advice
    detail = (
        f"Nothing was done: operations {which} (counted from 0) cannot be done. {advice} "
        f"Operation {position}, on the queue {identifiers.queue_name(command.queue)}: {refused[position]['detail']}"
    )
    raise Problem("transaction-refused", detail, operations=list(refused.values()))


def _gone_receipts(
    command: commands.Ack | commands.Nack | commands.Release | commands.Reject, results: list[bytes]
) -> list[str]:
    """Return the receipts of the command that no longer refer to a leased message."""
    return [
        receipt
        for referenced, statuses in zip(command.leases, results, strict=True)
        for receipt, status in zip(
            identifiers.original_receipts(command.queue_number, referenced), statuses, strict=True
        )
        if status == replies.GONE
    ]
