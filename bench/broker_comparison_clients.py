"""`make bench NAME=clients`, a part of `peers`: each system's Python client, and syncs as slow as on cloud disks."""

from functools import partial
from pathlib import Path
from typing import Annotated, Final

from raftq.bench import brokers
from raftq.bench.broker_comparison import SYSTEMS, Results, alternating_systems, ratios
from raftq.bench.brokers import Load
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import median

LOADS: Final = {
    "python": Load("Python, single enqueues", ("-kind=enqueue",), in_python=True),
    "python-worker": Load("Python, prefetching worker", ("-kind=worker",), in_python=True),
    "slow-python": Load("Python, single enqueues, slow syncs", ("-kind=enqueue",), in_python=True, slow_syncs=True),
    "slow-python-worker": Load(
        "Python, prefetching worker, slow syncs", ("-kind=worker",), in_python=True, slow_syncs=True
    ),
    "slow-1": Load("1 connection, slow syncs", ("-connections=1",), slow_syncs=True),
    "slow-32": Load("32 connections, slow syncs", ("-connections=32",), slow_syncs=True),
    "slow-workers": Load(
        "32 workers, one job at a time, slow syncs", ("-kind=workers", "-connections=32"), slow_syncs=True
    ),
}


def run(
    folder: Path, *, rounds: Annotated[int, "over all systems"] = 5, seconds: Annotated[float, "per measurement"] = 2.0
) -> BenchmarkResult:
    """Compare raftq with RabbitMQ and NATS, with their Python clients, and with syncs that take 2 ms longer."""
    results: Results = {load.name: {system: [] for system in SYSTEMS} for load in LOADS.values()}

    def measure(slow_syncs: bool, system: str, command: list[str]) -> None:
        for key, load in LOADS.items():
            if load.slow_syncs == slow_syncs:
                result = load.run(command, key)
                print_progress(f"  {load.name}: {result['rate']:,.0f} per second")
                results[load.name][system].append(result)

    for slow_syncs in (False, True):
        alternating_systems(folder, rounds, seconds, partial(measure, slow_syncs), slow_syncs=slow_syncs)
    return build_result(rounds, results, brokers.python_clients())


def build_result(rounds: int, results: Results, clients: list[str]) -> BenchmarkResult:
    rows: list[Row] = [
        (name, *map(with_range, ratios(by_system, "rate")), median(each["rate"] for each in by_system["raftq"]))
        for name, by_system in results.items()
    ]
    head = "throughput (higher is better)", "raftq / RabbitMQ", "raftq / NATS", "raftq's messages per second"
    method = (
        f"With slow syncs, each sync of each system takes {brokers.SYNC_DELAY_MS} ms longer, as on a cloud disk. "
        "Python sends one confirmed enqueue after the other: with raftq's blocking `enqueue`, with pika, and with "
        "nats-py. The prefetching worker is one asyncio process with an empty handler: raftq's `Worker` with a "
        "concurrency of 32, aio-pika with a prefetch of 100, and nats-py with fetches of 100. raftq's worker sends its "
        "acks in bulk and gets them confirmed, while the others send each ack without a confirmation. The clients are "
        f"{', '.join(clients)}. The other rows use the load generator in Go. {describe_rounds(rounds)}"
    )
    return BenchmarkResult((Table(head, rows), method), [], {"results": results})
