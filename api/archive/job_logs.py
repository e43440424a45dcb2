"""The route with which workers send the logs of their attempts to the archive."""

from typing import Annotated, Final

import msgspec

from raftq.api.archive.routes import archived_name
from raftq.api.http import identifiers, problems
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import MessageId, Schema
from raftq.api.http.response_schemas import ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.reads import up_to_date_view
from raftq.queues import commands, replies
from raftq.queues.records import SentLog
from raftq.requests import Period

#: A worker keeps 16 KiB. The rest is room for its codec.
LOG_BYTES_MAX: Final = 64 << 10
REQUEST_BYTES_MAX: Final = 1 << 20
LOGS_OFF: Final = "The archive keeps no logs and tracebacks: it needs archive_seconds and archive_log_bytes."


class NewLog(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The log of one attempt."""

    #: The id under which the message was leased.
    id: MessageId
    #: The message's `deliveries` in that lease.
    delivery: Annotated[int, msgspec.Meta(ge=1, le=1 << 32)]
    #: Up to 64 KiB of text.
    log: str
    #: How long ago the attempt began. The archive files the log under that time, and searches only there.
    age_seconds: Period


class LogsRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    #: Up to 1 MiB of text in all.
    logs: Annotated[list[NewLog], msgspec.Meta(min_length=1, max_length=1000)]


class LogsResponse(ResponseStruct):
    """The logs are on their way to the archive of each node."""


LOGS_REQUEST: Final = Schema(LogsRequest)


async def store(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/logs: Archive what some attempts have logged. No message changes. The response is 409 if
    the archive keeps no logs, or no bodies of this queue.
    """
    payload = await ctx.decode(LOGS_REQUEST)
    sizes = [len(item.log.encode()) for item in payload.logs]
    if max(sizes) > LOG_BYTES_MAX or sum(sizes) > REQUEST_BYTES_MAX:
        raise problems.invalid("logs", f"give at most {LOG_BYTES_MAX:,} bytes each, and {REQUEST_BYTES_MAX:,} in all")
    logs = list(map(_sent_log, payload.logs))

    # These checks keep the text out of the Raft log. Each node's archive decides again for itself.
    view = await up_to_date_view(ctx)
    if ctx.shared.archive is None or not ctx.shared.archive.keeps_logs:
        raise Problem("conflict", LOGS_OFF, reason="archive")
    if view.archive_mode(archived_name(view, ctx.queue)[0]).mode != "on":
        raise Problem("conflict", "The archive keeps no bodies of this queue, and so no logs.", reason="archive")

    await propose(ctx, commands.KeepLogs(ctx.queue, logs), replies.ArchiveChanged, ctx.queue)
    return ctx.respond(LogsResponse())


def _sent_log(item: NewLog) -> SentLog:
    position = identifiers.parse_message_id(item.id)
    if position is None or max(position) >= 1 << 63:
        raise problems.invalid("logs", "give the id of a message for each log")
    return SentLog(position, item.delivery, round(1000 * item.age_seconds), item.log)
