"""The command `raftq top`: a live view of queues and nodes.

`Top` holds the view's state and handles keys. `Screen` controls the terminal.
"""

import asyncio
import sys
from contextlib import suppress
from typing import NamedTuple

import click

from raftq.cli.common import table_output
from raftq.cli.common.connection import call_cluster, print_json, queue_options, wants_json
from raftq.cli.common.option_types import Duration
from raftq.cli.common.output import echo
from raftq.cli.common.paged_lists import fetch_pages
from raftq.cli.monitoring.stats import QUEUE_COLUMNS, QueueCounts, format_rate, queue_counts
from raftq.cli.monitoring.terminal_screen import BOLD, INVERSE, WARNING, Line, Screen
from raftq.client.client import AsyncClient
from raftq.client.errors import Unavailable
from raftq.client.models import Cluster, ClusterNode
from raftq.common import terminals

#: Maximum number of queues shown. Fetching more would take so long that the counts would be out of date.
QUEUES_MAX = 5_000
#: Request timeout, after which an error is shown.
_TIMEOUT_SECONDS = 2.0
_NODE_COLUMNS = ("node", "role", "lag", "url")
_NUMBER_WIDTH = 9
_NAME_WIDTH_MIN = 12
_KEY_HELP = "q quit  s sort  r reverse  / filter  up, down"


class Sample(NamedTuple):
    """The cluster status and the queue counts from one refresh."""

    cluster: Cluster
    queues: list[QueueCounts]


@click.command()
@click.option("--prefix", default="", help="List only queues whose names begin with this prefix.")
@click.option("--every", type=Duration(0.1), default=1.0, help="Time between two updates.  [1]")
@click.option("--once", is_flag=True, help="Print the current state and exit. This is the default without a terminal.")
@queue_options
def top(prefix: str, every: float, once: bool) -> None:
    """Watch queues and nodes, live.

    The columns in/s and out/s show the messages enqueued and acked per second, over the last 10 seconds. The column
    oldest is the age of the oldest ready message, and lag is the number of log entries that a node does not have yet.

    \b
    q                                quit
    s, r                             sort by the next column; reverse the order
    /                                show queues whose names contain a text; Escape shows all
    up, down, page up, page down     scroll through the queues
    """

    async def run(client: AsyncClient) -> None:
        sample = await _fetch_sample(client, prefix)
        if wants_json():
            print_json({"cluster": sample.cluster, "queues": [queue._asdict() for queue in sample.queues]})
        elif once or not (terminals.can_redraw(sys.stdout) and sys.stdin.isatty()):
            _print_sample(sample)
        else:
            await _watch(client, prefix, every, Top(sample))

    call_cluster(run, timeout_seconds=_TIMEOUT_SECONDS)


async def _fetch_sample(client: AsyncClient, prefix: str) -> Sample:
    cluster = await client.cluster(of_leader=True)
    queues: list[QueueCounts] = []
    async for page in fetch_pages(client, "queues", prefix, stats="true", consistency="stale"):
        queues += map(queue_counts, page)
        if len(queues) >= QUEUES_MAX:
            break
    return Sample(cluster, queues[:QUEUES_MAX])


def _print_sample(sample: Sample) -> None:
    echo(table_output.cluster_headline(sample.cluster))
    table_output.print_table([_NODE_COLUMNS, *_node_rows(sample.cluster)], head=True)
    echo()
    table_output.print_table([QUEUE_COLUMNS, *(queue.cells() for queue in sample.queues)], head=True)


