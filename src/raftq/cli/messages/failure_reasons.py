"""The command `raftq reasons`, which counts failed messages by failure reason, and helpers that delete or redrive all
messages that match a search.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import click

from raftq.cli.common import message_output
from raftq.cli.common.connection import after_partial_change, call_cluster, print_if_json, queue_options
from raftq.cli.common.name_arguments import queue_argument, queue_option
from raftq.cli.common.output import echo
from raftq.cli.common.progress import progress_bar
from raftq.cli.common.table_output import format_utc, print_table
from raftq.common.terminals import escape_unprintable

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.models import Message

#: Maximum number of messages in one page of a search, and in one delete or redrive request.
_PAGE_MESSAGES = 500
#: Maximum number of different failure reasons that are shown before a deletion.
_TEXTS_MAX = 20
#: Matches a word with a digit, unless it may be an HTTP error code.
_VARIABLE_WORD = re.compile(r"\b(?![45]\d\d\b)(?=[^\W\d]*\d)\w+")
_UNCHANGED_DESCRIPTIONS = {
    "leased": "leased",
    "gone": "gone from this queue",
    "stays": "without a queue to return to (name one with --to), or in a group with strict_order",
    "waiting": "waiting for a signal (raftq move keeps a wait)",
}


@click.command()
@queue_argument()
@queue_option("--origin", help="Count only dead letters that came from this queue.")
@queue_options
def reasons(queue: str, origin: str | None) -> None:
    """Show why messages of a queue failed, with counts.

    The command scans 10,000 messages: the newest of a dead-letter queue, or the oldest of another queue. Reasons that
    differ only in ids, times and other numbers are grouped, but status codes and error codes tell them apart. Such a
    group is marked with `like`, and shows its first reason as an example. To retry, redrive or delete all messages with
    one reason:

    \b
    raftq messages ready QUEUE --reason TEXT
    raftq queues redrive QUEUE --reason TEXT
    raftq messages delete QUEUE --reason TEXT
    """
    response = call_cluster(lambda client: client.reasons(queue, origin=origin))
    if print_if_json(response):
        return
    rows = [
        (
            f"{item.count:,}",
            format_utc(item.first_at_ms),
            format_utc(item.last_at_ms),
            _format_origins(item.origins),
            ('like "{}"' if item.varies else "{}").format(escape_unprintable(item.reason)),
        )
        for item in response.reasons
    ]
    if response.unlisted:
        rows.append((f"{response.unlisted:,}", "", "", "", "(other reasons)"))
    if rows:
        print_table([("messages", "first", "last", "from", "reason"), *rows], head=True)
    else:
        echo(f"no message of {queue}{f' from {origin}' if origin else ''} has failed with a reason", err=True)
    if response.more:
        end = "newest" if response.newest else "first"
        echo(f"{queue} has more messages: these are the reasons of the {end} {response.messages:,}", err=True)


def _format_origins(origins: Mapping[str, int]) -> str:
    if len(origins) <= 1:
        return next(iter(origins), "-")
    return ", ".join(f"{name} ({count:,})" for name, count in Counter(origins).most_common())


def print_texts(texts: Counter[str]) -> None:
    """Print the different failure reasons that a search has matched.

    One text of each shape comes first, so that many texts that differ only in an id hide no other text.
    """
    if not any(texts):
        return
    seen = Counter[str]()
    ranked = []
    for text, count in texts.most_common():
        seen[shape := _VARIABLE_WORD.sub("#", text)] += 1
        ranked.append((seen[shape], text, count))
    listed = [(text, count) for _, text, count in sorted(ranked, key=itemgetter(0))[:_TEXTS_MAX]]
    for text, count in listed:
        echo(f"{count:>7,}  {escape_unprintable(text) or '(no failure reason)'}", err=True)
    if others := len(texts) - len(listed):
        echo(f"{texts.total() - sum(count for _, count in listed):>7,}  with {others:,} other texts", err=True)


class DeletionPreview:
    """The matches of a search. A message keeps its failure reason after a release or a redrive, so a reason can also
    match healthy jobs.
    """

    def __init__(self) -> None:
        self._texts = Counter[str]()
        self._live_jobs = Counter[str]()

    def add(self, message: Message) -> None:
        self._texts[message_output.last_error(message) or ""] += 1
        if message.nack_reason and not message.dead_letter:
            self._live_jobs[_describe_live_job(message)] += 1

    def show(self) -> None:
        print_texts(self._texts)
        if self._live_jobs:
            echo("The matches include jobs that have not failed for good:", err=True)
        for text, count in self._live_jobs.most_common():
            echo(f"{count:>7,}  {text}", err=True)


def _describe_live_job(message: Message) -> str:
    if message.state == "leased":
        return "running, and deleted only if the lease ends first"
    if not message.deliveries:
        return "not run since a redrive or a copy"
    if message.released or (message.state == "ready" and message.deliveries > message.failures):
        return "released by a worker"
    return "waiting for a retry"


class ChangeResult(NamedTuple):
    #: Number of messages that were deleted or redriven (`done`), and of those that were not (`unchanged`).
    done: int
    unchanged: int
    #: Why messages were left unchanged: the text from `describe_unchanged`.
    explanation: str


def describe_unchanged(statuses: Iterable[str]) -> str:
    """Summarize per-message statuses as text: how many messages were left unchanged for each reason."""
    counts = Counter(statuses)
    return ", ".join(f"{counts[status]:,} {text}" for status, text in _UNCHANGED_DESCRIPTIONS.items() if counts[status])


async def find_ids(
    client: AsyncClient,
    queue: str,
    limit: int | None = None,
    on_match: Callable[[Message], None] | None = None,
    **search: Any,
) -> list[list[str]]:
    """Return the ids of up to `limit` messages, in pages that each fit into one request. `search` has the conditions,
    as arguments of `peek`. `on_match` is called with each message.

    All ids are collected before any message is changed. Otherwise a redriven message that fails again would be found
    again.
    """
    from raftq.client.operations.message_pages import search_pages

    id_pages: list[list[str]] = []
    remaining = limit
    async for page in search_pages(client.peek, [queue], "any", search):
        messages = page[:remaining]
        if on_match is not None:
            for message in messages:
                on_match(message)
        if messages:
            id_pages.append([message.id for message in messages])

        if remaining is not None:
            remaining -= len(messages)
        if remaining == 0:
            break
    return id_pages


async def partition_names(client: AsyncClient, queue: str) -> list[str]:
    """Return the names of the queue's partitions, or its own name."""
    partitions = (await client.queue(queue).settings()).get("partitions")
    return [f"{queue}.{index}" for index in range(partitions)] if partitions else [queue]


