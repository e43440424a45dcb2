"""The command `raftq why`: prints the cluster's diagnosis of why messages are not being processed (the causes), and the
remedies.
"""

import re
import textwrap
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

from raftq.cli.common.connection import call_cluster, print_if_json, print_result, queue_options, wants_json
from raftq.cli.common.name_arguments import MESSAGE_ID, queue_argument
from raftq.cli.common.output import Styled, echo
from raftq.cli.common.suggested_commands import complete_commands, suggest
from raftq.cli.common.table_output import format_utc, terminal_width
from raftq.cli.monitoring.unserved_queues import UnservedQueues, find_unserved_queues
from raftq.client.errors import NotFound, RaftqError
from raftq.client.models import Cause, Causes, Origins
from raftq.client.operations.queues import dead_letters_to
from raftq.client.validation import queue_name
from raftq.common.terminals import escape_unprintable
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: Maximum number of causes in the human-readable output.
CAUSES_MAX = 20
#: If more queues than this have the same cause, they are merged into one entry.
SIMILAR_MAX = 5
#: Timeout per node. Users often run this command because a node hangs, and the other nodes may need 2 s to detect that.
_ATTEMPT_SECONDS = 3.0
_INDENT = " " * 7
_COMMAND = re.compile(r"`raftq [^`]*`")
_COLORS = {"stuck": "red", "look": "yellow"}


@dataclass
class _QueueCounts:
    #: State -> number of messages.
    messages: dict[str, int] = field(default_factory=dict)
    duplicates: int = 0
    #: Name of a schedule -> number of ticks.
    skipped_ticks: dict[str, int] = field(default_factory=dict)
    #: A sentence about the queue's dead letters, if it has any.
    dead_letters: str = ""


@click.command()
@queue_argument(required=False)
@click.option("--mute", metavar="TYPE", multiple=True, help="Stop listing this type of cause for the QUEUE.")
@click.option("--unmute", metavar="TYPE", multiple=True, help="List this type of cause again.")
@queue_options
def why(queue: str | None, mute: Sequence[str], unmute: Sequence[str]) -> None:
    """Explain why work is stuck, and how to fix it.

    Without a QUEUE, the command checks all queues, schedules, batches and nodes. The exit code is 36 if something is
    stuck. A cause with the level `look` is only a warning. If you expect such a cause, mute its type, for example with
    `--mute paused`.
    """
    if mute or unmute:
        _mute(queue, mute, unmute)
        return

    async def find(client: AsyncClient) -> tuple[Causes, _QueueCounts, UnservedQueues]:
        """Fetch the causes. If a queue was named, also fetch its counts, and otherwise the queues without a worker."""
        path = "/v1/causes" if queue is None else f"/v1/queues/{queue_name(queue)}/causes"
        try:
            response = await client.read(path, Causes)
        except NotFound as error:
            if queue is not None and MESSAGE_ID.fullmatch(queue):
                advice = suggest("messages show", queue)
                raise Fatal(Exit.REFUSED, f"There is no queue {queue}. If that is a job, run {advice}") from error
            raise
        if queue is None and [(cause.type, cause.level) for cause in response.causes] == [("reseed", "stuck")]:
            # This may come from the node with the empty folder, which knows nothing about the others.
            await client.cluster(of_leader=True)
            others = (await client.read(path, Causes)).causes
            known = {(cause.type, cause.node) for cause in others}
            response.causes[:] = others + [own for own in response.causes if (own.type, own.node) not in known]

        counts = _QueueCounts()
        unserved = UnservedQueues(is_complete=True)
        if queue is not None:
            counts = await _read_counts(client, queue, is_optional=bool(response.causes))
        elif not wants_json() and all(cause.queue for cause in response.causes):  # a node may hang otherwise
            unserved = await find_unserved_queues(client, {cause.queue for cause in response.causes})
        return response, counts, unserved

    response, counts, unserved = call_cluster(find, attempt_seconds=_ATTEMPT_SECONDS)
    for cause in response.causes:
        cause.help = complete_commands(cause.help)
    fields: dict[str, Any] = {"causes": response.causes}
    if queue is not None:
        fields["muted"] = response.muted
    if response.recent_failures:
        fields["recent_failures"] = response.recent_failures
    if counts.duplicates:
        fields["duplicates"] = counts.duplicates
    if counts.skipped_ticks:
        fields["skipped_ticks"] = counts.skipped_ticks
    if not print_if_json(fields):
        headline = "nothing is stuck yet" if unserved.names else "nothing is stuck"
        if response.recent_failures:
            headline += ", but attempts have failed"
        print_causes(response.causes)
        if not response.causes and queue is None:
            echo(headline)
        elif not response.causes:
            numbers = ", ".join(f"{count:,} {state}" for state, count in counts.messages.items())
            echo(f"{queue}: {headline}. Its messages: {numbers}")
        if response.recent_failures:
            _print_failures(response.recent_failures)
            if not counts.dead_letters or any(counts.messages.values()):
                echo(
                    f"To see the errors of waiting retries: {suggest('reasons', response.recent_failures[0]['queue'])}"
                )
        if counts.dead_letters:
            echo(counts.dead_letters)
        _print_unserved(unserved)
        _print_dropped(counts)
        if response.muted:
            echo(f"muted: {', '.join(response.muted)}. To list one again: {suggest('why', queue, unmute='TYPE')}")
    if any(cause.level == "stuck" for cause in response.causes):
        click.get_current_context().exit(Exit.STUCK)


