"""Benchmark of many jobs that wait for signals: the nodes' heaps, and the latency of another queue."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from raftq.bench import cluster
from raftq.bench.connection import Request
from raftq.bench.latency_probe import QuietClient
from raftq.bench.report import BenchmarkResult, Row, Table, mib, print_progress
from raftq.bench.thresholds import at_most
from raftq.common.percentiles import percentile

NODES = 3
QUEUE = "approvals"
PARTS = 4
BATCH = 250
#: One of this many jobs waits for the name that they share. Each other job has a name of its own.
SHARED_EVERY = 10


def run(
    folder: Path,
    *,
    messages: Annotated[int, "that wait for a signal"] = 1_000_000,
    seconds: Annotated[float, "of each measurement of the other queue"] = 5,
) -> BenchmarkResult:
    """Measure what waiting jobs cost the nodes' heaps and another queue, also while one signal wakes many of them."""
    with cluster.running(folder, NODES) as nodes:
        rows: list[Row] = []
        medians: list[float] = []
        heaps: list[float] = []

        def measure(state: str) -> None:
            latencies = sorted(QuietClient(lambda: nodes.leader().api_url, "other").run(seconds).milliseconds)
            medians.append(percentile(latencies, 0.5))
            heaps.append(nodes.memory().anonymous / NODES)
            counts = nodes.stats(QUEUE)
            waiting = counts["delayed"]
            woken = counts["ready"]
            rows.append((state, waiting, woken, mib(heaps[-1]), medians[-1], percentile(latencies, 0.99)))

        nodes.request("PUT", f"/v1/queues/{QUEUE}", {})
        measure("empty")
        term = nodes.term()
        part = messages // PARTS
        for first in range(0, part * PARTS, part):
            print_progress(f"enqueueing {part:,} waiting jobs")
            nodes.request_all([_enqueue(start) for start in range(first, first + part, BATCH)])
            measure("waiting")
        nodes.request("POST", f"/v1/queues/{QUEUE}/signals", {"name": "shared"})
        measure(f"one signal wakes {messages // SHARED_EVERY:,}")
        elections = nodes.term() - term
    head = ("", "waiting afterwards", "woken", "node's heap, MiB", "other queue: p50 ms", "p99 ms")
    thresholds = [
        at_most("heap with all jobs", heaps[PARTS] / heaps[PARTS // 2], 1.2, "times that with half of them"),
        at_most("latency of another queue", medians[PARTS] / medians[0], 2, "times that of an empty cluster"),
        at_most("elections", elections, 0, "in the run"),
    ]
    return BenchmarkResult([Table(head, rows)], thresholds)


def _enqueue(first: int) -> Request:
    numbers = range(first, first + BATCH)
    names = (f"approval-{number}" if number % SHARED_EVERY else "shared" for number in numbers)
    messages = [{"body": name, "wait_for": name, "delay_seconds": 86_400} for name in names]
    return "POST", f"/v1/queues/{QUEUE}/messages", {"messages": messages}
