"""The command `raftq simulate`: runs the deterministic cluster simulation in one process, either one seed with its
trace or many seeds.
"""

import sys
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import click
import msgspec

from raftq.chaos.simulation.containment_faults import WEATHERS
from raftq.chaos.simulation.faults import COMPRESSED, FAULT_PROFILES, MIXED
from raftq.chaos.simulation.run_results import OPERATIONS_MIN, SECONDS_MIN, Options, Result
from raftq.cli.common.option_types import Duration, Number
from raftq.cli.common.output import echo
from raftq.common.cpu_cores import usable_cores

if TYPE_CHECKING:
    from raftq.chaos.simulation.seed_runner import Run

#: Maximum number of failing seeds whose fault schedule is minimised. Further failures only have their seed printed.
_MINIMISED_MAX = 3
_UNREACHED_MAX = 200
#: Interval between progress lines if stdout is not a terminal.
_PROGRESS_SECONDS = 30.0


@click.command("simulate")
@click.option("--seed", type=int, help="Run this seed.")
@click.option("--seeds", type=int, help="Number of seeds to run.")
@click.option("--first", type=int, default=0, help="First seed of --seeds.")
@click.option("--jobs", type=int, help="Number of processes for --seeds.  [default: one per core]")
@click.option("--nodes", type=Number(1, 9), help="Number of members at the start.  [default: 3, 5 or 7, by seed]")
@click.option(
    "--seconds", type=Duration(0), default=SECONDS_MIN, show_default=True, help="Minimum simulated time with faults."
)
@click.option("--operations", type=int, default=OPERATIONS_MIN, show_default=True, help="Minimum number of operations.")
@click.option(
    "--weather",
    type=click.Choice([MIXED, COMPRESSED, *FAULT_PROFILES, *WEATHERS]),
    help="Kind of faults to inject. The last six choices give short runs.  [default: by seed]",
)
@click.option("--keep", help="Keep only these faults of the schedule: numbers such as 0,3,17, or `none`.")
@click.option(
    "--mutation", help="Plant this deliberate bug in the engine before the run (raftq.chaos.simulation.mutations)."
)
@click.option("--trace", is_flag=True, help="Print every step.")
@click.option(
    "--minimise", is_flag=True, help="After a failure, remove the faults that are not needed to reproduce it."
)
@click.option("--coverage", is_flag=True, help="Count how often each branch of the engine runs.")
def simulate(
    seed: int | None,
    seeds: int | None,
    first: int,
    jobs: int | None,
    nodes: int | None,
    seconds: float,
    operations: int,
    weather: str | None,
    keep: str | None,
    mutation: str | None,
    *,
    trace: bool,
    minimise: bool,
    coverage: bool,
) -> None:
    """Simulate a cluster under faults, and check what clients saw."""
    options = Options(
        nodes=nodes,
        seconds=seconds,
        operations=operations,
        weather=weather,
        keep=_parse_fault_indexes(keep),
        mutation=mutation,
        coverage=coverage,
    )
    if (seed is None) == (seeds is None):
        raise click.UsageError("add either --seed or --seeds")
    if seed is not None:
        failed = _run_seed(seed, options, trace=trace, minimise=minimise)
    else:
        failed = _run_seeds(range(first, first + (seeds or 0)), options, jobs or usable_cores())
    if failed:
        raise SystemExit(1)


def _parse_fault_indexes(keep: str | None) -> list[int] | None:
    if keep is None:
        return None
    try:
        return [] if keep == "none" else sorted({int(index) for index in keep.split(",")})
    except ValueError as error:
        raise click.UsageError(f"--keep takes numbers of faults in the schedule, such as 0,3,17: {error}") from error


def _run_seed(seed: int, options: Options, *, trace: bool, minimise: bool) -> bool:
    from raftq.chaos.simulation import seed_runner

    seed_runner.prepare(options)
    started_at = time.perf_counter()
    result = seed_runner.run(seed, options, echo if trace else None)
    _print_result(result, time.perf_counter() - started_at)
    if result.failure is None:
        _print_branches(result.branches)
        return False
    if minimise:
        _print_failure(_minimise_failure(result, seed_runner.run))
    return True


