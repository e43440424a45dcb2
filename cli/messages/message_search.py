"""The command `raftq messages find`: searches the messages of all queues for a text."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

import click
import msgspec

from raftq.cli.archive import output as archive_output
from raftq.cli.common.connection import call_cluster, queue_options
from raftq.cli.common.output import echo
from raftq.cli.common.paged_lists import Columns, print_pages
from raftq.cli.common.table_output import format_utc
from raftq.terminals import escape_unprintable

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

_PAGE_MESSAGES = 100


class SearchHit(NamedTuple):
    queue: str
    message: dict[str, Any]


@click.command()
@click.argument("text", required=False)
@click.option("--group", metavar="KEY", help="Only messages with exactly this group key.")
@queue_options
def find(text: str | None, group: str | None) -> None:
    """Search all queues for messages that contain a text.

    TEXT can occur in the body, an attribute, the group key or a failure reason. It can also be a message id. Large
    queues take a while to search: press Ctrl-C to stop. If the token has the scopes admin and read, the command
    searches the archive too, after the queues.
    """

    if group == "" or (text is None and group is None):
        raise click.UsageError("give a TEXT, or a group key with --group")
    wanted = [f"the {name} {value}" for name, value in (("text", text), ("group key", group)) if value is not None]

    async def search(client: AsyncClient) -> AsyncIterator[list[SearchHit]]:
        async for hits in _search(client, text, group):
            yield [hit for hit in hits if group is None or hit.message.get("group") == group]

    async def run(client: AsyncClient) -> None:
        if not await print_pages(search(client), "messages", lambda _: _COLUMNS, _as_json):
            echo(f"no message has {' and '.join(wanted)}", err=True)

    call_cluster(run)


async def _search(client: AsyncClient, text: str | None, group: str | None) -> AsyncIterator[list[SearchHit]]:
    """Yield pages of hits: first the hits of one partial scan of each queue, then the remaining hits of
    large queues. The hits may include messages of other groups.
    """
    cursor: str | None = None
    unfinished: list[tuple[str, str]] = []
    while True:
        page = await client.read(_search_path("/v1/messages", text, cursor, group=group), dict[str, Any])
        for queue in page["queues"]:
            yield [SearchHit(queue["queue"], message) for message in queue["messages"]]
            if queue["cursor"] is not None:
                unfinished.append((queue["queue"], queue["cursor"]))
        cursor = page["cursor"]
        if cursor is None:
            break
    for name, start in unfinished:
        before, after = "", start
        while after != before:
            page = await client.read(
                _search_path(f"/v1/queues/{name}/messages", text, after, state="any", group=group), dict[str, Any]
            )
            yield [SearchHit(name, message) for message in page["messages"]]
            before, after = after, page["cursor"]
    is_id = text is not None and re.fullmatch(r"\d{1,10}-\d-\d{1,18}", text, re.ASCII)
    query = {"message_id": text} if is_id else {"text": text or group}
    for name in await archive_output.archived_queues(client):
        async for archived in archive_output.pages(client, name, None, **query):
            yield [SearchHit(name, archive_output.to_json(message)) for message in archived.messages]


def _search_path(path: str, text: str | None, cursor: str | None, **extra: str | None) -> str:
    parameters = {"text": text, "limit": _PAGE_MESSAGES, "cursor": cursor, **extra}
    return f"{path}?{urlencode({name: value for name, value in parameters.items() if value is not None})}"


def _row(hit: SearchHit) -> tuple[str, ...]:
    message = hit.message
    body = message["body"] if isinstance(message["body"], str) else msgspec.json.encode(message["body"]).decode()
    return (
        hit.queue,
        message["id"],
        message["state"],
        format_utc(message["enqueued_at_ms"]),
        escape_unprintable(body),
    )


def _as_json(hit: SearchHit) -> dict[str, Any]:
    return {"queue": hit.queue} | hit.message


_COLUMNS = Columns(("queue", "id", "state", "enqueued", "body"), _row)
