"""The route handler that replaces a waiting message or a dead letter by an edited copy.

The content of a message never changes under its id. So what this handler has checked against the original still holds
when the command is applied, unless the original is gone or leased by then, which the state machine refuses.
"""

import re
from typing import Final

import msgspec
from msgspec import UNSET

from raftq.api.http import identifiers, problems, request_schemas
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import EditMessageRequest, MessageRequest
from raftq.api.http.response_schemas import EditResponse
from raftq.api.http.responses import Response
from raftq.api.request import auth
from raftq.api.request.audit import activity_for_ids
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, request_key
from raftq.api.request.reads import linearizable_view, require_queue
from raftq.api.routes.messages import job_status, message_content, value_conversion
from raftq.queues import commands, message_format, replies
from raftq.queues.message_format import UnpackedMessage
from raftq.queues.views.view import View
from raftq.requests import CODEC_MARK, NEEDS_CODEC

#: Body kind -> how a body begins that a client's codec has encoded. A JSON body is the encoded result of an earlier
#: job, or the list of a batch's results.
_ENCODED: Final = {
    message_format.BINARY: re.compile(CODEC_MARK.encode()),
    message_format.JSON: re.compile(rb'(\[(null,)*)?"' + CODEC_MARK.encode()),
}


async def edit(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/messages/{id}/edit: Replace a waiting message by an edited copy, atomically. The copy of
    a dead letter goes to the queue that it came from, and any other copy to the end of its own queue. It keeps its
    checkpoints, next steps and batch. Also needs `produce` on that queue."""
    payload = await ctx.decode(request_schemas.EDIT_MESSAGE)
    request = request_key(payload.request_id, payload.request_seconds)
    view = await linearizable_view(ctx)
    key, position = job_status.locate(ctx, view)
    # Without content, the command gets the reply of an earlier attempt that has removed the original.
    command = commands.EditMessage(key, *position, key, b"", position[1], payload.drop_checkpoints, request)
    if (found := await job_status.find(ctx, key, position)) is not None:
        original = message_format.unpack_message(found.data)
        command.target = _target(ctx.node.replica.stale(), key, original, payload)
        auth.require(ctx, "produce", identifiers.queue_name(command.target))
        command.content = await _content(ctx, original, payload)
        if ctx.node.limits.compress_bodies:
            command.content = message_format.compress(command.content)
        command.new_priority = position[1] if payload.priority is None else payload.priority
        if not payload.reorder:
            _check_order(ctx.node.replica.stale(), key, original)
    elif request is None:
        raise problems.message_not_in_queue()
    reply, _ = await propose(ctx, command, replies.MessageEdited, key)
    ctx.activity = activity_for_ids([ctx.parameters[1]] if command.content else [])
    new_id = identifiers.message_id(reply.queue_number, reply.priority, reply.number)
    return ctx.respond(EditResponse(identifiers.queue_name(reply.queue), new_id))


def _target(view: View, key: str, original: UnpackedMessage, payload: EditMessageRequest) -> str:
    """Return the key of the queue for the copy. With a new group key, a partition gives way to its whole queue."""
    target = key if original.extension.dead is None else original.extension.dead.queue
    return target if payload.group in (UNSET, original.group or None) else view.names(target)[-1]


def _check_order(view: View, key: str, original: UnpackedMessage) -> None:
    """Raises Problem 409 if the message has a position in an ordered group. A dead letter has lost it already."""
    if "strict_order" in view.options(key):  # the state machine refuses that even with `reorder`
        return

    if original.group and not original.extension.dead and require_queue(view, key).settings.max_leased_per_group == 1:
        detail = (
            "The message is in an ordered group, and its copy would run after the later messages of that group. "
            "To accept that, set reorder (--reorder). Nothing was changed."
        )
        raise Problem("conflict", detail, reason="ordered_group")


async def _content(ctx: RequestContext, original: UnpackedMessage, payload: EditMessageRequest) -> bytes:
    """Return the packed body, attributes and group key of the copy. Raises Problem 413 or 422."""
    body = original.body
    kind = original.kind
    attributes = original.attributes
    group = original.group
    if len(payload.body) or payload.encoding is not None:
        message = MessageRequest(body=payload.body, encoding=payload.encoding)
        await value_conversion.convert_in_steps([message], ctx.content_type)
        body, kind = value_conversion.convert_body(message, ctx.content_type, "")
        message_content.check_size(body, "body", ctx.node.limits)
        if _ENCODED[original.kind].match(original.body) and not _ENCODED[kind].match(body):
            advice = "call edit_message of a Python client that has the codec"
            raise problems.invalid("body", f"the old body is encrypted, and this one is not: {advice}")
    if payload.attributes is not UNSET:
        attributes = message_content.pack_attributes(bytes(payload.attributes), ctx.content_type, "")
        if _needs_codec(original.attributes) and not _needs_codec(attributes):
            raise problems.invalid("attributes", f"keep {NEEDS_CODEC}, or the job's result may be stored in plain text")
    if payload.group is not UNSET:
        group = "" if payload.group is None else identifiers.checked_id("group", payload.group)
    return message_format.pack_message(body, kind=kind, group=group.encode(), attributes=attributes)


def _needs_codec(attributes: bytes) -> bool:
    return bool(msgspec.json.decode(attributes or b"{}").get(NEEDS_CODEC))
