"""The metrics of relays, in Prometheus' text format."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from raftq.outbox.interfaces import Backlog
from raftq.outbox.relay_thread import Relay
from raftq.worker.metrics import format_metric, label_value
from raftq.worker.worker import Worker

_TABLE_GAUGES: Final[dict[str, tuple[str, Callable[[Backlog], float]]]] = {
    "oldest_pending_seconds": ("Age of the oldest pending row, or 0.", lambda it: round(max(it.oldest_seconds, 0), 3)),
    "refused_rows": ("Rows that were refused, and wait for a person.", lambda it: it.refused),
    "held_rows": ("Tasks whose other database is not known to have committed.", lambda it: it.held),
    "rows_hidden": ("1 if row-level security may hide rows from the relay.", lambda it: int(it.is_hidden)),
}


class _Exporter(list[Relay]):
    """The relays of one worker. They share their metrics, since each name may appear only once in a response."""

    def __call__(self) -> str:
        return as_text(self.copy())


@contextmanager
def exported(worker: Worker, relays: Sequence[Relay]) -> Iterator[None]:
    """Tell the worker of its relays during the block: it exports their metrics, and is empty only when they are."""
    others = worker.counts.other_metrics
    if not any(isinstance(each, _Exporter) for each in others):
        others.append(_Exporter())
    [exporter] = [each for each in others if isinstance(each, _Exporter)]
    exporter += relays
    worker.counts.relays += [relay.when_empty for relay in relays]
    try:
        yield
    finally:
        for relay in relays:
            exporter.remove(relay)
            worker.counts.relays.remove(relay.when_empty)


def as_text(relays: Iterable[Relay]) -> str:
    polls: dict[str, float] = {}
    backlogs: dict[str, Backlog] = {}
    for relay in relays:
        labels = f'database="{label_value(relay.label)}"'
        polls[labels] = min(relay.last_poll_at, polls.get(labels, relay.last_poll_at))
        for (database, table), backlog in relay.backlogs().items():
            backlogs[f'database="{label_value(database)}",table="{label_value(table)}"'] = backlog
    help_text = "When the relay last polled all of its tables without an error. 0: never."
    texts = [format_metric("raftq_outbox_last_poll_timestamp_seconds", "gauge", help_text, polls.items())]
    for name, (help_text, read) in _TABLE_GAUGES.items():
        values = [(labels, read(backlog)) for labels, backlog in backlogs.items()]
        texts.append(format_metric(f"raftq_outbox_{name}", "gauge", help_text, values))
    return "".join(texts) if polls else ""
