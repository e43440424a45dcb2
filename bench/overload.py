"""Benchmark of overload: how many requests beyond the cluster's capacity are accepted and refused, and their latency.

A closed loop finds the capacity. Then an open loop sends fractions and multiples of that rate. Each step uses its own
queue, so that the queue's content can be compared with the responses.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from raftq.bench import cluster, request_scripts, system_stats
from raftq.bench.cluster import Cluster, Measurement
from raftq.bench.connection import BenchmarkError, encode_request
from raftq.bench.report import BenchmarkResult, Row, Table, mib, print_progress
from raftq.bench.thresholds import Threshold, at_least, at_most

BATCH = 100
#: Request rate of each step, as a multiple of the capacity. The first step measures the baseline latency.
LOAD_FACTORS = (0.1, 1.0, 2.0, 3.0)
#: Kinds of requests: name, messages per request, and number of connections of the closed loop.
KINDS = (("single enqueues", 1, 256), ("bulk enqueues", BATCH, 32))
#: The load factor at which the thresholds are checked.
OVERLOAD = 2.0
P99_TIMES_MAX = 10
GOODPUT_MIN = 0.7
MEMORY_TIMES_MAX = 1.5


@dataclass(frozen=True)
class Step:
    """The result of one load run at a fixed rate. Rates are in requests per second."""

    times: float
    rate: float
    seen: Measurement
    #: `lost`: accepted messages that are missing from the queue. `unasked`: refused messages that are in the queue.
    lost: int = 0
    unasked: int = 0


@dataclass(frozen=True)
class RequestKind:
    name: str
    capacity: Measurement
    steps: Sequence[Step]

    def at(self, times: float) -> Measurement:
        return next(step.seen for step in self.steps if step.times == times)


def run(
    folder: Path, *, connections: Annotated[int, "of the open loop"] = 2_000, seconds: Annotated[int, "per step"] = 5
) -> BenchmarkResult:
    """Offer up to three times the cluster's capacity."""
    kinds = []
    for name, messages, closed in KINDS:
        with cluster.running(folder) as nodes:
            print_progress(f"{name}: what the cluster can take")
            overload_run = OverloadRun(nodes, messages, seconds)
            capacity = overload_run.run_load("capacity", closed)
            rate = capacity.load.require_success().rate
            nodes.request("DELETE", "/v1/queues/capacity")
            steps = []
            for times in LOAD_FACTORS:
                print_progress(f"{name}: {times:g} times that, {times * rate:,.0f} requests a second")
                steps.append(overload_run.step(times, times * rate, connections))
            kinds.append(RequestKind(name, capacity, steps))
    return build_result(kinds, connections)


@dataclass(frozen=True)
class OverloadRun:
    """Runs the loads for one kind of request on its own cluster, which is empty before each load."""

    nodes: Cluster
    messages: int
    seconds: int

    def run_load(self, queue: str, connections: int, rate: float = 0.0) -> Measurement:
        system_stats.wait_until_stable(self._last_index, stable_seconds=0.5, timeout_seconds=10.0)
        script = request_scripts.repeat(
            encode_request("POST", f"/v1/queues/{queue}/messages", request_scripts.messages(self.messages))
        )
        measured = self.nodes.run_load(script, connections=connections, seconds=self.seconds, rate=rate)
        if not measured.load.messages:
            raise BenchmarkError(f"{rate:,.0f} requests a second: none was accepted")
        return measured

    def step(self, times: float, rate: float, connections: int) -> Step:
        queue = f"times-{times}"
        measured = self.run_load(queue, connections, rate)
        accepted = measured.load.messages
        unknown = sum(measured.load.errors.values())  # a request that failed may still have been applied
        stored = self.nodes.stats(queue)["totals"]["enqueued"] / self.messages
        self.nodes.request("DELETE", f"/v1/queues/{queue}")
        return Step(times, rate, measured, max(accepted - stored, 0), max(stored - accepted - unknown, 0))

    def _last_index(self) -> int:
        """Return the leader's last log index.

        It keeps growing while the messages of a deleted queue are removed in steps.
        """
        return int(self.nodes.leader().metric("raftq_raft_last_index"))


def build_thresholds(kinds: Sequence[RequestKind]) -> list[Threshold]:
    steps = [step for kind in kinds for step in kind.steps]
    errors = sum(sum(step.seen.load.errors.values()) for step in steps)
    return [
        *(threshold for kind in kinds for threshold in _kind_thresholds(kind)),
        at_most("elections in all steps", sum(step.seen.elections for step in steps), 0, "without a fault"),
        at_most("messages accepted and not there", sum(step.lost for step in steps), 0, "of all"),
        at_most("messages refused and there", sum(step.unasked for step in steps), 0, "of all"),
        at_most("other answers than these two", errors, 0, "of all"),
    ]


def _kind_thresholds(kind: RequestKind) -> Iterator[Threshold]:
    what = f"{kind.name} at {OVERLOAD:g} times the capacity"
    unit = f"times that at {LOAD_FACTORS[0]:g}"
    baseline = kind.at(LOAD_FACTORS[0]).load
    overloaded = kind.at(OVERLOAD).load
    since_sent = overloaded.latency_since_sent.p99_ms / baseline.latency_since_sent.p99_ms
    yield at_most(f"{what}: p99 of the accepted, since sent", since_sent, P99_TIMES_MAX, unit)
    since_due = overloaded.latency.p99_ms / baseline.latency.p99_ms
    yield at_most(f"{what}: p99 of the accepted, since due", since_due, P99_TIMES_MAX, unit)
    yield at_least(f"{what}: accepted", overloaded.rate / kind.capacity.load.rate, GOODPUT_MIN, "of the capacity")
    memory = kind.at(LOAD_FACTORS[-1]).anonymous_bytes / kind.at(1.0).anonymous_bytes
    yield at_most(f"{kind.name} at {LOAD_FACTORS[-1]:g} times: memory", memory, MEMORY_TIMES_MAX, "times that at 1")


def build_result(kinds: Sequence[RequestKind], connections: int) -> BenchmarkResult:
    tables = [_table(kind) for kind in kinds]
    text = (
        f"A closed loop on {KINDS[0][2]} connections first measures the capacity. Then an open loop on {connections:,} "
        "connections sends single enqueues at a fixed rate, once for each row. Latency is measured from the time at "
        "which a request was sent. A refused request gets status 429 with `Retry-After`, which this load ignores."
    )
    return BenchmarkResult([tables[0], text], build_thresholds(kinds), {"others": tables[1:]})


def _table(kind: RequestKind) -> Table:
    head = (
        "accepted / capacity",
        "p50 ms",
        "p99 ms",
        "refused per second",
        "p99 ms of refusals",
        "errors",
        "memory, MiB",
    )
    rows: list[Row] = []
    for step in kind.steps:
        measured = step.seen.load
        rows.append(
            (
                f"{step.times:.0%} of the capacity",
                measured.rate / kind.capacity.load.rate,
                measured.latency_since_sent.p50_ms,
                measured.latency_since_sent.p99_ms,
                measured.refused_rate,
                measured.refused_latency.p99_ms,
                sum(measured.errors.values()),
                mib(step.seen.anonymous_bytes),
            )
        )
    return Table((f"offered {kind.name}", *head), rows)
