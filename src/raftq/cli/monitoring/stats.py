"""The command `raftq stats`, and the row of per-queue counts that `raftq queues list` and `raftq top` share."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from raftq.cli.common.connection import call_cluster, print_if_json, queue_options, wants_json
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_pause, format_seconds, format_value, print_table
from raftq.worker.running.idle_diagnostics import known_causes

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.models import Cause

QUEUE_COLUMNS = ("queue", "ready", "leased", "delayed", "in/s", "out/s", "oldest")
#: Maximum number of `raftq why` findings that are printed below the counts.
_CAUSES_MAX = 3
_TIMINGS = {"wait_seconds": "wait time", "run_seconds": "run time"}


@click.command()
@queue_argument(required=False)
@queue_options
def stats(queue: str | None) -> None:
    """Show the counts, wait time and run time of one queue, or of all queues together."""

    async def find(client: AsyncClient) -> tuple[dict[str, Any], list[Cause] | None]:
        return dict(await client.stats(queue)), None if wants_json() else await known_causes(client, queue)

    counts, causes = call_cluster(find)
    if print_if_json(counts):
        return
    totals = counts.pop("totals", {})
    rates = counts.pop("rates", {})
    timings = [(title, format_percentiles(counts.pop(name))) for name, title in _TIMINGS.items() if name in counts]
    lines = [*((name, format_value(value)) for name, value in counts.items()), *timings]
    if queue is not None and (when := estimate_drain_time(counts, rates.get("last_60_seconds", {}))):
        lines.append(("empty", when))
    print_table(lines)
    echo("since the queue was created" if queue else "since the cluster was created")
    short = rates.get("last_10_seconds", {})
    long = rates.get("last_60_seconds", {})
    rows = [(f"  {name}", *map(format_value, (n, short.get(name), long.get(name)))) for name, n in totals.items()]
    print_table([("", "total", "per second, last 10 s", "last 60 s"), *rows])
    for cause in (causes or ())[:_CAUSES_MAX]:
        echo(f"{cause.level}: {cause.text}")
    if causes:
        echo(f"To see what helps: {suggest('why', queue) if queue else suggest('why')}")


def format_percentiles(percentiles: Mapping[str, float] | None) -> str:
    if percentiles is None:
        return "-"
    median, p99 = (
        f"{seconds * 1000:.0f} ms" if seconds < 1 else format_seconds(seconds)
        for seconds in (percentiles["p50"], percentiles["p99"])
    )
    return f"median {median}, p99 {p99} (last 5 minutes)"


def estimate_drain_time(counts: Mapping[str, Any], rates: Mapping[str, float]) -> str | None:
    """Estimate, as text, when the queue will have no ready or leased messages at these rates.

    Return None if it is already empty or nothing is being acked.
    """
    backlog = counts["ready"] + counts["leased"]
    enqueue_rate = rates.get("enqueued", 0.0)
    ack_rate = rates.get("acked", 0.0)
    if not backlog or not ack_rate:
        return None
    if ack_rate > enqueue_rate:
        return f"in about {format_seconds(backlog / (ack_rate - enqueue_rate))}"
    return "never: it grows" if enqueue_rate > ack_rate else "never"


class QueueCounts(NamedTuple):
    """Counts of one queue, in the order of QUEUE_COLUMNS."""

    name: str
    ready: int
    leased: int
    delayed: int
    #: Messages enqueued and acked per second, over the last 10 seconds.
    in_rate: float
    out_rate: float
    #: Age of the oldest ready message.
    oldest_seconds: float | None
    paused: bool
    #: Who paused the queue and until when, as text. Empty if that is unknown.
    pause: str = ""

    def cells(self) -> tuple[str, ...]:
        details = f" {self.pause}" if self.pause else ""
        name = f"{self.name} (paused{details})" if self.paused else self.name
        counts = (f"{count:,}" for count in (self.ready, self.leased, self.delayed))
        return (
            name,
            *counts,
            format_rate(self.in_rate),
            format_rate(self.out_rate),
            format_seconds(self.oldest_seconds),
        )


def queue_counts(queue: dict[str, Any]) -> QueueCounts:
    """Extract the counts from one item of the API's queue list, requested with `stats=true`."""
    counters = queue["stats"]
    rates = counters["rates"]["last_10_seconds"]
    counts = (counters["ready"], counters["leased"], counters["delayed"], rates["enqueued"], rates["acked"])
    pause = format_pause(queue["pause"]) if "pause" in queue else ""
    return QueueCounts(queue["name"], *counts, counters["oldest_ready_seconds"], queue["paused"], pause)


def format_rate(per_second: float) -> str:
    return f"{per_second:,.0f}" if per_second >= 10 or not per_second else f"{per_second:.1f}"
