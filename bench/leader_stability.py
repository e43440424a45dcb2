"""Benchmark of leader stability: counts elections under full mixed load without faults. There must be none.

One load enqueues, leases and acks messages in bulk. A second load enqueues single messages into the same queue. The
first load leases these too, so the queue stays small.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from raftq.bench import cluster, load_generator, load_result, request_scripts, system_stats
from raftq.bench.connection import BenchmarkError
from raftq.bench.report import BenchmarkResult, print_progress
from raftq.bench.request_scripts import Script
from raftq.bench.thresholds import at_most, format_number

QUEUE = "steady"
CYCLE_CONNECTIONS = 8
SINGLE_CONNECTIONS = 32
BATCH = 100
#: Messages per lease request. It is more than a bulk enqueue adds, so that the single messages are consumed too.
LEASE_MAX = 500
PROGRESS_SECONDS = 10
PART_SECONDS = 30


@dataclass
class ContinuousLoad:
    """One kind of load, run in parts of `PART_SECONDS`. Each part is sent to the current leader."""

    nodes: cluster.Cluster
    script: Script
    connections: int
    parts: list[load_result.LoadResult] = field(default_factory=list)
    #: Errors that aborted a part of the load, such as a change of leader.
    failures: list[str] = field(default_factory=list)

    def run(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) >= 1:
            try:
                url = self.nodes.leader().api_url
                length = min(PART_SECONDS, left)
                result = load_generator.run_load(url, self.script, connections=self.connections, seconds=length)
                self.parts.append(result.require_success())
            except (BenchmarkError, OSError) as error:
                self.failures.append(str(error))
                time.sleep(1)

    @property
    def rate(self) -> float:
        return sum(part.rate for part in self.parts) / max(len(self.parts), 1)

    @property
    def worst_p99_ms(self) -> float:
        return max((part.latency.p99_ms for part in self.parts), default=0.0)


def run(folder: Path, *, minutes: Annotated[float, "of load"] = 10.0) -> BenchmarkResult:
    """Count elections under a full mixed load without faults."""
    with cluster.running(folder) as nodes, ThreadPoolExecutor(2) as pool:
        cycles = ContinuousLoad(nodes, request_scripts.cycle(QUEUE, BATCH, lease_max=LEASE_MAX), CYCLE_CONNECTIONS)
        singles = ContinuousLoad(nodes, request_scripts.enqueue(QUEUE), SINGLE_CONNECTIONS)
        pids = [node.pid for node in nodes.nodes()]
        term = nodes.term()
        before = sum(map(system_stats.cpu_seconds, pids))
        start = time.monotonic()
        loads = [pool.submit(stream.run, minutes * 60) for stream in (cycles, singles)]
        while wait(loads, timeout=PROGRESS_SECONDS).not_done:
            try:
                state = f"{nodes.term() - term} elections, leader {nodes.leader().id}"
            except (OSError, BenchmarkError) as error:
                state = f"no response: {error}"
            print_progress(f"{time.monotonic() - start:.0f} s: {state}")
        for ended in loads:
            ended.result()
        cores = (sum(map(system_stats.cpu_seconds, pids)) - before) / (time.monotonic() - start)
        elections = nodes.term() - term
        failures = cycles.failures + singles.failures
    text = (
        f"Two loads share one queue for {minutes:g} minutes. In the bulk load, each of {CYCLE_CONNECTIONS} connections "
        f"enqueues {BATCH} messages, leases up to {LEASE_MAX} and acks them. It reaches {format_number(cycles.rate)} "
        f"messages per second. At the same time, {SINGLE_CONNECTIONS} connections send {format_number(singles.rate)} "
        f"single enqueues per second. In the worst {PART_SECONDS} s, the p99 latency is "
        f"{format_number(singles.worst_p99_ms)} ms for a single enqueue, and {format_number(cycles.worst_p99_ms)} ms "
        f"for the three bulk requests together. The nodes use {format_number(cores)} cores. There were {elections} "
        f"elections and {len(failures)} failed requests."
    )
    thresholds = [at_most(f"elections in {minutes:.1f} minutes", elections, 0, "without a fault")]
    return BenchmarkResult([text], thresholds, {"failures": failures})
