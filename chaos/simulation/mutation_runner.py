"""Runs the simulator's mutation tests (`make planted-bugs`): for each deliberate bug in `mutations`, it runs seeds
until a checker finds the bug.

A trial is a mutation with a seed known to find it. If that seed no longer finds it, all seeds from 0 up to `SEEDS_MAX`
are tried. Control trials then run the successful seeds on the unmodified code, and must find nothing, which shows that
each failure was caused by its mutation. Each trial runs in its own process, which changes the source before importing
it.
"""

import multiprocessing
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from typing import Final, NamedTuple

import click
import msgspec

from raftq.chaos.simulation import mutations, seed_runner
from raftq.chaos.simulation.run_results import Options, Result
from raftq.common.cpu_cores import usable_cores

#: Number of seeds tried before a mutation counts as missed.
SEEDS_MAX: Final = 60
#: A node that crashes with one of these exceptions shows that the mutation no longer fits the code around it, for
#: example after a rename. That does not count as finding the mutation.
_OUTDATED_ERRORS: Final = ("AttributeError(", "NameError(", "TypeError(")


class Trial(NamedTuple):
    name: str
    options: Options
    #: The seed to try first, which is known to have found the mutation.
    seed: int = 0
    #: For a control trial, the seeds to run on the unmodified code, where they must find nothing. Empty for a mutation
    #: trial.
    control: tuple[int, ...] = ()

    @property
    def seeds(self) -> Iterator[int]:
        if self.control:
            yield from self.control
            return
        yield self.seed
        yield from (seed for seed in range(SEEDS_MAX) if seed != self.seed)


class TrialResult(NamedTuple):
    trial: Trial
    result: Result | None
    tried: int

    @property
    def passed(self) -> bool:
        """Whether the trial had the expected result: its mutation was found, or it is a control that found nothing."""
        failure = None if self.result is None else self.result.failure
        if failure is None:
            return bool(self.trial.control)
        return not self.trial.control and not any(error in failure.details for error in _OUTDATED_ERRORS)

    @property
    def line(self) -> str:
        failure = None if self.result is None else self.result.failure
        name = self.trial.name
        if failure is None or self.result is None:
            return f"{'ok    ' if self.passed else 'MISSED'} {name}: nothing on {self.tried} seeds"
        command = self.trial.options.command(self.result.seed)
        summary = f"{name}: {failure.invariant}, after {failure.at:.1f} s of `{command}`"
        return f"ok     {summary}" if self.passed else f"BAD    {summary}: {failure.details}"


def mutation_trials() -> list[Trial]:
    return [
        Trial(mutation.name, Options(mutation=mutation.name, weather=mutation.weather), mutation.seed)
        for mutation in mutations.MUTATIONS.values()
    ]


def control_trials(outcomes: Sequence[TrialResult]) -> list[Trial]:
    """Return control trials that rerun the successful seeds on the unmodified code.

    Seeds with equal options share one trial.
    """
    trials: dict[str, Trial] = {}
    for outcome in outcomes:
        if outcome.result is not None and outcome.passed:
            options = msgspec.structs.replace(outcome.trial.options, mutation=None)
            name = f"control: {_conditions(options)}"
            seeds = {outcome.result.seed, *(trials[name].control if name in trials else ())}
            trials[name] = Trial(name, options, control=tuple(sorted(seeds)))
    return list(trials.values())


def _conditions(options: Options) -> str:
    conditions = ["unchanged engine"]
    conditions += [f"{options.nodes} nodes"] if options.nodes is not None else []
    conditions += [f"{options.weather} weather"] if options.weather is not None else []
    return ", ".join(conditions)


def run_trial(trial: Trial) -> TrialResult:
    """Run the seeds of `trial` until one fails. Must run in a fresh process, because it rewrites modules at import."""
    seed_runner.prepare(trial.options)
    tried = 0
    result = None
    for seed in trial.seeds:
        tried += 1
        result = seed_runner.run(seed, trial.options)
        if result.failure is not None:
            break
    return TrialResult(trial, result, tried)


def run(wanted: Sequence[Trial], jobs: int, report: Callable[[TrialResult], None]) -> list[TrialResult]:
    """Run the trials in `jobs` processes, and return the results in the order of `wanted`.

    `report` is called as each trial finishes.
    """
    context = multiprocessing.get_context("spawn")
    outcomes: dict[str, TrialResult] = {}
    with ProcessPoolExecutor(jobs, context, max_tasks_per_child=1) as pool:
        for future in as_completed([pool.submit(run_trial, trial) for trial in wanted]):
            outcome = future.result()
            outcomes[outcome.trial.name] = outcome
            report(outcome)
    return [outcomes[trial.name] for trial in wanted]


@click.command()
@click.option("--name", "names", multiple=True, help="Run only mutations whose name contains this.")
@click.option("--jobs", type=int, help="Number of processes.  [default: one per core]")
def main(names: tuple[str, ...], jobs: int | None) -> None:
    """Run mutations until the simulator finds them. Exits with 1 if one is missed or a control finds something."""
    wanted = [trial for trial in mutation_trials() if not names or any(name in trial.name for name in names)]
    jobs = jobs or usable_cores()
    began = time.perf_counter()
    outcomes = run(wanted, jobs, lambda outcome: click.echo(outcome.line))
    outcomes += run(control_trials(outcomes), jobs, lambda outcome: click.echo(outcome.line))
    failed = [outcome for outcome in outcomes if not outcome.passed]
    click.echo(f"{len(outcomes) - len(failed)} of {len(outcomes)} passed in {time.perf_counter() - began:.0f} s")
    if failed:
        click.echo("failed: " + ", ".join(outcome.trial.name for outcome in failed))
        sys.exit(1)


if __name__ == "__main__":
    main()
