"""The command `raftq queues consumers`: lists the workers of one queue or of all queues, and counts the live ones."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import click

from raftq.cli.common.connection import call_cluster, print_if_json, queue_options
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import format_utc, format_value, print_table, terminal_width
from raftq.client.models import Model, QueueConsumer
from raftq.common.terminals import escape_unprintable

_CELLS: Mapping[str, Callable[[QueueConsumer], str]] = {
    "worker": lambda item: item.worker,
    "version": lambda item: item.version or "-",
    "leased": lambda item: f"{item.leased:,}",
    "waits now": lambda item: format_value(item.waiting),
    "last request": lambda item: format_utc(item.asked_at_ms),
    "holds now": lambda item: f"{item.holds:,}",
    "since": lambda item: format_utc(item.holds_since_ms),
    "app version": lambda item: item.app_version or "-",
    "started": lambda item: format_utc(item.started_at_ms),
    "live": lambda item: format_value(item.live),
}
#: The columns for all queues, and for a terminal that is narrower than `_WIDE_COLUMNS`.
_MAIN = ("worker", "live", "app version", "started", "last request", "holds now")
_WIDE_COLUMNS = 120


class _Consumer(QueueConsumer, kw_only=True):
    queue: str


class _AllConsumers(Model, kw_only=True):
    consumers: list[_Consumer]
    complete: bool
    silent_nodes: list[str]


@click.command()
@queue_argument(required=False)
@queue_options
def consumers(queue: str | None) -> None:
    """Show which workers lease messages of a queue, or of any queue.

    A worker is live if it waits for messages, works on some, or has requested some in the last 30 seconds. Other
    workers stay in the list for ten minutes.
    """
    if queue is None:
        _print_all()
        return
    workers = call_cluster(lambda client: client.consumers(queue))
    if print_if_json({"consumers": workers}):
        return
    width = terminal_width()
    head = tuple(_CELLS) if width is None or width >= _WIDE_COLUMNS else _MAIN
    print_table([head, *[_row(item, head) for item in workers]], head=True)
    _print_summary(workers)


def _print_all() -> None:
    response = call_cluster(lambda client: client.read("/v1/consumers", _AllConsumers))
    if print_if_json(response):
        return
    workers = sorted(response.consumers, key=lambda item: (not item.live, item.worker, item.queue))
    print_table([("queue", *_MAIN), *[(item.queue, *_row(item, _MAIN)) for item in workers]], head=True)
    _print_summary(workers)
    if response.silent_nodes:
        echo(f"{', '.join(response.silent_nodes)} did not respond: workers may be missing", err=True)
    if not response.complete:
        echo("there are more workers than this list has: name a queue", err=True)


def _row(item: QueueConsumer, head: Sequence[str]) -> tuple[str, ...]:
    return tuple(_CELLS[name](item) for name in head)


def _print_summary(workers: Sequence[QueueConsumer]) -> None:
    if any(item.live is None for item in workers):
        return
    live = {item.worker: item.app_version for item in workers if item.live}
    text = f"live workers: {len(live):,}"
    if versions := Counter(filter(None, live.values())):
        text += f" ({', '.join(f'{count:,} of version {version}' for version, count in versions.most_common())})"
    if others := {item.worker for item in workers} - live.keys():
        text += f", no longer seen: {len(others):,}"
    echo(escape_unprintable(text), err=True)
