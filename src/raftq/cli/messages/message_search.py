"""The command `raftq messages find`: searches the messages of all queues for a text."""

import re
from collections.abc import AsyncIterator
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

import click
import msgspec

from raftq.cli.archive import output as archive_output
from raftq.cli.common import message_output
from raftq.cli.common.connection import call_cluster, queue_options
from raftq.cli.common.output import echo
from raftq.cli.common.paged_lists import Columns, print_pages
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_utc
from raftq.client.errors import Forbidden, NotFound, Unavailable
from raftq.client.models import Message
from raftq.common.terminals import escape_unprintable

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

_PAGE_MESSAGES = 100
#: Hits are collected for this long before they are printed, so that the hits of different queues share column widths.
_COLLECT_SECONDS = 3.0
#: How many queues a node lists in the overview of its archive, and how often each node's overview is requested.
_OVERVIEW_QUEUES_MAX = 10_000
_ATTEMPTS_PER_NODE = 8


class SearchHit(NamedTuple):
    queue: str
    message: dict[str, Any]


@click.command()
@click.argument("text", required=False)
@click.option("--group", metavar="KEY", help="Only messages with exactly this group key.")
@queue_options
def find(text: str | None, group: str | None) -> None:
    """Search all queues for messages that contain a text.

    TEXT can occur in the body, an attribute, the group key, a failure reason, or the name or value of the message's
    signal. It can also be a message id. Large queues take a while to search: press Ctrl-C to stop. If the token has the
    scopes admin and read, the command searches the archive too, after the queues.
    """

    if group == "" or (text is None and group is None):
        raise click.UsageError("give a TEXT, or a group key with --group")
    wanted = [f"the {name} {value}" for name, value in (("text", text), ("group key", group)) if value is not None]

    async def search(client: AsyncClient) -> AsyncIterator[list[SearchHit]]:
        pending: list[SearchHit] = []
        printed_at = monotonic()
        async for hits in _search(client, text, group):
            pending += [hit for hit in hits if group is None or hit.message.get("group") == group]
            if len(pending) >= _PAGE_MESSAGES or monotonic() - printed_at >= _COLLECT_SECONDS:
                yield pending
                pending = []
                printed_at = monotonic()
        yield pending

    async def run(client: AsyncClient) -> None:
        if not await print_pages(search(client), "messages", lambda _: _COLUMNS, _as_json):
            echo(f"no message has {' and '.join(wanted)}", err=True)
        if group is not None:
            await _warn_of_pauses(client, group)

    call_cluster(run)


async def _search(client: AsyncClient, text: str | None, group: str | None) -> AsyncIterator[list[SearchHit]]:
    """Yield pages of hits: first the hits of one partial scan of each queue, then the remaining hits of
    large queues. The hits may include messages of other groups.
    """
    cursor: str | None = None
    unfinished: list[tuple[str, str]] = []
    while True:
        page = await client.read(_search_path("/v1/messages", text, cursor, group=group), dict[str, Any])
        yield [SearchHit(queue["queue"], message) for queue in page["queues"] for message in queue["messages"]]
        unfinished += [(queue["queue"], queue["cursor"]) for queue in page["queues"] if queue["cursor"] is not None]
        cursor = page["cursor"]
        if cursor is None:
            break
    for name, start in unfinished:
        before = ""
        after = start
        while after != before:
            page = await client.read(
                _search_path(f"/v1/queues/{name}/messages", text, after, state="any", group=group), dict[str, Any]
            )
            yield [SearchHit(name, message) for message in page["messages"]]
            before = after
            after = page["cursor"]
    is_id = text is not None and re.fullmatch(r"\d{1,10}-\d-\d{1,18}", text, re.ASCII)
    query = {"message_id": text} if is_id else {"text": text or group}
    for name in await _archived_queues(client):
        async for archived in archive_output.pages(client, name, None, **query):
            yield [SearchHit(name, archive_output.to_json(message)) for message in archived.messages]


