"""`make bench NAME=costs`, a part of `sizing`: the CPU time and disk writes of a job in raftq, RabbitMQ and NATS."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final

from raftq.bench import brokers, system_stats
from raftq.bench.broker_comparison import order
from raftq.bench.brokers import Result, RunningSystem
from raftq.bench.everyday import application, programs
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress
from raftq.bench.system_stats import median

_SYSTEMS: Final = "raftq", "RabbitMQ", "NATS"
_RATES: Final = 10, 100
#: A key of the results -> the heading of its column.
_COLUMNS: Final = {
    "leader_cpu_ms": "busiest node's CPU ms",
    "nodes_cpu_ms": "all nodes' CPU ms",
    "workers_cpu_ms": "workers' CPU ms",
    "written_kb": "KB written by a node",
}


def run(
    folder: Path, *, seconds: Annotated[float, "per measurement"] = 10.0, rounds: Annotated[int, "over all systems"] = 3
) -> BenchmarkResult:
    """Compare what a job costs at everyday rates with RabbitMQ and NATS."""
    results = {(rate, name): list[Result]() for rate in _RATES for name in _SYSTEMS}
    brokers.install_peers()
    with brokers.isolated(folder, [brokers.CHECKOUT]) as (data, program):
        for number in range(rounds):
            for name in order(list(_SYSTEMS), number):
                print_progress(f"round {number + 1}: {name}")
                system = name.lower()
                with brokers.STARTERS[system](data, ()) as nodes:
                    brokers.warm_up(program, system, nodes, seconds)  # it also waits until the cluster has formed
                    with application.running(data, system, nodes.hosts, application.WEB, brokers.python()) as running:
                        for rate in _RATES:
                            results[rate, name].append(_measure(running, nodes, data, rate, seconds, seed=number))
    return build_result(results, seconds, brokers.peer_versions())


def _measure(
    running: application.Application, nodes: RunningSystem, data: Path, rate: int, seconds: float, *, seed: int
) -> Result:
    def written_bytes() -> float:
        os.sync()  # so that the writes which a system leaves to the kernel count in their own measurement
        return system_stats.device_writes(data)[1]

    before = written_bytes()
    result = running.run_on(nodes, rate, seconds, seed)
    return result | {"written_kb": (written_bytes() - before) / len(nodes.hosts) / result["jobs"] / 1000}


def build_result(
    results: Mapping[tuple[int, str], Sequence[Result]], seconds: float, versions: Mapping[str, str]
) -> BenchmarkResult:
    rows: list[Row] = [
        (f"{name}, {rate} a second", *(median(result[key] for result in measured) for key in _COLUMNS))
        for (rate, name), measured in results.items()
    ]
    method = (
        f"{application.WEB_DESCRIPTION} Each worker has {programs.SLOTS} threads, and only raftq confirms its acks. "
        f"RabbitMQ {versions['rabbitmq']} and NATS {versions['nats']} sync each job on a majority of three nodes, as "
        f"raftq does. The writes are a third of what reached the shared disk. Measurements of {seconds:g} s miss work "
        "that comes later, such as raftq's cleanup of request ids. "
        f"{describe_rounds(len(next(iter(results.values()))))}"
    )
    return BenchmarkResult((Table(("for each job", *_COLUMNS.values()), rows), method), [])
