"""The last hour of a busy cluster, for pictures.

Its messages are sent within a minute, and the charts show them over an hour: each node gets a history with the counts
that the cluster had after each step.
"""

import math
import random
import time
from pathlib import Path
from typing import Any

import msgspec

from raftq.api.history.stats_history import CLUSTER_RESOLUTION, QUEUE_RESOLUTION, SavedHistory
from raftq.api.history.time_series import HOUR_MS, Resolution, Series, empty_series
from raftq.api.trackers.monitoring_file import MonitoringFile
from raftq.client.models import NewMessage
from raftq.client.sync import Client
from tests.browser.troubles import PastCluster, make_troubles

QUEUES = ("payments", "invoices", "search", "billing")
STEPS = 120
#: After this step, the workers of `search` are too slow, and the troubles begin.
FALL = 80
_STATES = ("ready", "leased", "delayed")

#: Figures of one queue, or of all together, after a step: the states, and the totals as the history counts them.
Counts = tuple[tuple[int, ...], tuple[int, ...]]


def live_through(cluster: PastCluster) -> None:
    """Let an hour pass. The clocks of the cluster are an hour behind at first. Then it starts again in the present."""
    dice = random.Random(7)
    found: dict[str, list[Counts]] = {name: [] for name in ("", *QUEUES)}
    with Client(cluster.url(cluster.wait_ready()), token=cluster.token) as client:
        for step in range(STEPS):
            if step == FALL:
                cluster.go_to((STEPS - FALL) * HOUR_MS / STEPS / 1000)
                make_troubles(cluster)
            for at, name in enumerate(QUEUES):
                count = round((240 + 80 * math.sin(step / 9 + at)) * dice.uniform(0.9, 1.1))
                work(client, name, count, count // 3 if name == "search" and step >= FALL else 500)
            for name, counts in found.items():
                counts.append(_counts(client.stats(name or None)))
    cluster.go_to(0)
    cluster.stop()
    for node in cluster.nodes:
        _remember(Path(node.data), found)
    cluster.start_all()
    cluster.wait_ready()


def work(client: Client, queue: str, come: int, done: int) -> None:
    """Enqueue messages, and let a worker take at most `done` of the queue."""
    client.enqueue(queue, [NewMessage(body={"customer": 4000 + at}) for at in range(come)])
    if receipts := [message.receipt for message in client.lease(queue, max=done)]:
        client.ack(queue, receipts)


def _counts(stats: dict[str, Any]) -> Counts:
    totals = stats["totals"]
    failed = totals["nacked"] + totals["expired"]
    return tuple(stats[name] for name in _STATES), (
        totals["enqueued"],
        totals["acked"],
        failed,
        totals["dead_lettered"],
    )


def _remember(data: Path, found: dict[str, list[Counts]]) -> None:
    """Write the history of a node that is down."""
    file = MonitoringFile(data / "history.msgpack", SavedHistory)
    kept = file.read()
    assert kept is not None
    now_ms = round(time.time() * 1000)
    queues = {
        key: _series(QUEUE_RESOLUTION, series.created_index, found[name], now_ms)
        for key, series in kept.queues.items()
        if (name := key.partition("/")[2]) in found
    }
    runs, sums = [(now_ms - HOUR_MS, now_ms)], _series(CLUSTER_RESOLUTION, 0, found[""], now_ms)
    file.write(msgspec.structs.replace(kept, runs=runs, starts={}, sums=sums, queues=kept.queues | queues))


def _series(steps: Resolution, created_index: int, counts: list[Counts], now_ms: int) -> Series:
    """Return a series that spreads the counts over the last hour."""
    rows = HOUR_MS // steps.small_ms
    series = empty_series(created_index, counts[0][1])
    for row in range(1, rows):
        at, part = divmod(row * (len(counts) - 1) / rows, 1)
        (states, before), (_, after) = counts[int(at)], counts[int(at) + 1]
        totals = [round(one + (other - one) * part) for one, other in zip(before, after, strict=True)]
        series = series.with_row(steps, now_ms // steps.small_ms - rows + row, states, totals)
    return series