async def retry_now(client: AsyncClient, queue: str, reason: str) -> int:
    """End the delays of the messages that wait for a retry after failing for this reason. Return their number.

    The cursor only advances, so a message that fails again meanwhile is not retried twice.
    """
    done = 0
    for name in await partition_names(client, queue):
        cursor = None
        while True:
            with after_partial_change() if done else nullcontext():
                page = await client.peek(name, state="delayed", reason=reason, limit=_PAGE_MESSAGES, cursor=cursor)
                # A copy can have a reason from its earlier queue, although its delay is no retry.
                if ids := [message.id for message in page.messages if message.deliveries and not message.released]:
                    done += sum(result.status == "done" for result in await client.make_ready(name, ids))
            if (cursor := page.cursor) is None:
                break
    return done


async def delete_or_redrive(
    client: AsyncClient,
    queue: str,
    id_pages: Mapping[str, Sequence[list[str]]],
    action: Literal["delete", "redrive"],
    to: str | None = None,
) -> ChangeResult:
    """Delete or redrive the messages that `find_ids` returned, with a progress bar.

    id_pages: the name of the queue, or of each of its partitions -> the ids in it.
    """
    requests = [(name, ids) for name, pages in id_pages.items() for ids in pages]
    count = sum(len(ids) for _, ids in requests)
    done = 0
    statuses = list[str]()
    with progress_bar(f"{'deleting from' if action == 'delete' else 'redriving'} {queue}", count) as show:
        for name, ids in requests:
            with after_partial_change() if done else nullcontext():
                if action == "delete":
                    results = await client.delete_messages(name, ids)
                else:
                    results = await client.redrive_messages(name, ids, to=to)
            done += sum(result.status == "done" for result in results)
            statuses += [result.status for result in results]
            show(len(statuses))
    return ChangeResult(done, count - done, describe_unchanged(statuses))
