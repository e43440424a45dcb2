"""The command `raftq tail`: polls a queue several times a second, and prints the newly enqueued messages in any state.

Messages that were both enqueued and settled between two polls cannot be shown. Only their number is printed.
"""

import asyncio
from typing import TYPE_CHECKING

import click

from raftq.cli.common import message_output
from raftq.cli.common.connection import call_cluster, print_if_json, print_json, queue_options, wants_json
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.option_types import Duration
from raftq.cli.common.output import Styled, echo
from raftq.cli.common.table_output import format_utc
from raftq.client.models import Message

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: Page size. After a full page, the next page is read without a pause.
_PAGE_MESSAGES = 100


@click.command()
@queue_argument()
@click.option("--all", "from_first", is_flag=True, help="Begin with the messages that are already in the queue.")
@click.option("--every", type=Duration(0.01), default=0.25, help="Time between two polls.  [0.25]")
@queue_options
def tail(queue: str, from_first: bool, every: float) -> None:
    """Show new messages of a queue without leasing them.

    The command polls the queue, so it misses messages that are enqueued and acked between two polls. It prints their
    number on stderr. With --json, it prints one line per message, and reports missed messages in a line such as
    {"missed": 3}. Press Ctrl-C to stop.
    """

    async def follow(client: AsyncClient) -> None:
        cursor = None if from_first else (await client.peek(queue, state="any", cursor="end")).cursor
        while True:
            page = await client.peek(queue, state="any", limit=_PAGE_MESSAGES, cursor=cursor)
            missed = 0 if cursor is None else _enqueued_between(cursor, page.cursor) - len(page.messages)
            _print_messages(page.messages, missed)
            cursor = page.cursor
            if len(page.messages) < _PAGE_MESSAGES:
                await asyncio.sleep(every)

    call_cluster(follow)


def _enqueued_between(before: str, after: str | None) -> int:
    """Return how many messages were enqueued between two cursors.

    A cursor is `<queue number>-<sequence number>`. A purge gives the queue a new number, and its sequence numbers
    restart at 1.
    """
    queue, number = str(after).split("-")
    queue_before, number_before = before.split("-")
    return int(number) - (int(number_before) if queue == queue_before else 1)


def _print_messages(messages: list[Message], missed: int) -> None:
    for message in messages:
        if not print_if_json(message_output.as_json(message)):
            when = Styled(f"{format_utc(message.enqueued_at_ms)}  {message.id}", dim=True)
            echo(when, "  ", message_output.printable_line(message.body))
    if missed and wants_json():
        print_json({"missed": missed})
    elif missed:
        echo(Styled(f"missed {missed:,} messages: they were settled before they could be read", dim=True), err=True)
