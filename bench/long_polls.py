"""Benchmark of thousands of long polls that one bulk enqueue wakes: how long the leader stalls other clients."""

from __future__ import annotations

import resource
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

from raftq.bench import cluster, request_scripts
from raftq.bench.connection import Connection
from raftq.bench.latency_probe import QuietClient
from raftq.bench.report import BenchmarkResult, Table
from raftq.bench.thresholds import at_most

QUEUE = "jobs"
SETTINGS: dict[str, dict[str, int]] = {
    "plain": {},
    "64 partitions": {"partitions": 64},
    "64 partitions, `max_leased`": {"partitions": 64, "max_leased": 5_000},
}
#: After sending this many polls, wait until the leader has them. More would exceed its limit on requests in flight.
SENDING_MAX = 100


def run(
    folder: Path,
    *,
    polls: Annotated[int, "that wait at the leader"] = 6_000,
    messages: Annotated[int, "of the bulk enqueue"] = 1_000,
    seconds: Annotated[float, "of the measurement of the other queue"] = 3,
) -> BenchmarkResult:
    """Wake many long polls at once, and measure the latency of another queue meanwhile."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    rows = [(name, *_measure(folder, settings, polls, messages, seconds)) for name, settings in SETTINGS.items()]
    head = ("queue", "until all messages are leased, s", "other queue: slowest request, ms", "elections")
    return BenchmarkResult([Table(head, rows)], [at_most("elections", sum(row[-1] for row in rows), 0, "in the run")])


def _measure(
    folder: Path, settings: dict[str, int], polls: int, messages: int, seconds: float
) -> tuple[float, float, int]:
    with cluster.running(folder) as nodes, ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        nodes.request("PUT", f"/v1/queues/{QUEUE}", settings)
        nodes.request("PUT", "/v1/queues/other", {})
        leader = nodes.leader()
        term = nodes.term()
        partitions = settings.get("partitions")
        for number in range(1, polls + 1):
            # Every second poll names a partition, so that two polls are woken for each message.
            queue = f"{QUEUE}.{number // 2 % partitions}" if partitions and number % 2 else QUEUE
            lease = {"wait_seconds": request_scripts.POLL_SECONDS, "lease_seconds": 3600, "request_id": str(number)}
            stack.enter_context(Connection(leader.api_url)).send("POST", f"/v1/queues/{queue}/lease", lease)
            if number % SENDING_MAX == 0 or number == polls:
                _await_polls(leader, number)
        quiet = pool.submit(QuietClient(lambda: nodes.leader().api_url, "other").run, seconds)
        began = time.monotonic()
        nodes.request("POST", f"/v1/queues/{QUEUE}/messages", request_scripts.messages(messages, groups=messages))
        cluster.wait_until(
            lambda: nodes.stats(QUEUE)["leased"] == messages or nodes.term() > term, "all messages are leased"
        )
        return time.monotonic() - began, max(quiet.result().milliseconds), nodes.term() - term


def _await_polls(node: cluster.Node, count: int) -> None:
    cluster.wait_until(lambda: node.metric("raftq_waiters") == count, f"{count:,} polls wait")
