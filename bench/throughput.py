"""`make bench`: the main benchmark of throughput, latency, memory and disk use, with its thresholds.

Each rate of single requests is compared with the rate of a bare echo server at the same concurrency in the same run.
Absolute rates vary by up to a factor of two between runs, but these ratios do not.
"""

import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated

from raftq.bench import cluster, load_generator, request_scripts, system_stats
from raftq.bench.cluster import Cluster
from raftq.bench.connection import BenchmarkError, encode_request
from raftq.bench.report import BenchmarkResult, Table, describe_rounds, mib, print_progress, with_range
from raftq.bench.request_scripts import Script
from raftq.bench.system_stats import MIB
from raftq.bench.thresholds import at_least, at_most
from raftq.common.free_ports import free_port

CONNECTIONS = (1, 32, 256)
BULK = 100
BULK_CONNECTIONS = (1, 32)
CYCLE_CONNECTIONS = 32
WAITING = 200_000
#: Warn if the single-threaded load generator uses more CPU than this, in cores: it may be the bottleneck.
LOAD_CORES_MAX = 0.9


@dataclass(frozen=True)
class ScenarioResult:
    """The result of one scenario.

    Latencies are per request, or per enqueue-lease-ack cycle. CPU and fsyncs are totals of all nodes.
    """

    name: str
    #: Messages per second.
    rate: float
    p50_ms: float
    p99_ms: float
    fsyncs_per_message: float
    cpu_us_per_message: float
    #: Mean commit time over all nodes.
    commit_ms: float
    #: CPU used by the load generator itself, in cores.
    load_cores: float
    #: Median latency of each request of an enqueue-lease-ack cycle.
    steps_p50_ms: Sequence[float] = ()
    #: Requests per second of the echo server at the same concurrency, and `rate` divided by that.
    echo_rate: float = math.nan
    echo_ratio: float = math.nan
    #: The rate of each round. The other fields come from the round with the median rate, except `echo_ratio`, which is
    #: the median over all rounds.
    rounds: Sequence[float] = ()


@dataclass(frozen=True)
class Footprint:
    """Memory and disk of the three nodes together, in bytes."""

    memory: system_stats.Memory
    disk_bytes: int


