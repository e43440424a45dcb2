"""The last part of `make bench NAME=peers`: raftq, RabbitMQ and NATS with JSON bodies of everyday sizes."""

from pathlib import Path
from typing import Annotated, Final

from raftq.bench.broker_comparison import SYSTEMS, Results, alternating_systems, ratios
from raftq.bench.brokers import run_load
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import median
from raftq.bench.thresholds import at_most

#: Name of the row -> KiB of a body, and arguments of the load generator.
SCENARIOS: Final = {
    "2 KiB, single enqueues on 16 connections": (2, ("-connections=16",)),
    "20 KiB, single enqueues on 16 connections": (20, ("-connections=16",)),
    "2 KiB, enqueue, deliver, ack, 100 per request": (2, ("-kind=cycle", "-bulk=100")),
}


def run(
    folder: Path, *, rounds: Annotated[int, "over all systems"] = 5, seconds: Annotated[float, "per measurement"] = 2.0
) -> BenchmarkResult:
    """Compare raftq with RabbitMQ and NATS, with JSON bodies of 2 and 20 KiB."""
    results: Results = {name: {system: [] for system in SYSTEMS} for name in SCENARIOS}

    def measure(system: str, command: list[str]) -> None:
        for at, (name, (kib, load)) in enumerate(SCENARIOS.items()):
            print_progress(f"  {name}")
            results[name][system].append(run_load([*command, *load, "-ids"], f"json-{at}", json_kib=kib))

    alternating_systems(folder, rounds, seconds, measure)
    return build_result(rounds, results)


def build_result(rounds: int, results: Results) -> BenchmarkResult:
    rates: list[Row] = []
    costs: list[Row] = []
    thresholds = []
    for name, by_system in results.items():
        own = by_system["raftq"]
        cpu_ratios = ratios(by_system, "cpu_seconds")
        measured_mb = 10_000 * SCENARIOS[name][0] * 1024 / 1e6
        rates.append((name, *map(with_range, ratios(by_system, "rate")), median(one["rate"] for one in own)))
        costs.append(
            (name, *map(with_range, cpu_ratios), median(one["cpu_seconds"] for one in own) * 1e3 / measured_mb)
        )
        thresholds.append(at_most(f"{name}: CPU time", median(cpu_ratios[1]), 1.0, "relative to NATS"))
    compared = "raftq / RabbitMQ", "raftq / NATS"
    parts = (
        Table(("throughput (higher is better)", *compared, "raftq's messages per second"), rates),
        Table(("CPU time of all nodes (lower is better)", *compared, "raftq's ms per MB"), costs),
        (
            "The method is the same as above, with ids. Each body is a shop's order with line items. raftq validates "
            f"the JSON and archives it, while RabbitMQ and NATS treat it as bytes. {describe_rounds(rounds)}"
        ),
    )
    return BenchmarkResult(parts, thresholds, {"results": results})
