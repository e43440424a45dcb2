"""Benchmark of what thousands of idle connections and long polls cost the leader.

Single enqueues on one connection are timed three ways: alone, with the idle connections open, and with the long polls
waiting too. Then one message is enqueued for each poll, in requests of up to 1,000 messages.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Annotated, NamedTuple

from raftq.bench import cluster, load_generator, load_result, request_scripts, system_stats
from raftq.bench.connection import encode_request
from raftq.bench.report import BenchmarkResult, Table, print_progress
from raftq.bench.request_scripts import Script
from raftq.bench.thresholds import at_most

BATCH = 1000
#: Threshold for the p99 latency of an enqueue with the idle connections open, divided by the p99 without them.
P99_RATIO_MAX = 1.5
#: Threshold for the CPU that the leader spends on the idle connections, in cores.
IDLE_CORES_MAX = 0.01
KIB_MAX = 24
OPEN_METRIC = "raftq_connections"
POLLS_METRIC = "raftq_waiters"
#: How often the enqueue latency is measured in each phase.
ROUNDS = 3


class PhaseResult(NamedTuple):
    """One row of the result table: enqueue latency and resource use with some number of open connections."""

    name: str
    connections: int
    p50_ms: float
    p99_ms: float
    #: CPU use of the leader while no enqueues are sent, in cores.
    cores: float
    #: Additional memory of the leader for each connection that the phase added.
    kib_each: float | None
    opened_seconds: float


class WakeupResult(NamedTuple):
    """Timing of waking all long polls, by enqueueing one message for each."""

    polls: int
    #: Seconds from the first enqueue request until the response to the last enqueue, and to the last long poll.
    sent_seconds: float
    woken_seconds: float


def run(
    folder: Path,
    *,
    connections: Annotated[int, "idle"] = 10_000,
    polls: Annotated[int, "waiting at once"] = 5_000,
    seconds: Annotated[int, "per measurement"] = 5,
) -> BenchmarkResult:
    """Measure thousands of idle connections and long polls."""
    many = [f"crowd-{number}" for number in range(polls)]
    with cluster.running(folder) as nodes:
        print_progress(f"defining {polls:,} queues")
        nodes.request_all([("PUT", f"/v1/queues/{queue}", {}) for queue in [*many, "crowd"]])
        benchmark = IdleConnectionsBenchmark(nodes, seconds)
        benchmark.measure_enqueues()  # warm-up; the result is discarded
        phases, wakeups = [benchmark.measure_phase("alone", 0, 0)], []
        memory = benchmark.memory()
        with benchmark.open_connections(request_scripts.once(encode_request("GET", "/healthz")), connections) as idle:
            phases.append(benchmark.measure_phase("with idle connections", connections, 0, idle, memory))
            memory = benchmark.memory()
            with benchmark.open_connections(request_scripts.poll(many), polls) as waiting:
                phases.append(
                    benchmark.measure_phase(
                        "plus long polls, each on its own queue", connections, polls, waiting, memory
                    )
                )
                wakeups.append(benchmark.wake_polls(many, waiting))
            with benchmark.open_connections(request_scripts.poll(["crowd"] * polls), polls) as waiting:
                phases.append(benchmark.measure_phase("plus long polls, all on one queue", connections, polls, waiting))
                wakeups.append(benchmark.wake_polls(["crowd"] * polls, waiting))
    return build_result(phases, wakeups)


class IdleConnectionsBenchmark:
    def __init__(self, nodes: cluster.Cluster, seconds: int) -> None:
        self._nodes, self._leader, self._seconds = nodes, nodes.leader(), seconds

    def open_connections(self, script: Script, connections: int) -> AbstractContextManager[load_generator.RunningLoad]:
        return load_generator.running(
            self._leader.api_url, script, connections=connections, sources=load_generator.SOURCES
        )

    def measure_phase(
        self,
        name: str,
        idle: int,
        polls: int,
        added: load_generator.RunningLoad | None = None,
        memory: int | None = None,
    ) -> PhaseResult:
        """Wait until the leader has `idle` idle connections and `polls` long polls, then measure.

        `memory` is the leader's memory before the latest connections were opened.
        """
        print_progress(f"{name}: {idle + polls:,} connections")
        # The connection that requests the metrics is counted too.
        cluster.wait_until(
            lambda: self._leader.metric(OPEN_METRIC) == idle + polls + 1, f"{idle + polls} are connected"
        )
        cluster.wait_until(lambda: self._leader.metric(POLLS_METRIC) == polls, f"{polls} polls wait")
        kib_each = None if memory is None else (self.memory() - memory) / 1024 / (polls or idle)
        cores, latency = system_stats.cores(self._leader.pid, 2 * self._seconds), self.measure_enqueues()
        opened_seconds = added.opened_seconds if added else 0.0
        return PhaseResult(name, idle + polls, latency.p50_ms, latency.p99_ms, cores, kib_each, opened_seconds)

    def memory(self) -> int:
        """Return the leader's anonymous memory in bytes, once it has stopped changing."""

        def anonymous() -> int:
            return system_stats.memory([self._leader.pid]).anonymous

        system_stats.wait_until_stable(lambda: anonymous() >> 20, timeout_seconds=10.0)
        return anonymous()

    def measure_enqueues(self) -> load_result.Latency:
        """Measure enqueue latency in several rounds.

        Return the round with the median p99, since other programs may disturb a single round.
        """
        url, script = self._leader.api_url, request_scripts.enqueue("single")
        rounds = [
            load_generator.run_load(url, script, connections=1, seconds=self._seconds).require_success().latency
            for _ in range(ROUNDS)
        ]
        return sorted(rounds, key=lambda latency: latency.p99_ms)[ROUNDS // 2]

    def wake_polls(self, queues: Sequence[str], polls: load_generator.RunningLoad) -> WakeupResult:
        """Enqueue one message for each waiting long poll, and time the responses."""
        print_progress(f"{len(queues):,} messages for the polls")
        start = time.monotonic()
        for at in range(0, len(queues), BATCH):
            operations = [
                {"enqueue": {"queue": queue, "messages": [{"body": 1}] * count}}
                for queue, count in Counter(queues[at : at + BATCH]).items()
            ]
            self._nodes.request("POST", "/v1/transactions", {"operations": operations})
        sent, result = time.monotonic(), polls.wait().require_success()
        return WakeupResult(len(queues), sent - start, max(at for _, _, at, _ in result.done) - start)


def build_result(phases: Sequence[PhaseResult], wakeups: Sequence[WakeupResult]) -> BenchmarkResult:
    costs = ("idle leader's CPU, cores", "KiB per connection", "seconds to open")
    head = ("single enqueues on one connection", "connections", "p50 ms", "p99 ms", *costs)
    text = (
        "All connections go to the leader. The memory per connection is the leader's additional memory, without mapped "
        f"files, for the connections that the row adds. Each long poll waits up to {request_scripts.POLL_SECONDS} s "
        "and leases one message."
    )
    before, idle, *_ = phases
    thresholds = [
        at_most("CPU of the leader for the idle", max(idle.cores - before.cores, 0.0), IDLE_CORES_MAX, "cores")
    ]
    for phase in phases[1:]:
        times = phase.p99_ms / before.p99_ms
        thresholds.append(at_most(f"p99 of an enqueue {phase.name}", times, P99_RATIO_MAX, "times that without"))
        if phase.kib_each is not None:
            thresholds.append(at_most(f"memory {phase.name}, each", phase.kib_each, KIB_MAX, "KiB"))
    return BenchmarkResult([Table(head, phases), text], thresholds, {"waves": wakeups})
