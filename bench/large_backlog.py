"""Benchmark of large backlogs: many messages in one queue, many queues, and acks in random order.

Single requests are timed on an empty and on a full cluster, on one connection to the leader. The size of the tables is
measured with a backup, because the data file never shrinks: its free pages are reused.
"""

import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from raftq.bench import cluster, request_scripts, system_stats
from raftq.bench.connection import BenchmarkError, Connection, Request
from raftq.bench.report import BenchmarkResult, Row, Table, mib, print_progress
from raftq.bench.system_stats import MIB
from raftq.bench.thresholds import at_most

NODES = 3
QUEUE = "scale"
BATCH = 1000
IN_EACH_QUEUE = 10
#: How often each request is timed.
REPETITIONS = 300
#: Threshold for a request's latency on the full cluster, divided by its latency on the empty cluster.
SLOWDOWN_MAX = 2.0
#: Number of queues in the "empty" cluster, so that a page of the queue list is as long as in the full cluster.
QUEUES_BEFORE = 100
LEASE_SECONDS = 3600
#: Share of the messages that is acked before the second backup is measured.
FIRST_ACKED_SHARE = 0.9
#: How long to wait until sparse blocks have been rewritten, which happens about 10 s after the ack.
REWRITE_SECONDS = 20.0
SEED = 1


@dataclass(frozen=True)
class ClusterMeasurement:
    """Request latencies, memory and disk use of a cluster that is either empty or full."""

    #: Request name -> median latency in milliseconds.
    ms: dict[str, float]
    memory: system_stats.Memory
    disk_bytes: int


class Comparison(NamedTuple):
    name: str
    messages: int
    queues: int
    empty: ClusterMeasurement
    full: ClusterMeasurement


class BackupSizes(NamedTuple):
    """Size of a backup in bytes: with all messages leased, with FIRST_ACKED_SHARE of them acked, and with all acked."""

    messages: int
    leased: int
    part_acked: int
    acked: int
    #: Acks per second.
    rate: float


