"""Benchmark of fair queues: how long a small customer waits behind a large one, and the CPU cost of fairness.

Workers that need a fixed time per message drain a queue in which a few messages of a quiet customer follow many of
another customer. Then the CPU of all nodes per message is measured alternately in a plain queue and in a fair queue.
"""

import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from typing import Annotated, Any

from raftq.bench import cluster, request_scripts
from raftq.bench.cluster import Cluster
from raftq.bench.connection import Connection
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import median
from raftq.bench.thresholds import at_most

#: Label in the result table -> settings of the queue.
QUEUES: Mapping[str, dict[str, Any]] = {
    "none": {},
    "`max_leased_per_group` 3": {"max_leased_per_group": 3},
    "`fair`": {"fair": True},
}
WORKERS = 10
WORK_SECONDS = 0.045
#: Number of messages of the quiet customer.
QUIET = 3
#: Threshold for the CPU per message in a fair queue, divided by the CPU per message in a plain queue.
CPU_RATIO_MAX = 1.5
CONNECTIONS = 16
#: For the CPU measurement: messages per request, and the number of groups that they belong to.
SIZES = (1, 10, 100)
GROUPS = 10
#: Backlog sizes, in messages, at which the CPU is measured.
WAITING = (0, 20_000)


def run(
    folder: Path,
    *,
    messages: Annotated[int, "of the large customer"] = 600,
    rounds: Annotated[int, "of alternating measurements"] = 5,
    seconds: Annotated[int, "per measurement"] = 3,
) -> BenchmarkResult:
    """Measure how long a quiet customer waits behind a large one, and the CPU of a fair queue."""
    with cluster.running(folder) as nodes:
        waits = [_measure_quiet_customer(nodes, setting, settings, messages) for setting, settings in QUEUES.items()]
        for queue, settings in (("plain", {}), ("fair", {"fair": True})):
            nodes.request("PUT", f"/v1/queues/{queue}", settings)
        costs: dict[tuple[int, int], Sequence[float]] = {}
        for waiting in WAITING:
            for queue in ("plain", "fair") if waiting else ():
                _fill(nodes, queue, waiting)
            costs |= {(waiting, size): _cpu_ratios(nodes, size, rounds, seconds) for size in SIZES}
    return build_result(messages, waits, costs)


def _measure_quiet_customer(nodes: Cluster, setting: str, settings: dict[str, Any], count: int) -> Row:
    """Drain a queue with workers.

    Return a table row: the setting, the rank at which the quiet customer's first message was started, and the seconds
    until all were done.
    """
    print_progress(f"{WORKERS} workers: {setting}")
    queue = f"/v1/queues/customers-{len(settings)}-{'fair' in settings}"
    nodes.request("PUT", queue, settings)
    for customer, number in (("large", count), ("quiet", QUIET)):
        nodes.request("POST", f"{queue}/messages", {"messages": [{"body": customer, "group": customer}] * number})
    url = nodes.leader().api_url
    ready = Barrier(WORKERS + 1)

    def work(_: int) -> list[tuple[float, str]]:
        started = []
        with Connection(url) as connection:
            ready.wait()
            while leased := connection.json("POST", f"{queue}/lease", {"wait_seconds": 1})["messages"]:
                started.append((time.monotonic(), leased[0]["body"]))
                time.sleep(WORK_SECONDS)
                connection.json("POST", f"{queue}/ack", {"receipts": [leased[0]["receipt"]]})
        return started

    with ThreadPoolExecutor(WORKERS) as pool:
        working = pool.map(work, range(WORKERS))
        ready.wait()
        start = time.monotonic()
        started = sorted(one for some in working for one in some)
    first = next(at for at, (_, customer) in enumerate(started, 1) if customer == "quiet")
    return setting, first, started[-1][0] + WORK_SECONDS - start


def _fill(nodes: Cluster, queue: str, count: int) -> None:
    for _ in range(count // 1_000):
        nodes.request("POST", f"/v1/queues/{queue}/messages", request_scripts.messages(1_000, groups=GROUPS))


def _cpu_ratios(nodes: Cluster, size: int, rounds: int, seconds: int) -> Sequence[float]:
    """Return, for each round, the CPU of all nodes per message in a fair queue divided by that in a plain queue."""
    print_progress(f"CPU of messages in requests of {size}")

    def cpu_us(queue: str) -> float:
        script = request_scripts.cycle(queue, size, groups=GROUPS)
        return nodes.run_load(script, connections=CONNECTIONS, seconds=seconds).cpu_us

    pairs = [(cpu_us("plain"), cpu_us("fair")) for _ in range(rounds)]
    return [fair / plain for plain, fair in pairs]


def build_result(count: int, waits: Sequence[Row], costs: Mapping[tuple[int, int], Sequence[float]]) -> BenchmarkResult:
    """`costs` has the CPU ratio of each round, by the number of waiting messages and of messages per request."""
    scenario = (
        f"The queue contains {count:,} messages of one customer, followed by {QUIET} messages of a second customer. "
        f"{WORKERS} workers lease one message at a time, and need {WORK_SECONDS * 1000:.0f} ms for each."
    )
    method = (
        f"The CPU time is the sum of all nodes from enqueue to ack, with {CONNECTIONS} connections and {GROUPS} "
        f"groups. {describe_rounds(len(next(iter(costs.values()))))}"
    )
    *_, (_, first, _) = waits
    assert isinstance(first, int)
    thresholds = [at_most("start of the quiet customer in a fair queue", first, WORKERS + 1, "th")]
    thresholds += [
        at_most(f"CPU in requests of {size} while {waiting:,} wait", median(ratios), CPU_RATIO_MAX, "times plain")
        for (waiting, size), ratios in costs.items()
    ]
    return BenchmarkResult(
        [
            Table(("setting", "position at which the second customer starts", "seconds until all are done"), waits),
            scenario,
            Table(
                ("waiting messages", "messages per request", "CPU time of a fair queue / a plain queue"),
                [(*key, with_range(ratios)) for key, ratios in costs.items()],
            ),
            method,
        ],
        thresholds,
    )
