"""The first line of `raftq messages show`: the job as a call, or why the call of a finished job is unknown."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from raftq.cli.common.output import Styled, echo
from raftq.client.errors import Forbidden, NotFound, Refused
from raftq.common.terminals import escape_unprintable

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


def print_call(attributes: Mapping[str, Any], body: Any, *, has_body: bool = True) -> None:
    """Print nothing for a message that names no task."""
    from raftq.api.inspection.chains.calls import call_of  # other commands start faster without these modules
    from raftq.queues import message_format
    from raftq.queues.views.handler_names import handler_of

    is_json = has_body and not isinstance(body, bytes)
    try:
        text = msgspec.json.encode(body) if is_json else b"null"
    except TypeError, ValueError, RecursionError:  # a codec can return any object
        text = b"null"
        is_json = False

    data = message_format.pack_message(text, attributes=msgspec.json.encode(attributes) if attributes else b"")
    if handler_of(message_format.unpack_message(data)):
        echo(Styled(escape_unprintable(call_of(data, has_body=is_json)), bold=True))


async def why_unknown(client: AsyncClient, queue: str, message_id: str) -> str:
    """Return a sentence that says why the archive has not returned a finished job."""
    try:
        page = await client.archived(queue, limit=1, message_id=message_id)
    except Forbidden:
        reason = "the archive needs a token with the scopes admin and read"
    except NotFound, Refused:
        reason = "the archive of its queue cannot be read"
    else:
        is_on = page.enabled and page.mode != "off"
        reason = "the archive does not have the job" if is_on else "the archive is off"
    return f"Its task and arguments are not shown, because {reason}."
