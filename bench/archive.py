"""Benchmarks of the archive: its cost in throughput, and the time to list its latest page at two sizes."""

import time
from pathlib import Path
from typing import Annotated, Final

from raftq.bench import cluster, request_scripts
from raftq.bench.cluster import Cluster, Measurement
from raftq.bench.connection import BenchmarkError, Connection
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import median
from raftq.bench.thresholds import at_least, at_most

#: Name of a scenario -> messages in each enqueue, lease and ack.
SCENARIOS: Final = {"single": 1, "bulk of 100": 100}
CONNECTIONS: Final = 32
_REQUESTS: Final = 50


def run_cost(
    folder: Path,
    *,
    seconds: Annotated[int, "per measurement"] = 5,
    rounds: Annotated[int, "with and without the archive"] = 3,
) -> BenchmarkResult:
    """Measure enqueue, lease and ack with and without the archive."""
    found: dict[tuple[str, str], list[Measurement]] = {}
    for number in range(rounds):
        for keep in ("0", "1d")[:: -1 if number % 2 else 1]:
            print_progress(f"round {number + 1}, archive_seconds={keep}")
            with cluster.running(folder, environment={"RAFTQ_ARCHIVE_SECONDS": keep}) as nodes:
                for name, count in SCENARIOS.items():
                    script = request_scripts.cycle(f"jobs-{count}", count)
                    measured = nodes.run_load(script, connections=CONNECTIONS, seconds=seconds)
                    measured.load.require_success()
                    found.setdefault((name, keep), []).append(measured)
                if any(node.metric("raftq_archive_lost_entries_total") for node in nodes.nodes()):
                    raise BenchmarkError(
                        "the archive dropped records, so its cost is too low: use a faster or emptier disk"
                    )
    rows: list[Row] = []
    thresholds = []
    for name in SCENARIOS:
        pairs = list(zip(found[name, "0"], found[name, "1d"], strict=True))
        rates = [on.load.rate / off.load.rate for off, on in pairs]
        rows.append((name, with_range(rates), with_range(on.cpu_us / off.cpu_us for off, on in pairs)))
        thresholds.append(at_least(name, median(rates), 0.9, "of the rate without the archive"))
    head = ("enqueue, lease and ack", "throughput with / without the archive", "CPU time with / without the archive")
    return BenchmarkResult((Table(head, rows), describe_rounds(rounds)), thresholds)


def run_listing(folder: Path, *, messages: Annotated[int, "in the larger archive"] = 4_000_000) -> BenchmarkResult:
    """Measure the time to list the latest page of a small and of a ten times larger archive."""
    rows = []
    with cluster.running(
        folder, 1, environment={"RAFTQ_ARCHIVE_SECONDS": "1d", "RAFTQ_ARCHIVE_BYTES": "4GiB"}
    ) as nodes:
        nodes.request("POST", "/v1/queues/quiet/messages", request_scripts.messages(100))
        leased = nodes.request("POST", "/v1/queues/quiet/lease", {"max": 100})["messages"]
        nodes.request("POST", "/v1/queues/quiet/ack", {"receipts": [message["receipt"] for message in leased]})
        for wanted in (messages // 10, messages):
            print_progress(f"archiving {wanted:,} messages")
            while (count := _archived(nodes)) < wanted:
                nodes.run_load(request_scripts.cycle("busy", 100), connections=4, seconds=1).load.require_success()
            rows.append((count, _listing_ms(nodes, "busy"), _listing_ms(nodes, "quiet")))
    small, large = rows
    thresholds = [
        at_most(f"latest page of the {name} queue", large[column] / small[column], 1.5, "times as long")
        for column, name in ((1, "busy"), (2, "quiet"))
    ]
    table = Table(("archived messages", "busy queue, ms", "quiet queue, ms"), rows)
    text = (
        f"Each value is the median time of {_REQUESTS} requests for the latest 50 messages of a queue. The messages of "
        "the quiet queue are the oldest in the archive."
    )
    return BenchmarkResult((table, text), thresholds)


def _archived(nodes: Cluster) -> int:
    return sum(queue["messages"] for queue in nodes.request("GET", "/v1/archive")["queues"])


def _listing_ms(nodes: Cluster, queue: str) -> float:
    times = []
    with Connection(nodes.leader().api_url) as connection:
        for _ in range(_REQUESTS):
            started = time.perf_counter()
            page = connection.json("GET", f"/v1/queues/{queue}/archive/messages")
            times.append(1000 * (time.perf_counter() - started))
            if not page["messages"]:
                raise BenchmarkError(f"the archive has no message of {queue}")
    return median(times)