async def _read_counts(client: AsyncClient, queue: str, *, is_optional: bool) -> _QueueCounts:
    """`client.stats` and `client.schedules` would go to the next node in rotation, which may hang."""
    counts = _QueueCounts()
    try:
        stats = await client.read(f"/v1/queues/{queue}/stats?consistency=stale", dict[str, Any])
        counts.messages = {state: stats[state] for state in ("ready", "leased", "delayed")}
        counts.duplicates = stats["totals"]["duplicates"]
        counts.skipped_ticks = await _read_skipped_ticks(client, queue)
        counts.dead_letters = "" if wants_json() else await _describe_dead_letters(client, queue)
    except RaftqError:
        if not is_optional and not counts.messages:
            raise
    return counts


async def _describe_dead_letters(client: AsyncClient, queue: str) -> str:
    """Raises RaftqError, also if the dead-letter queue does not exist or the token may not read it."""
    details = await client.read(f"/v1/queues/{queue}?consistency=stale", dict[str, Any])
    if (dead := dead_letters_to(details)) is None:
        return ""

    found = await client.read(f"/v1/queues/{dead}/origins?consistency=stale", Origins)
    names = [queue, *[f"{queue}.{index}" for index in range(details["partitions"] or 0)]]
    if not (count := sum(found.origins.get(name, 0) for name in names)):
        return ""

    amount = f"about {count:,}" if found.estimated else f"{count:,}"
    return f"dead letters in {dead}: {amount}. To see their errors: {suggest('jobs dead', queue=queue)}"


async def _read_skipped_ticks(client: AsyncClient, queue: str) -> dict[str, int]:
    skipped: dict[str, int] = {}
    cursor = ""
    while True:
        page = await client.read(f"/v1/schedules?consistency=stale&limit=500{cursor}", dict[str, Any])
        for schedule in page["schedules"]:
            if schedule.get("queue") == queue and schedule["skipped"]:
                skipped[schedule["name"]] = schedule["skipped"]
        if page["cursor"] is None:
            return skipped
        cursor = f"&cursor={quote(page['cursor'])}"


def _print_unserved(unserved: UnservedQueues) -> None:
    if unserved.names:
        names = ", ".join(unserved.names[:SIMILAR_MAX])
        more = len(unserved.names) - SIMILAR_MAX
        echo(f"messages wait, but no worker requests them, in {names}" + (f" and {more:,} more" if more > 0 else ""))
        echo(f"Start a worker, or check its @worker.capacity. For details: {suggest('why', unserved.names[0])}")
    if not unserved.is_complete:
        echo(f"not all queues were checked for a missing worker. To check one: {suggest('why', 'QUEUE')}")


def _print_dropped(counts: _QueueCounts) -> None:
    if counts.duplicates:
        echo(f"dropped duplicates: {counts.duplicates:,} since the queue was created")
    for name, count in Counter(counts.skipped_ticks).most_common(SIMILAR_MAX):
        echo(f"skipped ticks of {name}: {count:,} in all (missed, or an earlier job still held the dedup id)")
    if (more := len(counts.skipped_ticks) - SIMILAR_MAX) > 0:
        echo(f"and {more:,} more: add --json")


def _print_failures(queues: Sequence[dict[str, Any]]) -> None:
    for item in queues[:SIMILAR_MAX]:
        echo(f"  {item['queue']}: {item['failed']:,} of {item['attempts']:,} since {format_utc(item['since_ms'])}")
    if (more := len(queues) - SIMILAR_MAX) > 0:
        echo(f"  and {more:,} more: add --json")


def _mute(queue: str | None, mute: Sequence[str], unmute: Sequence[str]) -> None:
    if queue is None:
        raise click.UsageError(f"name the queue: {suggest('why', 'QUEUE', mute='TYPE')}")

    async def change(client: AsyncClient) -> list[str]:
        before = await client.muted_causes(queue)
        return await client.mute_causes(queue, [*({*before, *mute} - {*unmute})])

    muted = call_cluster(change)
    print_result({"muted": muted}, f"muted for {queue}: {', '.join(muted) or 'nothing'}")


def print_causes(causes: Sequence[Cause]) -> None:
    """Print each cause as a paragraph: its level, subject and type, its description, and the remedy.

    Many queues with the same cause share one paragraph.
    """
    blocks: dict[Any, list[Cause]] = {}
    counts = Counter((cause.type, cause.level) for cause in causes if cause.queue)
    for index, cause in enumerate(causes):
        kind = cause.type, cause.level
        blocks.setdefault(kind if cause.queue and counts[kind] > SIMILAR_MAX else index, []).append(cause)
    for similar in list(blocks.values())[:CAUSES_MAX]:
        cause = similar[0]
        subject = cause.headline or cause.queue or cause.topic or cause.schedule or cause.batch or cause.node
        subject = subject or "the cluster"
        text = cause.text
        if len(similar) > 1:
            subject = f"{len(similar):,} queues"
            names = ", ".join(f"`{other.queue}`" for other in similar[:3])
            text = f"{names} and {len(similar) - 3:,} more. The first: {text}"
        level = Styled(cause.level.ljust(5), color=_COLORS.get(cause.level), bold=True)
        echo(level, "  ", Styled(escape_unprintable(subject), bold=True), f"  ({cause.type})")
        echo(_indented(text))
        echo(_indented(cause.help))
    if (more := len(blocks) - CAUSES_MAX) > 0:
        echo(f"and {more:,} more: name a QUEUE, or add --json")


def _indented(text: str) -> str:
    """Indent the text and wrap it to the terminal's width. A command stays on one line, so that it can be copied."""
    text = _COMMAND.sub(lambda found: found[0].replace(" ", "\0"), escape_unprintable(text))
    width = terminal_width() or len(_INDENT + text)
    lines = textwrap.wrap(text, max(width - len(_INDENT), 1), break_on_hyphens=False, break_long_words=False)
    return "\n".join(_INDENT + line for line in lines).replace("\0", " ")