def run(
    folder: Path,
    *,
    messages: Annotated[int, "in one queue"] = 1_000_000,
    queues: Annotated[int, "with 10 messages each"] = 100_000,
) -> BenchmarkResult:
    """Measure many messages in one queue, many queues, and acks in random order."""
    with cluster.running(folder) as nodes:
        path = f"/v1/queues/{QUEUE}"
        empty = _measure_cluster(nodes, [path])
        print_progress(f"filling one queue with {messages:,} messages")
        nodes.request_all([("POST", f"{path}/messages", request_scripts.messages(BATCH))] * (messages // BATCH))
        one = Comparison("one queue", messages, 1, empty, _measure_cluster(nodes, [path]))
        space = measure_random_acks(nodes)
    with cluster.running(folder) as nodes:
        paths = [f"/v1/queues/q{number:06}" for number in range(queues)]
        fill: list[Request] = [("POST", f"{path}/messages", request_scripts.messages(IN_EACH_QUEUE)) for path in paths]
        nodes.request_all(fill[:QUEUES_BEFORE])
        empty = _measure_cluster(nodes, paths[:QUEUES_BEFORE])
        print_progress(f"filling {queues:,} queues")
        nodes.request_all(fill[QUEUES_BEFORE:])
        many = Comparison("many queues", queues * IN_EACH_QUEUE, queues, empty, _measure_cluster(nodes, paths))
    return build_result([one, many], space)


def _measure_cluster(nodes: cluster.Cluster, paths: Sequence[str]) -> ClusterMeasurement:
    """Time requests to queues chosen at random from `paths`, then measure memory and disk use."""
    ms = _median_latencies(nodes.leader().api_url, paths)
    return ClusterMeasurement(ms, nodes.memory(), system_stats.wait_until_stable(nodes.allocated_bytes))


def _median_latencies(url: str, paths: Sequence[str]) -> dict[str, float]:
    """Return the median latency of each kind of request, in milliseconds."""
    rng = random.Random(SEED)
    durations: dict[str, list[float]] = {}
    with Connection(url) as connection:

        def timed(request: str, method: str, path: str, content: object = None) -> Any:
            start = time.perf_counter()
            response = connection.json(method, path, content)
            durations.setdefault(request, []).append((time.perf_counter() - start) * 1e3)
            return response

        for _ in range(REPETITIONS):
            queue = rng.choice(paths)
            timed("enqueue", "POST", f"{queue}/messages", request_scripts.messages())
            leased = timed("lease", "POST", f"{queue}/lease", {"max": 1, "lease_seconds": LEASE_SECONDS})
            timed("ack", "POST", f"{queue}/ack", {"receipts": [leased["messages"][0]["receipt"]]})
            timed("stats of the queue", "GET", f"{queue}/stats")
            timed("stats of all", "GET", "/v1/stats")
            timed("list, a page of 100", "GET", "/v1/queues?limit=100")
    return {request: system_stats.median(times) for request, times in durations.items()}


def measure_random_acks(nodes: cluster.Cluster) -> BackupSizes:
    """Lease all messages of the queue and ack them in random order, measuring the size of a backup along the way."""
    with Connection(nodes.leader().api_url) as connection:

        def ack(receipts: list[str]) -> None:
            for first in range(0, len(receipts), BATCH):
                content = {"receipts": receipts[first : first + BATCH]}
                results = connection.json("POST", f"/v1/queues/{QUEUE}/ack", content)["results"]
                if any(result["status"] != "done" for result in results):
                    raise BenchmarkError("an ack of a message that is leased was not done")

        def backup_bytes() -> int:
            return len(connection.request("GET", "/v1/cluster/snapshot"))

        receipts: list[str] = []
        lease = {"max": BATCH, "lease_seconds": LEASE_SECONDS}
        while content := connection.json("POST", f"/v1/queues/{QUEUE}/lease", lease)["messages"]:
            receipts += [message["receipt"] for message in content]
        random.Random(SEED).shuffle(receipts)
        leased = backup_bytes()
        part = int(len(receipts) * FIRST_ACKED_SHARE)
        print_progress(f"acking {part:,} of {len(receipts):,} messages in no order")
        start = time.monotonic()
        ack(receipts[:part])
        rate = part / (time.monotonic() - start)
        time.sleep(REWRITE_SECONDS)
        part_acked = backup_bytes()
        ack(receipts[part:])
        time.sleep(REWRITE_SECONDS)
        return BackupSizes(len(receipts), leased, part_acked, backup_bytes(), rate)


def build_result(comparisons: Sequence[Comparison], space: BackupSizes) -> BenchmarkResult:
    states = {
        f"{one.name}, {when}": state
        for one in comparisons
        for when, state in (("empty", one.empty), ("full", one.full))
    }
    costs: list[Row] = [
        (request, *(state.ms[request] for state in states.values())) for request in comparisons[0].full.ms
    ]
    memory = ("node's memory when empty, MiB", "when full", "mapped data file in that memory")
    head = ("", "messages", "queues", *memory, "disk bytes per message")
    footprints: list[Row] = []
    thresholds = []
    for name, messages, queues, empty, full in comparisons:
        sizes = (size / NODES / MIB for size in (empty.memory.pss, full.memory.pss, full.memory.pss_file))
        disk_bytes = (full.disk_bytes - empty.disk_bytes) / messages / NODES
        footprints.append((name, messages, queues, *sizes, disk_bytes))
        times, slowest = max((full.ms[request] / empty.ms[request], request) for request in full.ms)
        what = f"{name}: {slowest}, the request that slowed down most"
        thresholds.append(at_most(what, times, SLOWDOWN_MAX, "times its latency on an empty cluster"))
    left = (space.part_acked - space.acked) / (space.leased - space.acked)
    # A rewritten block stores less than four times as many messages as are still live in it.
    thresholds.append(
        at_most("space of acked messages that is not free", left, 4 * (1 - FIRST_ACKED_SHARE), "of what they took")
    )
    text = (
        f'"Empty" means one message in one queue, or {QUEUES_BEFORE} queues with {IN_EACH_QUEUE} messages each. '
        f"{space.messages:,} leased messages take {mib(space.leased, 1)} MiB. After {FIRST_ACKED_SHARE:.0%} of them "
        f"are acked in random order, {mib(space.part_acked, 1)} MiB are left, and after all are acked, "
        f"{mib(space.acked, 1)} MiB. In random order, one connection acks {space.rate:,.0f} messages per second."
    )
    return BenchmarkResult(
        [Table(("p50 ms of a request", *states), costs), Table(head, footprints), text], thresholds, {"space": space}
    )