def run(
    folder: Path, *, seconds: Annotated[int, "per measurement"] = 5, rounds: Annotated[int, "of each scenario"] = 3
) -> BenchmarkResult:
    """Measure throughput, latency, memory and disk."""
    print_progress(f"memory and disk: {WAITING:,} messages waiting")
    with cluster.running(folder) as nodes:
        empty = _footprint(nodes)
        nodes.request_all([("POST", "/v1/queues/waiting/messages", request_scripts.messages(BULK))] * (WAITING // BULK))
        waiting = _footprint(nodes)
        if (ready := nodes.stats("waiting")["ready"]) != WAITING:
            raise BenchmarkError(f"{ready} messages wait, not {WAITING}")
    port = free_port()
    command = [sys.executable, "-m", "raftq.bench.echo_server", str(port)]
    with cluster.running(folder) as nodes, cluster.running_process(command, nodes.folder):
        cluster.wait_until(lambda: cluster.is_listening(port), "the echo server listens")
        results = HttpBenchmark(nodes, f"http://127.0.0.1:{port}", seconds).run_scenarios(rounds)
    return build_result(results, empty, waiting)


def _footprint(nodes: Cluster) -> Footprint:
    disk_bytes = system_stats.wait_until_stable(nodes.allocated_bytes)
    return Footprint(nodes.memory(), disk_bytes)


@dataclass
class HttpBenchmark:
    nodes: Cluster
    echo_url: str
    seconds: int
    #: Number of queues used so far. Each load run gets a new queue, whose totals are compared with the responses.
    queues: int = 0

    def run_scenarios(self, rounds: int) -> list[ScenarioResult]:
        """Measure single enqueues in rounds, each after a run against the echo server.

        The bulk scenarios come last, because they fill the disk.
        """
        results = []
        for count in CONNECTIONS:
            singles = []
            for _ in range(rounds):
                echo = self._echo(count)
                single = self._measure(
                    _name("single enqueues", count), partial(request_scripts.enqueue, count=1), count, "enqueued"
                )
                singles.append(replace(single, echo_rate=echo))
            results.append(median_round(singles))
        cycle = partial(request_scripts.cycle, count=BULK)
        enqueue = partial(request_scripts.enqueue, count=BULK)
        bulk = [("bulk enqueue, lease and ack", cycle, CYCLE_CONNECTIONS, "acked")]
        bulk += [("bulk enqueues", enqueue, count, "enqueued") for count in BULK_CONNECTIONS]
        for kind, script, count, total in bulk:
            measure = partial(self._measure, _name(kind, count), script, count, total)
            results.append(median_round([measure() for _ in range(rounds)]))
        return results

    def _echo(self, connections: int) -> float:
        script = request_scripts.repeat(encode_request("POST", "/", request_scripts.messages()))
        return (
            load_generator.run_load(self.echo_url, script, connections=connections, seconds=self.seconds)
            .require_success()
            .rate
        )

    def _measure(self, name: str, script: Callable[[str], Script], connections: int, total: str) -> ScenarioResult:
        """Run one scenario. Raises BenchmarkError if the queue's counter `total` is below the number of acknowledged
        messages.
        """
        print_progress(name)
        self.queues += 1
        queue = f"load-{self.queues}"
        measured = self.nodes.run_load(script(queue), connections=connections, seconds=self.seconds)
        load = measured.load.require_success()
        if load.cores > LOAD_CORES_MAX:
            print_progress(f"  the load itself used {load.cores:.2f} cores: it may have been the limit")
        if measured.elections:
            raise BenchmarkError(f"{name}: the leader changed under load")
        if (stored := self.nodes.stats(queue)["totals"][total]) < load.messages:
            raise BenchmarkError(f"{name}: {load.messages} messages were acknowledged, but {stored} are stored")
        return ScenarioResult(
            name=name,
            rate=load.rate,
            p50_ms=load.latency.p50_ms,
            p99_ms=load.latency.p99_ms,
            fsyncs_per_message=measured.fsyncs,
            cpu_us_per_message=measured.cpu_us,
            commit_ms=measured.commit_ms,
            load_cores=load.cores,
            steps_p50_ms=[step * 1e3 for step in system_stats.medians(load.steps)],
        )


def _name(kind: str, connections: int) -> str:
    return f"{kind}, {connections} connection{'s' * (connections != 1)}"


def median_round(results: Sequence[ScenarioResult]) -> ScenarioResult:
    """Return the round with the median rate, with the rates of all rounds and their median echo ratio added."""
    rates = [result.rate for result in results]
    middle = next(result for result in results if result.rate == system_stats.median(rates))
    ratio = system_stats.median(result.rate / result.echo_rate for result in results)
    return replace(middle, echo_ratio=ratio, rounds=rates)


def build_result(results: Sequence[ScenarioResult], empty: Footprint, waiting: Footprint) -> BenchmarkResult:
    head = ("scenario", "messages per second", "p50 ms", "p99 ms", "fsyncs per message", "CPU µs per message")
    rows = [
        (
            result.name,
            with_range(result.rounds),
            result.p50_ms,
            result.p99_ms,
            result.fsyncs_per_message,
            result.cpu_us_per_message,
        )
        for result in results
    ]
    footprints = [
        (name, mib(measured.memory.pss, 1), mib(measured.memory.pss_file, 1), mib(measured.disk_bytes, 1))
        for name, measured in (("idle", empty), (f"{WAITING:,} messages waiting", waiting))
    ]
    parts = (
        Table(head, rows),
        Table(("three nodes", "memory (PSS), MiB", "mapped data file in that memory, MiB", "disk, MiB"), footprints),
        (
            f"A bulk request contains {BULK} messages. Each connection sends its next request when it has received the "
            f"previous response. {describe_rounds(len(results[0].rounds))} Latency, fsyncs and CPU time are from the "
            "median round, and fsyncs and CPU time are the sum of all three nodes."
        ),
    )
    result, some, many, cycle, _, bulk = results
    wanted = 500_000 * some.echo_rate / 30_000
    scaled = f"messages/s (500,000 where the echo does 30,000, here {some.echo_rate:,.0f})"
    disk_bytes = (waiting.disk_bytes - empty.disk_bytes) / WAITING
    thresholds = (
        at_least(many.name, many.echo_ratio, 0.6, "of the echo's rate"),
        at_most(f"{result.name}, p50", result.p50_ms, 0.6, "ms"),
        at_least(bulk.name, bulk.rate, wanted, scaled),
        at_least("enqueue, lease, ack", cycle.rate, 100_000, "messages/s"),
        at_most(some.name, some.fsyncs_per_message, 0.35, "fsyncs/message"),
        at_most("three nodes idle", empty.memory.pss / MIB, 200, "MiB (PSS)"),
        at_most(f"{WAITING:,} waiting", waiting.memory.pss / MIB, 300, "MiB (PSS)"),
        at_most(f"{WAITING:,} waiting", disk_bytes, 600, "bytes/message"),
    )
    return BenchmarkResult(parts, thresholds, {"figures": results})
