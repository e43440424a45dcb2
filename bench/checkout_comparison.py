"""`make bench NAME=versus SOURCE=FOLDER`: decides whether this checkout is faster than another.

The speed of a shared machine changes by tens of percent within seconds, and two starts of the same code differ too. So
the clusters of all checkouts run side by side, each load visits them in turn for a short time, the order changes with
each round, and the clusters are replaced after a few rounds. The loads and the Python come from `brokers`.
"""

import math
import random
import statistics
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Annotated, Final

from raftq.bench import bodies, broker_comparison, broker_comparison_clients, brokers, system_stats
from raftq.bench.broker_comparison import Results, order, ratios
from raftq.bench.broker_comparison_leaders import RANDOM_JOBS
from raftq.bench.brokers import Load
from raftq.bench.everyday.checkout_rows import SCENARIOS
from raftq.bench.report import BenchmarkResult, Row, Table, print_progress
from raftq.bench.system_stats import median
from raftq.common.percentiles import percentile

THIS: Final = "this checkout"
_ROUNDS_PER_START: Final = 6
_RESAMPLES: Final = 2000
#: A key of the results -> the heading of its column.
_RATIOS: Final = {
    "rate": "rate",
    "cpu_seconds": "CPU per message",
    "leader_cpu_seconds": "leader's CPU per message",
    "written_bytes": "bytes written per message",
}


LOADS: Final = {
    "1": Load("1 connection", ("-connections=1",)),
    "256": Load("256 connections", ("-connections=256",)),
    "workers": Load("32 workers, one job at a time", ("-kind=workers", "-connections=32")),
    "random-jobs": RANDOM_JOBS,
    "2": Load("JSON of 2 KiB", ("-kind=cycle", "-bulk=100"), json_kib=2),
    "20": Load("JSON of 20 KiB", ("-kind=cycle", "-bulk=12"), json_kib=20),
    "250": Load("JSON of 250 KiB", ("-kind=cycle", "-bulk=1"), json_kib=250),
    "varied-20": Load("Varied JSON of 20 KiB", ("-kind=cycle", "-bulk=12"), json_kib=20, body=bodies.varied_order),
    "varied-250": Load("Varied JSON of 250 KiB", ("-kind=cycle", "-bulk=1"), json_kib=250, body=bodies.varied_order),
    "random-20": Load("Incompressible 20 KiB", ("-kind=cycle", "-bulk=12"), json_kib=20, body=bodies.ciphertext),
    "random-250": Load("Incompressible 250 KiB", ("-kind=cycle", "-bulk=1"), json_kib=250, body=bodies.ciphertext),
    "paced": Load("100 jobs a second", ("-kind=paced", "-connections=4", "-two-requests"), json_kib=2),
    "python-paced": Load("Python, 100 jobs a second", ("-kind=paced",), json_kib=2, in_python=True),
    **broker_comparison_clients.LOADS,
}
_ROWS: Final = ",".join([*LOADS, *SCENARIOS])


def run(
    folder: Path,
    *,
    source: Annotated[str, "other checkouts of raftq, separated by commas; without one, this shows the noise"] = "",
    rounds: Annotated[int, "over all checkouts"] = 24,
    seconds: Annotated[float, "per measurement"] = 1.0,
    rows: Annotated[str, "to measure"] = _ROWS,
) -> BenchmarkResult:
    """Compare the rates of this checkout and others, with confidence intervals."""
    keys = rows.split(",")
    if not set(keys) <= {*LOADS, *SCENARIOS}:
        raise SystemExit(f"--rows is {rows!r}: choose from {_ROWS}")
    loads = [LOADS[key] for key in keys if key in LOADS]
    checkouts = {THIS: brokers.CHECKOUT}
    if source:
        checkouts |= {name: brokers.find_checkout(name) for name in source.split(",")}
    else:
        checkouts["itself"] = brokers.CHECKOUT
    results: Results = {load.name: {name: [] for name in checkouts} for load in loads}
    with brokers.isolated(folder, checkouts.values()) as (data, program):
        for slow_syncs in sorted({load.slow_syncs for load in loads}):
            prefix = brokers.with_slow_syncs(data) if slow_syncs else []
            chosen = [load for load in loads if load.slow_syncs == slow_syncs]
            for start, first in enumerate(range(0, rounds, _ROUNDS_PER_START)):
                with ExitStack() as stack:
                    commands = {}
                    pids = {}
                    for name in order(list(checkouts), start):
                        running = stack.enter_context(brokers.running_raftq(data, prefix, checkouts[name]))
                        commands[name] = brokers.warm_up(program, "raftq", running, seconds)
                        pids[name] = running.pids
                    print_progress(f"from round {first + 1}: {'; '.join(load.name for load in chosen)}")
                    for load, number in product(chosen, range(first, min(first + _ROUNDS_PER_START, rounds))):
                        for name in order(list(commands), number):
                            before = system_stats.written_bytes(pids[name])
                            result = load.run(commands[name], "jobs", checkouts[name])
                            written = system_stats.written_bytes(pids[name]) - before
                            result["written_bytes"] = max(written, 1) / (result["rate"] * seconds)
                            results[load.name][name].append(result)
        costs = {key: _measure_scenario(key, data, checkouts, rounds, seconds) for key in keys if key in SCENARIOS}
    return build_result(rounds, seconds, results, costs)