async def _watch(client: AsyncClient, prefix: str, every: float, top: Top) -> None:
    """Update the screen until the user presses q."""

    def paint() -> None:
        screen.paint(top.lines(*screen.size))

    def press(key: str) -> None:
        top.press(key)
        paint()

    async def look() -> None:
        while True:
            paint()
            await asyncio.sleep(every)
            try:
                top.sample = await _fetch_sample(client, prefix)
                top.error = None
            except Unavailable as error:
                top.error = str(error)

    with Screen(press, paint) as screen:
        refresh_task = asyncio.ensure_future(look())
        quit_task = asyncio.ensure_future(top.quit.wait())
        try:
            await asyncio.wait({refresh_task, quit_task}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            quit_task.cancel()
            refresh_task.cancel()
            with suppress(asyncio.CancelledError):
                await refresh_task  # re-raises the task's error, if it failed


class Top:
    """State of the `raftq top` view: the latest sample, and the sort order, filter and scroll position that the user
    chose.
    """

    def __init__(self, sample: Sample) -> None:
        self.sample = sample
        #: Error message of the last refresh, or None if it succeeded.
        self.error: str | None = None
        self.quit = asyncio.Event()
        self._column = QUEUE_COLUMNS.index("ready")
        self._reverse = True
        self._scroll_offset = 0
        self._filter = ""
        self._typing = False

    def press(self, key: str) -> None:
        if self._typing:
            self._edit_filter(key)
            return
        match key:
            case "q":
                self.quit.set()
            case "s":
                self._column = (self._column + 1) % len(QUEUE_COLUMNS)
                self._reverse = self._column > 0  # sort names ascending, numbers descending
            case "r":
                self._reverse = not self._reverse
            case "/":
                self._typing = True
            case "escape":
                self._filter = ""
            case "up" | "down" | "page up" | "page down":
                step = 10 if key.startswith("page") else 1
                self._scroll_offset = max(0, self._scroll_offset + (step if key.endswith("down") else -step))

    def _edit_filter(self, key: str) -> None:
        if key in ("enter", "escape"):
            self._typing = False
            self._filter = "" if key == "escape" else self._filter
        elif key == "backspace":
            self._filter = self._filter[:-1]
        elif len(key) == 1:
            self._filter += key

    def lines(self, width: int, height: int) -> list[Line]:
        """Render the screen as `height` lines of at most `width` characters: the nodes, and as many queues as fit."""
        matching = self._matching_queues()
        above = [
            Line(table_output.cluster_headline(self.sample.cluster), BOLD),
            *self._node_lines(width)[: max(2, height // 2)],
            Line(""),
        ]
        above += [Line(_totals_line(matching)), Line(_row(self._header(), width), INVERSE)]
        available = max(0, height - len(above) - 1)
        self._scroll_offset = min(self._scroll_offset, max(0, len(matching) - available))
        rows = [
            Line(_row(queue.cells(), width))
            for queue in matching[self._scroll_offset : self._scroll_offset + available]
        ]
        page = [*above, *rows, *[Line("")] * (available - len(rows))][: height - 1]
        return [Line(line.text[:width], line.style) for line in (*page, self._footer())]

    def _node_lines(self, width: int) -> list[Line]:
        cluster = self.sample.cluster
        styles = ["", *("" if node.reachable else WARNING for node in cluster.nodes)]
        return list(
            map(
                Line,
                table_output.format_rows([_NODE_COLUMNS, *_node_rows(cluster)], head=True, width=width),
                styles,
                strict=False,
            )
        )

    def _matching_queues(self) -> list[QueueCounts]:
        matching = [queue for queue in self.sample.queues if self._filter in queue.name]
        # The sort is stable: queues with equal values stay sorted by name.
        return sorted(matching, key=lambda queue: queue[self._column] or 0, reverse=self._reverse)

    def _header(self) -> tuple[str, ...]:
        mark = "▼" if self._reverse else "▲"
        return tuple(f"{name}{mark}" if index == self._column else name for index, name in enumerate(QUEUE_COLUMNS))

    def _footer(self) -> Line:
        if self._typing:
            return Line(f"/{self._filter}_   Enter: keep the filter. Escape: remove it")
        if self.error is not None:
            return Line(self.error, WARNING)
        return Line(f"filter: {self._filter}  (Escape)  {_KEY_HELP}" if self._filter else _KEY_HELP)


def _node_rows(cluster: Cluster) -> list[tuple[str, ...]]:
    newest = max((node.match_index or 0 for node in cluster.nodes), default=0)
    return [_node_row(node, newest) for node in cluster.nodes]


def _node_row(node: ClusterNode, newest: int) -> tuple[str, ...]:
    if not node.reachable:  # the leader does not know the lag of an unreachable node
        return node.id, table_output.format_role(node), "-", node.api_url
    return node.id, node.role, "-" if node.match_index is None else f"{newest - node.match_index:,}", node.api_url


def _totals_line(queues: list[QueueCounts]) -> str:
    ready = sum(queue.ready for queue in queues)
    leased = sum(queue.leased for queue in queues)
    in_rate = sum(queue.in_rate for queue in queues)
    out_rate = sum(queue.out_rate for queue in queues)
    counts = f"{len(queues):,} queues: {ready:,} ready, {leased:,} leased"
    return f"{counts}; {format_rate(in_rate)} in/s, {format_rate(out_rate)} out/s"


def _row(cells: tuple[str, ...], width: int) -> str:
    """Format a row with fixed column widths, so that the columns do not move between refreshes."""
    name, *numbers = cells
    available = max(_NAME_WIDTH_MIN, min(width, 100) - _NUMBER_WIDTH * len(numbers))
    cut = name if len(name) < available else f"{name[: available - 2]}…"
    return cut.ljust(available) + "".join(number.rjust(_NUMBER_WIDTH) for number in numbers)
