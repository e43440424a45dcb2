"""Benchmark of failover: the time from killing the leader until an enqueue is acknowledged again.

One client sends one request at a time through a surviving node. It follows redirects and retries quickly. The killed
node is restarted, and the next round begins when all nodes have caught up.
"""

from __future__ import annotations

import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from raftq.bench import cluster, request_scripts
from raftq.bench.connection import BenchmarkError, Connection
from raftq.bench.report import BenchmarkResult, print_progress
from raftq.bench.thresholds import at_most, format_number
from raftq.percentiles import percentile

QUEUE = "failover"
RETRY_SECONDS = 0.005
#: Timeout of one request.
REQUEST_SECONDS_MAX = 1.0


@dataclass
class Client:
    """A client that retries each enqueue until it is acknowledged, and counts the acknowledgements."""

    acknowledged: int = 0

    def enqueue(self, api_url: str) -> None:
        end = time.monotonic() + cluster.START_SECONDS_MAX
        while not try_enqueue(api_url):
            if time.monotonic() > end:
                raise BenchmarkError("no enqueue was acknowledged")
            time.sleep(RETRY_SECONDS)
        self.acknowledged += 1


def try_enqueue(url: str) -> bool:
    """Send one enqueue to `url`, following a redirect to the leader. Return whether it was acknowledged."""
    try:
        for _ in range(2):
            with Connection(url, seconds=REQUEST_SECONDS_MAX) as connection:
                connection.send("POST", f"/v1/queues/{QUEUE}/messages", request_scripts.messages())
                response = connection.receive()
            if response.status != 307:
                return response.status == 201
            url = response.header("location") or url
    except OSError:
        pass
    return False


def run(folder: Path, *, rounds: Annotated[int, "leaders killed"] = 20) -> BenchmarkResult:
    """Measure the time without an acknowledged enqueue after the leader is killed."""
    client, durations = Client(), []
    with cluster.running(folder) as nodes:
        for round_number in range(1, rounds + 1):
            durations.append(measure_failover(nodes, client))
            print_progress(f"round {round_number} of {rounds}: {durations[-1]:.0f} ms")
        ready = nodes.stats(QUEUE)["ready"]
    if ready < client.acknowledged:
        raise BenchmarkError(f"{client.acknowledged} enqueues were acknowledged, {ready} are there")
    return build_result(durations)


def measure_failover(nodes: cluster.Cluster, client: Client) -> float:
    """Kill the leader, and return the milliseconds until an enqueue is acknowledged.

    Before returning, restart the killed node and wait until it has caught up.
    """
    leader, term, other = nodes.leader(), nodes.term(), nodes.followers()[0]
    client.enqueue(other.api_url)
    killed = time.perf_counter()
    os.kill(leader.pid, signal.SIGKILL)
    client.enqueue(other.api_url)
    duration_ms = (time.perf_counter() - killed) * 1e3
    if nodes.view(other)["term"] == term:
        raise BenchmarkError(f"{leader.id} still led: nothing was measured")
    nodes.start(leader)
    cluster.wait_until(nodes.is_converged, f"{leader.id} has caught up")
    return duration_ms


def build_result(milliseconds: list[float]) -> BenchmarkResult:
    ordered = sorted(milliseconds)
    median, p90, worst = (percentile(ordered, share) for share in (0.5, 0.9, 1))
    thresholds = [
        at_most(f"median of {len(ordered)}", median, 300, "ms"),
        at_most(f"worst of {len(ordered)}", worst, 1500, "ms"),
    ]
    text = (
        f"After the leader is killed with SIGKILL, enqueues succeed again within {format_number(median)} ms (median of "
        f"{len(ordered)} rounds). The p90 is {format_number(p90)} ms, and the maximum is {format_number(worst)} "
        f"ms. One client sends enqueues to another node, and retries every {RETRY_SECONDS * 1e3:.0f} ms."
    )
    return BenchmarkResult([text], thresholds, {"milliseconds": milliseconds})