def _print_result(result: Result, elapsed: float) -> None:
    injected = sum(1 for index in result.kept if result.schedule[index].at <= result.seconds)
    echo(
        f"seed {result.seed}: {result.seconds:.1f} simulated seconds, {result.steps} steps, {result.operations} "
        f"operations, {injected} of {len(result.schedule)} faults, in {elapsed:.1f} s; trace {result.trace_hash}"
    )
    if result.failure is None:
        echo("no violation")
    else:
        echo(f"VIOLATION of {result.failure.invariant} at {result.failure.at:.3f}: {result.failure.details}")


def _minimise_failure(result: Result, run: Run) -> Result:
    from raftq.chaos.simulation.minimise import minimise

    return minimise(result, run)


def _print_failure(result: Result) -> None:
    assert result.failure is not None
    echo(f"seed {result.seed}: {result.failure.invariant} at {result.failure.at:.3f}: {result.failure.details}")
    for index in result.kept:
        echo(f"  {index:>3}  {result.schedule[index]}")
    echo(f"  replay: {msgspec.structs.replace(result.options, coverage=False).command(result.seed)} --trace")


def _run_seeds(seeds: Sequence[int], options: Options, jobs: int) -> bool:
    from raftq.chaos.simulation import seed_runner

    started_at = printed_at = time.perf_counter()
    results: list[Result] = []
    interrupted = False
    try:
        with click.progressbar(length=len(seeds), label=f"{len(seeds)} seeds", show_pos=True) as progress:
            for result in seed_runner.run_many(seeds, options, jobs):
                results.append(result)
                if result.failure is not None:
                    echo(f"\nseed {result.seed}: {result.failure.invariant}: {result.failure.details}")
                progress.update(1)
                if not sys.stdout.isatty() and time.perf_counter() - printed_at > _PROGRESS_SECONDS:
                    printed_at = time.perf_counter()
                    echo(f"{len(results)} of {len(seeds)} after {printed_at - started_at:.0f} s")
    except KeyboardInterrupt:
        interrupted = True
        echo(f"\ninterrupted after {len(results)} of {len(seeds)} seeds")
    elapsed = time.perf_counter() - started_at
    failures = sorted((result for result in results if result.failure is not None), key=lambda result: result.seed)
    _print_totals(results, elapsed, jobs)
    if options.coverage:
        _print_branches(_sum_counts(result.branches for result in results))
    if failures:
        failed = ", ".join(str(failure.seed) for failure in failures)
        echo(f"\n{len(failures)} of {len(results)} seeds failed: {failed}")
        seed_runner.prepare(msgspec.structs.replace(options, coverage=False))
        for failure in failures[:_MINIMISED_MAX]:
            _print_failure(_minimise_failure(failure, seed_runner.run))
    return bool(failures) or interrupted


def _print_totals(results: list[Result], elapsed: float, jobs: int) -> None:
    simulated = sum(result.seconds for result in results)
    operations = sum(result.operations for result in results)
    echo(
        f"\n{len(results)} seeds in {elapsed:.1f} s on {jobs} processes: {len(results) / elapsed:.2f} seeds/s, "
        f"{simulated / elapsed:.0f} simulated s per s, {operations} operations, "
        f"{sum(run.steps for run in results)} steps"
    )
    echo("\nfaults and events, with the number of seeds that had them:")
    counts = _sum_counts(result.faults for result in results)
    seeds = Counter(kind for result in results for kind, count in result.faults.items() if count)
    for kind in sorted(counts):
        echo(f"  {kind:<26} {counts[kind]:>9} {seeds[kind]:>7}")


def _print_branches(counts: dict[str, int]) -> None:
    if not counts:
        return
    unreached = [branch for branch, count in counts.items() if not count]
    echo(f"\n{len(counts) - len(unreached)} of {len(counts)} branches of the engine ran; the rarest:")
    rare = sorted((count, branch) for branch, count in counts.items() if count)[:20]
    for count, branch in rare:
        echo(f"  {count:>9}  {branch[:110]}")
    echo(f"did not run: {len(unreached)}")
    for branch in unreached[:_UNREACHED_MAX]:
        echo(f"             {branch[:110]}")


def _sum_counts(all_counts: Iterable[dict[str, int]]) -> dict[str, int]:
    total: Counter[str] = Counter()
    for counts in all_counts:
        total.update(counts)
    return dict(total)