def _measure_scenario(
    key: str, data: Path, checkouts: dict[str, Path], rounds: int, seconds: float
) -> dict[str, list[brokers.Result]]:
    results = {name: list[brokers.Result]() for name in checkouts}
    for start, first in enumerate(range(0, rounds, _ROUNDS_PER_START)):
        with ExitStack() as stack:
            measures = {}
            for name in order(list(checkouts), start):
                running = stack.enter_context(brokers.running_raftq(data, (), checkouts[name]))
                measures[name] = stack.enter_context(SCENARIOS[key].prepare(data, checkouts[name], running))

            print_progress(f"from round {first + 1}: {key}")
            for number in range(first, min(first + _ROUNDS_PER_START, rounds)):
                for name in order(list(measures), number):
                    results[name].append(measures[name](seconds, number))
    return results


def with_interval(values: Sequence[float]) -> str:
    """Format the geometric mean of the ratios, with its 95 % confidence interval from a percentile bootstrap."""
    logarithms = [math.log(value) for value in values]
    rand = random.Random(0)
    means = sorted(statistics.fmean(rand.choices(logarithms, k=len(values))) for _ in range(_RESAMPLES))
    low, high = (math.exp(percentile(means, share)) for share in (0.025, 0.975))
    return f"{statistics.geometric_mean(values):.2f} ({low:.2f} to {high:.2f})"


def build_result(rounds: int, seconds: float, results: Results, costs: Results) -> BenchmarkResult:
    """`results` has the rounds of `LOADS` by their names, and `costs` the rounds of `SCENARIOS` by their keys."""
    parts: list[Table | str] = []
    if results:
        parts += _rate_tables(results)
    if costs:
        parts += _cost_tables(costs)
    method = f"Each ratio is the geometric mean of {rounds} rounds of {seconds:g} s, with its 95 % confidence interval."
    return BenchmarkResult([*parts, method], [], {"results": results, "costs": costs})


def _cost_tables(costs: Results) -> list[Table | str]:
    def row(scenario: str, key: str, other: str) -> Row:
        by_checkout = costs[scenario]
        [compared] = ratios(by_checkout, key, (THIS, other))
        values = (median(result[key] for result in by_checkout[name]) for name in (THIS, other))
        return SCENARIOS[scenario].rows[key], with_interval(compared), *values

    _, *others = next(iter(costs.values()))
    cells = [(scenario, key) for scenario in costs for key in SCENARIOS[scenario].rows]
    head = "ratio (lower is better)", "this", "other"
    tables = [Table((f"this / {other}", *head), [row(*cell, other) for cell in cells]) for other in others]
    return [*tables, " ".join(SCENARIOS[scenario].method for scenario in costs)]


def _rate_tables(results: Results) -> list[Table | str]:
    def row(scenario: str, other: str) -> Row:
        by_checkout = results[scenario]
        compared = (ratios(by_checkout, key, (THIS, other))[0] for key in _RATIOS)
        cores = (broker_comparison.busy_cores(by_checkout[name]) for name in (THIS, other))
        return scenario, *map(with_interval, compared), *cores, median(each["rate"] for each in by_checkout[THIS])

    _, *others = next(iter(results.values()))
    head = *_RATIOS.values(), "busy cores", "other's busy cores", "per second"
    tables = [Table((f"this / {other}", *head), [row(scenario, other) for scenario in results]) for other in others]
    method = (
        "Busy cores count the three nodes, without the load generator. The bytes are those that the nodes write during "
        "a round, without the file system's journal."
    )
    return [*tables, method]
