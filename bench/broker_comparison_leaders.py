"""`make bench NAME=leaders`, a part of `peers`: single jobs when each system's leader has a core of its own."""

from pathlib import Path
from typing import Annotated, Final

from raftq.bench.broker_comparison import SYSTEMS, Results, alternating_systems, ratios
from raftq.bench.brokers import IMAGE_PYTHON, Load
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import median

_WORKERS: Final = ("-kind=workers", "-connections=32", "-one-leader")
RANDOM_JOBS: Final = Load("32 workers, jobs of 0 to 10 ms", (*_WORKERS, "-job=5ms"))
LOADS: Final = [
    Load(f"{load.name}, {cores}", (*load.arguments, *flags))
    for load in (Load("32 workers, empty jobs", _WORKERS), RANDOM_JOBS)
    for cores, flags in (("shared cores", ()), ("own core", ("-own-core",)))
]


def run(
    folder: Path, *, rounds: Annotated[int, "over all systems"] = 5, seconds: Annotated[float, "per measurement"] = 2.0
) -> BenchmarkResult:
    """Compare the leaders of raftq, RabbitMQ and NATS, with workers that take one job at a time."""
    results: Results = {load.name: {system: [] for system in SYSTEMS} for load in LOADS}

    def measure(system: str, command: list[str]) -> None:
        for at, load in enumerate(LOADS):
            result = load.run(command, f"leaders-{at}")
            print_progress(f"  {load.name}: {result['rate']:,.0f} per second")
            results[load.name][system].append(result)

    alternating_systems(folder, rounds, seconds, measure)
    return build_result(rounds, results)


def build_result(rounds: int, results: Results) -> BenchmarkResult:
    def typical(name: str, system: str, figure: str) -> float:
        return median(each[figure] for each in results[name][system])

    rates: list[Row] = [
        (name, *map(with_range, ratios(results[name], "rate")), typical(name, "raftq", "rate")) for name in results
    ]
    # A result has the seconds for 10,000 jobs.
    times: list[Row] = [
        (name, *(typical(name, system, "leader_cpu_seconds") * 100 for system in SYSTEMS)) for name in results
    ]
    parts: tuple[Table | str, ...] = (
        Table(("throughput (higher is better)", "raftq / RabbitMQ", "raftq / NATS", "raftq's jobs per second"), rates),
        Table(("leader's CPU time per job, in µs", "raftq", "RabbitMQ", "NATS"), times),
        (
            "Each worker takes one job at a time, and only raftq confirms its ack. With its own core, the leader has "
            "exactly one, and the followers and the load generator share the others. On two cores, they can then be "
            "the limit. One node of NATS leads both the stream and its consumer. A job sleeps for a uniformly random "
            f"time. raftq runs on the Python {IMAGE_PYTHON} of its image. {describe_rounds(rounds)}"
        ),
    )
    return BenchmarkResult(parts, [], {"results": results})
