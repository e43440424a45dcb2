"""Finds and prints archived messages, for `raftq archive` and `raftq messages`."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftq.cli.common import message_output
from raftq.cli.common.connection import print_if_json
from raftq.cli.common.message_output import as_json, print_body, print_logs, print_traceback, printable_line
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import format_seconds, format_utc, format_value, print_table
from raftq.client.errors import Forbidden, NotFound, Refused

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.models import MessageStory
    from raftq.client.operations.archive import ArchiveCompleteness, ArchivedMessage, ArchivePage

OFF = "the archive is off: to keep finished messages, start the nodes with RAFTQ_ARCHIVE_SECONDS=1d"
_PAGE_MESSAGES = 500


async def pages(client: AsyncClient, queue: str, count: int | None = None, **query: Any) -> AsyncIterator[ArchivePage]:
    """Yield the pages of a query, with at most `count` messages in all."""
    cursor = None
    found = 0
    while count is None or found < count:
        limit = _PAGE_MESSAGES if count is None else min(count - found, _PAGE_MESSAGES)
        page = await client.archived(queue, limit=limit, cursor=cursor, **query)
        yield page
        found += len(page.messages)
        if (cursor := page.cursor) is None:
            return


async def find_by_id(client: AsyncClient, queue: str, message_id: str) -> ArchivedMessage | None:
    """Return an archived message. Return None also if the token may not read the archive, or the nodes have none."""
    try:
        async for page in pages(client, queue, 1, message_id=message_id):
            if page.messages:
                return page.messages[0]
    except Forbidden, NotFound, Refused:  # a node refuses an id that is malformed
        pass
    return None


@dataclass
class Found:
    queue: str
    message: ArchivedMessage


async def find_last(client: AsyncClient, queue: str, message_id: str, history: MessageStory | None) -> Found | None:
    """Return the archived message of the job's last run, which has another id after a redrive."""
    if history is not None and history.now_id != message_id:
        last = await find_by_id(client, history.queue, history.now_id)
        if last is not None and last.dead_letter is None:
            return Found(history.queue, last)
    message = await find_by_id(client, queue, message_id)
    return None if message is None else Found(queue, message)


async def archived_queues(client: AsyncClient) -> list[str]:
    """Return the queues whose archive the token may read."""
    try:
        return sorted(queue.name for queue in (await client.archive_overview()).queues)
    except Forbidden:
        return []


def to_json(message: ArchivedMessage) -> dict[str, Any]:
    fields = as_json(message)
    del fields["due_ms"], fields["nack_reason"]
    return fields | {"state": message.outcome}


def format_count(count: int, noun: str = "message") -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_ms(ms: int | None) -> str:
    if ms is None:
        return "-"
    return f"{ms} ms" if ms < 1000 else format_seconds(ms / 1000)


def body_text(message: ArchivedMessage) -> str:
    return printable_line(message.body) if message.has_body else "(not kept)"


def signal_text(message: ArchivedMessage) -> str | None:
    """Return the name of the message's signal, and how its wait has ended. Return None if it had no wait."""
    if message.wait_for is None:
        return None
    if message.waiting:
        return f"{message.wait_for}: was still waiting"
    return f"{message.wait_for}: {message_output.signal_text(message) if message.has_body else '(not kept)'}"


def completeness_lines(response: ArchiveCompleteness) -> list[str]:
    """Return sentences that say how far back the archive is complete, and where its gaps are."""
    if not response.enabled:
        return [OFF]
    since = format_utc(response.complete_since_ms) if response.complete_since_ms else "the cluster was created"
    gaps = [gap for gap in response.gaps if gap.from_ms]
    return [
        *(f"gap: messages from {format_utc(gap.from_ms)} to {format_utc(gap.to_ms)} may be missing" for gap in gaps),
        f"the archive is complete since {since}",
    ]


def print_message(queue: str, message: ArchivedMessage, history: MessageStory | None) -> None:
    """Print one archived message with all of its fields."""
    if print_if_json(to_json(message) | {"story": history}):
        return
    echo(f"It has left {queue}, and is in the archive.")
    if history is not None:
        echo(printable_line(history.text))
    elif message.outcome == "dead":
        echo("Its dead letter may have been redriven since, under a new id.")
    echo()
    rows = [(name, format_value(getattr(message, name))) for name in ("id", "outcome", "reason", "group", "priority")]
    rows += [("deliveries", format_value(message.deliveries)), ("failures", format_value(message.failures))]
    rows += [("enqueued", format_utc(message.enqueued_at_ms)), ("leased by", message.worker or "-")]
    rows += [("leased", format_utc(message.leased_at_ms)), ("finished", format_utc(message.finished_at_ms))]
    rows += [("wait time", format_ms(message.wait_ms)), ("run time", format_ms(message.run_ms))]
    rows += [("signal", signal_text(message) or "-")]
    rows += [(f"attribute {name}", format_value(value)) for name, value in message.attributes.items()]
    for attempt in message.attempts if history is None else ():  # a history has them too, and those before a redrive
        text = f"{format_utc(attempt.ended_at_ms)}  {attempt.worker or ''}  {attempt.reason or ''}"
        rows.append((f"attempt {attempt.outcome}", text.rstrip()))
    print_table([(name, value) for name, value in rows if value != "-"])
    print_traceback(message)
    message_output.print_events(history)
    print_logs(history, message)
    print_body("\nbody:\n", message.body if message.has_body else "(the queue keeps no bodies)")
