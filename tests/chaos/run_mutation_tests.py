"""`make chaos-teeth`: run nodes with deliberate errors until a check finds each, and the same runs without errors,
which must pass. Writes a table to chaos/DESIGN.md."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import click

from raftq.chaos.checkers import Analysis, check
from raftq.chaos.plan import Plan
from raftq.chaos.run import run
from raftq.chaos.run_matrix import write_table
from tests.chaos.mutations import BREAKS, Break
from tests.chaos.power_cut_nemesis import power
from tests.power.mount import why_not

#: Runs per error, and their seconds of faults.
RUNS_MAX: Final = 5
SECONDS: Final = 10.0
BEGIN: Final = "<!-- chaos teeth: begin -->"
END: Final = "<!-- chaos teeth: end -->"


class Found(NamedTuple):
    broken: Break
    #: Seed of the run that found the error, or None.
    seed: int | None
    #: Checkers that found it, and the message of the first one.
    by: list[str]
    says: str

    @property
    def row(self) -> str:
        run = f"{self.broken.workload}, {self.broken.nemesis}, {self.seed}"
        return f"| {self.broken.name} | {run} | {', '.join(self.by)} |"


def tried(broken: Break, seed: int, *, whole: bool) -> Analysis:
    """Run correct or broken nodes once. The history is checked even if the nodes did not recover."""
    nemeses = (broken.nemesis,)
    plan = Plan(workload=broken.workload, nemeses=nemeses, cluster="local", seconds=SECONDS, seed=seed)
    with tempfile.TemporaryDirectory(prefix="raftq-teeth-") as name, ExitStack() as stack:
        folder = Path(name, "run")
        if broken.nemesis == "power":
            stack.enter_context(power(Path(name, "disk"), folder))
        else:
            folder.mkdir()
        if not whole:
            stack.enter_context(_environment(broken.environment()))
        try:
            asyncio.run(run(plan, folder, lambda _: None))
        except (TimeoutError, AssertionError) as error:
            click.echo(f"  the run broke off: {type(error).__name__} {error}")
        return check(folder / "history.jsonl")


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


def found(broken: Break) -> Found:
    """Repeat until a run finds the error, at most RUNS_MAX times."""
    for seed in range(broken.seed, broken.seed + RUNS_MAX):
        judgement = tried(broken, seed, whole=False)
        violated = {name: verdict for name, verdict in judgement.verdicts.items() if verdict.outcome == "violated"}
        if violated:
            return Found(broken, seed, list(violated), next(iter(violated.values())).says)
    return Found(broken, None, [], "")


@click.command()
@click.option("--name", help="Only those with this in their name.")
@click.option("--page", type=click.Path(path_type=Path, dir_okay=False), help="Write the table into this page.")
def main(name: str | None, page: Path | None) -> None:
    """Run nodes with each error until a check finds it. Exits with 1 if one is missed, or if correct nodes fail."""
    chosen = [each for each in BREAKS if name is None or name in each.name]
    if any(each.nemesis == "power" for each in chosen) and (why := why_not()) is not None:
        raise click.ClickException(f"the power cannot be cut here: {why}")
    bad, rows = 0, []
    for broken in chosen:
        began = time.monotonic()
        one = found(broken)
        click.echo(f"{broken.name}: {'UNSEEN' if one.seed is None else f'seed {one.seed}: {one.by}: {one.says}'}")
        if one.seed is not None:
            control = tried(broken, one.seed, whole=True)
            click.echo(f"  whole: {control.outcome}, in {time.monotonic() - began:.0f} s together")
            for verdict in control.verdicts.values():
                click.echo(f"    {verdict.says}" if verdict.outcome != "valid" else "", nl=verdict.outcome != "valid")
        bad += one.seed is None or control.outcome != "valid"
        rows.append(one.row)
    if page is not None and not bad:
        head = ["| bug | workload, nemesis, seed | found by |", "|---|---|---|"]
        write_table(page, [*head, *rows], BEGIN, END)
    sys.exit(min(bad, 1))


if __name__ == "__main__":
    main()