async def _archived_queues(client: AsyncClient) -> list[str]:
    """Return the queues that any node has in its archive. Warn if the search cannot be complete.

    Each node lists only its own archive, which may have gaps. The search of one queue asks the other nodes by itself.
    """
    first = await client.archive_overview()
    await _warn_of_narrow_token(client)
    nodes = {node.id for node in (await client.cluster()).nodes}
    overviews = {first.node: first}
    # Such reads go to the nodes in turn. A load balancer may choose the same node again.
    for _ in range(_ATTEMPTS_PER_NODE * len(nodes)):
        if overviews.keys() >= nodes:
            break
        with suppress(Unavailable, NotFound):
            overview = await client._get("/v1/archive", type(first), "stale")
            overviews[overview.node] = overview
    if missing := ", ".join(sorted(nodes - overviews.keys())):
        echo(f"warning: the search may be incomplete, since the archive of {missing} could not be listed", err=True)
    if any(len(each.queues) >= _OVERVIEW_QUEUES_MAX for each in overviews.values()):
        listed = f"its {_OVERVIEW_QUEUES_MAX:,} largest queues"
        echo(f"warning: the search may be incomplete, since the archive lists only {listed}", err=True)
    return sorted({queue.name for each in overviews.values() for queue in each.queues})


async def _warn_of_narrow_token(client: AsyncClient) -> None:
    """Nodes silently omit the queues and archives that the token may not read."""
    if (token := (await client.read("/v1/token", dict[str, Any]))["token"]) is None:
        return
    scopes = {grant["scope"] for grant in token["grants"] if grant["names"] == "*"}
    if "admin" not in scopes or not scopes & {"read", "consume"}:
        reach = "queues on which the token has the scope read, and their archives only if it also has admin"
        echo(f"warning: the search may be incomplete, since it covers only {reach}", err=True)


async def _warn_of_pauses(client: AsyncClient, group: str) -> None:
    """A pause or a stop stores the key of its group, even if the group has no messages."""
    with suppress(Forbidden):
        queues = [each for each in await client.queues() if each.get("max_leased_per_group") or each.get("fair")]
        for queue in queues:
            partitions = [f"{queue['name']}.{number}" for number in range(queue.get("partitions") or 0)]
            for name in partitions or [queue["name"]]:
                with suppress(Forbidden, NotFound):
                    if (pause := await _pause_of(client, name, group)) is not None:
                        _warn_of_pause(name, group, is_stop="failed_message" in pause)


def _warn_of_pause(queue: str, group: str, *, is_stop: bool) -> None:
    if is_stop:
        command = suggest("queues resume", queue, group=group, skip_failed=True)
        advice = f"To erase it, delete the group's messages, and then run: {command}"
        echo(f"warning: the group has stopped in {queue}, which stores its key. {advice}", err=True)
    else:
        command = suggest("queues resume", queue, group=group)
        echo(f"warning: the group is paused in {queue}, which stores its key: {command}", err=True)


async def _pause_of(client: AsyncClient, queue: str, group: str) -> dict[str, Any] | None:
    cursor = None
    while True:
        page = await client._get(f"/v1/queues/{queue}/groups", dict[str, Any], limit=500, cursor=cursor)
        pauses: dict[str, dict[str, Any]] = {
            each["group"]: each["pause"] for each in page["groups"] if each.get("pause")
        }
        # Paused groups come before those that can be leased.
        is_past = any(each["ready"] and not each.get("pause") and not each.get("blocked") for each in page["groups"])
        if group in pauses or is_past or (cursor := page.get("cursor")) is None:
            return pauses.get(group)


def _search_path(path: str, text: str | None, cursor: str | None, **extra: str | None) -> str:
    parameters = {"text": text, "limit": _PAGE_MESSAGES, "cursor": cursor, **extra}
    return f"{path}?{urlencode({name: value for name, value in parameters.items() if value is not None})}"


def _row(hit: SearchHit) -> tuple[str, ...]:
    message = hit.message
    body = message["body"] if isinstance(message["body"], str) else msgspec.json.encode(message["body"]).decode()
    status = msgspec.convert({name: message[name] for name in ("id", "state", "deliveries", "dead_letter")}, Message)
    return (
        hit.queue,
        status.id,
        message_output.state_text(status) + _wait_suffix(message),
        status.dead_letter.queue if status.dead_letter else "-",
        format_utc(message["enqueued_at_ms"]),
        escape_unprintable(body),
    )


def _wait_suffix(message: dict[str, Any]) -> str:
    if not message.get("wait_for") or message["waiting"] or not message.get("has_body", True):
        return ""
    return ", timed out" if message["signal"] is None else ", signalled"


def _as_json(hit: SearchHit) -> dict[str, Any]:
    return {"queue": hit.queue} | hit.message


_COLUMNS = Columns(("queue", "id", "state", "from", "enqueued", "body"), _row)
