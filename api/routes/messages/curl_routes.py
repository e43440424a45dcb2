"""The simplified `/q/...` routes for curl, in which the HTTP body is the raw body of one message.

A follower forwards these requests to the leader, since curl does not follow redirects by default.
"""

from aiohttp import hdrs

from raftq.api.http import identifiers
from raftq.api.http.content_types import UPLOAD, media_type
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import MessageRequest, milliseconds
from raftq.api.http.responses import JSON, Response
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.reads import bool_parameter, seconds_parameter
from raftq.api.request.routing import FETCH_SITE
from raftq.api.routes.messages import message_content, plain_take, value_conversion
from raftq.api.routes.messages.enqueue_blobs import compressed_parts
from raftq.api.routes.messages.leases import acquire
from raftq.api.routes.messages.pending_lease import PendingLease
from raftq.api.routes.messages.settlements import settle_one
from raftq.api.state.loop_throttle import run_in_steps
from raftq.queues import commands, message_format, replies
from raftq.requests import LEASE_SECONDS_MAX

TEXT = "text/plain; charset=utf-8"
BINARY = "application/octet-stream"
_QUERY = ("lease", "wait", "wait_for_queue")


async def put(ctx: RequestContext) -> Response:
    """POST /q/{queue}: Enqueue the body as one message. With the type application/json it is stored as JSON,
    otherwise as bytes."""
    queue = ctx.queue
    media = media_type(ctx.request.headers.get(hdrs.CONTENT_TYPE))
    if media == UPLOAD:
        detail = (
            "The body is a form, and the message would hold its wrapper, too: send the data alone. With curl, write "
        )
        raise Problem("unsupported-media-type", f"{detail}--data-binary @FILE or -d TEXT instead of -F.")
    body = await ctx.read(ctx.node.limits.body_bytes)
    kind = message_format.BINARY
    if media == JSON:
        body = await run_in_steps(value_conversion.json_text(body))
        kind = message_format.JSON
        message_content.check_size(body, "body", ctx.node.limits)  # converting to UTF-8 may have enlarged the body
    parts = compressed_parts(ctx, [MessageRequest()], [message_format.pack_message(body, kind=kind)])
    reply, _ = await propose(ctx, commands.Enqueue(queue, parts), replies.Enqueued, queue)
    [(queue_number, priority, number, _)] = reply.messages()
    return Response(identifiers.message_id(queue_number, priority, number).encode() + b"\n", 201, TEXT)


async def take_one(ctx: RequestContext) -> Response:
    """GET /q/{queue}?wait=&lease=: Take one message.

    With `lease`, the message is leased and a header has its receipt. Without `lease`, it is acked just before the
    response, unless the client has left: if the response is lost, the message is lost too.
    """
    if ctx.request.method == "GET":
        _refuse_cross_site_get(ctx)
    await ctx.check_no_body(_QUERY)
    queue = ctx.queue
    wait = seconds_parameter(ctx, "wait", minimum=0, maximum=ctx.node.limits.wait_seconds)
    lease = seconds_parameter(ctx, "lease", minimum=0.001, maximum=LEASE_SECONDS_MAX)
    command = commands.LeaseBy(queue, 1, milliseconds(lease or plain_take.LEASE_SECONDS), worker=ctx.worker)
    request = PendingLease(ctx, command, wait or 0.0, wait_for_queue=bool_parameter(ctx, "wait_for_queue"))
    committed = await (plain_take.take(request) if lease is None else acquire(request))
    if committed is None or not committed.details:
        return Response(status=204, content_type="")
    reply = committed.reply
    [delivery] = committed.details
    headers = [
        ("Raftq-Id", identifiers.message_id(reply.queue_number, delivery.priority, delivery.number)),
        ("Raftq-Deliveries", str(delivery.deliveries)),
    ]
    if lease is not None:
        receipt = f"{identifiers.receipt_prefix(reply)}.0"
        headers += [("Raftq-Receipt", receipt), ("Raftq-Fence", str(reply.lease_id))]
    message = message_format.unpack_message(delivery.data)
    return Response(message.body, 200, JSON if message.kind == message_format.JSON else BINARY, headers)


def _refuse_cross_site_get(ctx: RequestContext) -> None:
    """Raises Problem 403 for a GET that a browser sent for another site's page, or as a prefetch.

    Such a GET would consume a message. A browser sends no `Origin` header for images, links and scripts, so other
    headers are checked here, which only browsers send.
    """
    headers = ctx.request.headers
    if headers.get(FETCH_SITE) in auth.OTHER_SITES or "prefetch" in headers.get("Sec-Purpose", ""):
        detail = "A web page of another site may not take a message with GET: send POST /q/{queue}/take."
        raise Problem("forbidden", detail)


async def ack(ctx: RequestContext) -> Response:
    """POST /q/{queue}/ack/{receipt}: Ack a message that was taken with `lease`."""
    await settle_one(ctx, ctx.parameters[1])
    return Response(b"done\n", content_type=TEXT)
