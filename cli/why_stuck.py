"""`raftq why`: says why work is stuck, and what helps."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.connection import call_cluster, print_if_json, print_result, queue_options
from raftq.cli.name_arguments import queue_argument
from raftq.cli.table_output import terminal_width
from raftq.client.errors import NotFound
from raftq.client.models import Cause, Causes
from raftq.client.validation import queue_name
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: Maximum number of causes in an answer for people.
CAUSES_MAX = 20
#: More queues with the same cause are shown as one.
SIMILAR_MAX = 5
#: A node that hangs is a usual reason to ask. Others may need 2 s, until they know that it hangs.
_ATTEMPT_SECONDS = 3.0
_INDENT = " " * 7
_COLORS = {"stuck": "red", "look": "yellow"}


@click.command()
@queue_argument(required=False)
@click.option("--mute", metavar="TYPE", multiple=True, help="List this type of cause no more for the QUEUE.")
@click.option("--unmute", metavar="TYPE", multiple=True, help="List this type of cause again.")
@queue_options
def why(queue: str | None, mute: Sequence[str], unmute: Sequence[str]) -> None:
    """Say why work is stuck, and what helps.

    Without a QUEUE, it looks at all queues, schedules, batches and nodes. It ends with exit code 36 if something is
    stuck. What only deserves a look may be as you want it: mute it by its type, such as `--mute paused`.
    """
    if mute or unmute:
        _mute(queue, mute, unmute)
        return

    async def find(client: AsyncClient) -> tuple[Causes, dict[str, Any]]:
        """Return the causes, and the counts of a queue without any."""
        path = "/v1/causes" if queue is None else f"/v1/queues/{queue_name(queue)}/causes"
        try:
            response = await client.read(path, Causes)
        except NotFound as error:
            if error.type.endswith("/not-found"):  # not the queue, but the route
                raise Fatal(Exit.REFUSED, "this node is older than `raftq why`: upgrade it, or ask another") from error
            raise
        if queue is None or response.causes:
            return response, {}
        # `client.stats` would ask the next node in turn, which may hang, instead of the one that has just answered.
        return response, await client.read(f"/v1/queues/{queue}/stats?consistency=stale", dict[str, Any])

    response, counts = call_cluster(find, attempt_seconds=_ATTEMPT_SECONDS)
    if not print_if_json({"causes": response.causes} | ({} if queue is None else {"muted": response.muted})):
        print_causes(response.causes)
        if not response.causes and queue is None:
            click.echo("nothing is stuck")
        elif not response.causes:
            numbers = ", ".join(f"{counts[state]:,} {state}" for state in ("ready", "leased", "delayed"))
            click.echo(f"{queue}: nothing is stuck. Its messages: {numbers}")
        if response.muted:
            click.echo(f"muted: {', '.join(response.muted)}. To list one again: raftq why {queue} --unmute TYPE")
    if any(cause.level == "stuck" for cause in response.causes):
        click.get_current_context().exit(Exit.STUCK)


def _mute(queue: str | None, mute: Sequence[str], unmute: Sequence[str]) -> None:
    if queue is None:
        raise click.UsageError("name the queue: raftq why QUEUE --mute TYPE")

    async def change(client: AsyncClient) -> list[str]:
        before = await client.muted_causes(queue)
        return await client.mute_causes(queue, [*({*before, *mute} - {*unmute})])

    muted = call_cluster(change)
    print_result({"muted": muted}, f"muted for {queue}: {', '.join(muted) or 'nothing'}")


def print_causes(causes: Sequence[Cause]) -> None:
    """Print each cause in a block: its level, place and type, the sentence, and what helps.

    Many queues with the same cause are one block."""
    blocks: dict[Any, list[Cause]] = {}
    counts = Counter((cause.type, cause.level) for cause in causes if cause.queue)
    for index, cause in enumerate(causes):
        kind = cause.type, cause.level
        blocks.setdefault(kind if cause.queue and counts[kind] > SIMILAR_MAX else index, []).append(cause)
    for similar in list(blocks.values())[:CAUSES_MAX]:
        cause = similar[0]
        subject = cause.headline or cause.queue or cause.schedule or cause.batch or cause.node or "the cluster"
        text = cause.text
        if len(similar) > 1:
            subject = f"{len(similar):,} queues"
            text = f"{', '.join(f'`{other.queue}`' for other in similar[:3])} and {len(similar) - 3:,} more. The first: {text}"
        level = click.style(cause.level.ljust(5), fg=_COLORS.get(cause.level), bold=True)
        click.echo(f"{level}  {click.style(subject, bold=True)}  ({cause.type})")
        click.echo(_indented(text))
        click.echo(_indented(cause.help))
    if (more := len(blocks) - CAUSES_MAX) > 0:
        click.echo(f"and {more:,} more: name a QUEUE, or add --json")


def _indented(text: str) -> str:
    """Return the text in lines that fit the terminal."""
    width = terminal_width() or len(_INDENT + text)
    return textwrap.fill(text, width, initial_indent=_INDENT, subsequent_indent=_INDENT, break_on_hyphens=False)
