"""`make chaos NAME=mutations`: run nodes with deliberate bugs until a checker finds each, and the same runs without
bugs, which must pass. Writes a table to chaos/DESIGN.md."""

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Final, NamedTuple

import click

from raftq.chaos.checkers import Analysis, check
from raftq.chaos.plan import Plan
from raftq.chaos.run import run
from raftq.chaos.run_matrix import write_table
from tests.chaos.mutations import MUTATIONS, Mutation
from tests.chaos.power_cut_nemesis import power
from tests.power.mount import why_not

#: Runs per bug.
RUNS_MAX: Final = 5
BEGIN: Final = "<!-- chaos mutations: begin -->"
END: Final = "<!-- chaos mutations: end -->"


class Detection(NamedTuple):
    mutation: Mutation
    #: Seed of the run that found the bug, or None.
    seed: int | None
    #: Checkers that found it, and the message of the first one.
    by: list[str]
    says: str

    @property
    def row(self) -> str:
        run = f"{self.mutation.workload}, {self.mutation.nemesis}, {self.seed}"
        return f"| {self.mutation.name} | {run} | {', '.join(self.by)} |"


def run_once(mutation: Mutation, seed: int, *, unmodified: bool) -> Analysis:
    """Run correct or broken nodes once. The history is checked even if the nodes did not recover."""
    nemeses = (mutation.nemesis,)
    plan = Plan(workload=mutation.workload, nemeses=nemeses, cluster="local", seconds=mutation.seconds, seed=seed)
    with tempfile.TemporaryDirectory(prefix="raftq-mutations-") as name, ExitStack() as stack:
        folder = Path(name, "run")
        if mutation.nemesis == "power":
            stack.enter_context(power(Path(name, "disk"), folder))
        else:
            folder.mkdir()
        if not unmodified:
            stack.enter_context(_environment(mutation.environment()))
        try:
            if any(edit.module.startswith(("client.", "worker.")) for edit in mutation.edits):
                # This process has already imported the correct client and worker.
                with ProcessPoolExecutor(1, get_context("spawn")) as pool:
                    pool.submit(_run, plan, folder).result()
            else:
                _run(plan, folder)
        except (TimeoutError, AssertionError) as error:
            click.echo(f"  the run broke off: {type(error).__name__} {error}")
        return check(folder / "history.jsonl")


def _run(plan: Plan, folder: Path) -> None:
    asyncio.run(run(plan, folder, lambda _: None))


@contextmanager
def _environment(variables: dict[str, str]) -> Iterator[None]:
    """Set environment variables, which the nodes inherit."""
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


def detect(mutation: Mutation) -> Detection:
    """Repeat until a run finds the bug, at most RUNS_MAX times."""
    for seed in range(mutation.seed, mutation.seed + RUNS_MAX):
        analysis = run_once(mutation, seed, unmodified=False)
        violated = {name: verdict for name, verdict in analysis.verdicts.items() if verdict.outcome == "violated"}
        if violated:
            return Detection(mutation, seed, list(violated), next(iter(violated.values())).says)
    return Detection(mutation, None, [], "")


@click.command()
@click.option("--name", help="Only those with this in their name.")
@click.option("--page", type=click.Path(path_type=Path, dir_okay=False), help="Write the table into this page.")
def main(name: str | None, page: Path | None) -> None:
    """Run nodes with each bug until a checker finds it. Exits with 1 if one is missed, or if correct nodes fail."""
    chosen = [each for each in MUTATIONS if name is None or name in each.name]
    if any(each.nemesis == "power" for each in chosen) and (why := why_not()) is not None:
        raise click.ClickException(f"the power cannot be cut here: {why}")
    bad, rows = 0, []
    for mutation in chosen:
        began = time.monotonic()
        detection = detect(mutation)
        result = "UNSEEN" if detection.seed is None else f"seed {detection.seed}: {detection.by}: {detection.says}"
        click.echo(f"{mutation.name}: {result}")
        if detection.seed is not None:
            control = run_once(mutation, detection.seed, unmodified=True)
            click.echo(f"  unmodified: {control.outcome}, in {time.monotonic() - began:.0f} s together")
            for verdict in control.verdicts.values():
                click.echo(f"    {verdict.says}" if verdict.outcome != "valid" else "", nl=verdict.outcome != "valid")
        bad += detection.seed is None or control.outcome != "valid"
        rows.append(detection.row)
    if page is not None and not bad:
        head = ["| bug | workload, nemesis, seed | found by |", "|---|---|---|"]
        write_table(page, [*head, *rows], BEGIN, END)
    sys.exit(min(bad, 1))


if __name__ == "__main__":
    main()
