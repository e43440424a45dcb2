"""`make chaos`: runs many combinations of workloads and nemeses, and summarizes their results.

Results are saved, so an interrupted matrix resumes where it stopped.
"""

import argparse
import asyncio
import re
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from raftq import __version__
from raftq.chaos.checkers import WORKLOADS, Analysis, analyze, programs, standby
from raftq.chaos.clusters.cluster import Unsupported
from raftq.chaos.history_db import HistoryDb
from raftq.chaos.plan import Plan
from raftq.chaos.report import render_page
from raftq.chaos.run import run

BEGIN: Final = "<!-- chaos matrix: begin -->"
END: Final = "<!-- chaos matrix: end -->"

#: Nemeses that are run with the workload `queue`, on a local and on a Docker cluster.
_LOCAL_NEMESES: Final = (
    "none kill kill:leader kill:all pause pause:leader partition isolate bridge one-way flap clients loss delay "
    "throttle clock-jump clock-drift bit-flips truncation lost-data old-data members rolling kill,partition mixed "
    "mixed-intact defect self-repair"
)
_DOCKER_NEMESES: Final = (
    "none kill kill:all pause partition one-way flap unplug loss disk-full disk-slow squeeze squeeze-memory clock-jump "
    "lost-data old-data rolling kill,partition mixed"
)
#: Kind of cluster -> the nemeses that are run with every workload except `queue`.
_OTHER_WORKLOAD_NEMESES: Final = {"local": "kill,pause", "docker": "kill,partition"}
#: Kind of cluster -> further nemeses for the real client and worker.
_PROGRAM_NEMESES: Final = {"local": "long-pause:leader long-isolate long-clients mixed", "docker": "unplug mixed"}


def plans(seconds: float, clusters: tuple[str, ...] = ("local", "docker")) -> Iterator[Plan]:
    """Yield the plans of the matrix. They are the same on every call, including their seeds."""
    for cluster in clusters:
        combinations = [
            ("queue", nemesis, 3) for nemesis in (_LOCAL_NEMESES if cluster == "local" else _DOCKER_NEMESES).split()
        ]
        combinations += [
            (workload, _OTHER_WORKLOAD_NEMESES[cluster], 3)
            for workload in WORKLOADS
            if workload not in ("queue", standby.NAME)
        ]
        if cluster == "local":
            combinations += [("queue", "ring", 5), (standby.NAME, "kill,pause", 3)]
        combinations += [(programs.NAME, nemesis, 3) for nemesis in _PROGRAM_NEMESES[cluster].split()]
        for seed, (workload, nemesis, nodes) in enumerate(combinations, 1):
            nemeses = tuple(nemesis.split(","))
            yield Plan(workload=workload, nemeses=nemeses, cluster=cluster, seconds=seconds, seed=seed, nodes=nodes)


def run_or_load(plan: Plan, folder: Path) -> Analysis:
    """Return the analysis saved in `folder`. If there is none, run the plan first. Raises Unsupported."""
    result = folder / "judgement.json"
    if not result.exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        history = asyncio.run(run(plan, folder.absolute(), lambda _: None))
        db = HistoryDb(history)
        analysis = analyze(db)
        (folder / "report.html").write_text(render_page(db, analysis), encoding="utf-8")
        db.close()
        result.write_bytes(msgspec.json.encode(analysis))
        for node in folder.glob("n?"):
            shutil.rmtree(node)
    return msgspec.json.decode(result.read_bytes(), type=Analysis)


def format_row(analysis: Analysis) -> str:
    run = analysis.run
    messages = analysis.verdicts["messages"].counts
    longest = analysis.verdicts["availability"].counts.get("longest_seconds")
    cells = (
        run.cluster,
        run.workload,
        ", ".join(run.nemeses),
        str(run.seed),
        f"{analysis.operations:,}",
        str(analysis.faults),
        f"{messages['acknowledged']:,.0f}",
        f"{messages['lost']:,.0f}" if "lost" in messages else "?",
        f"{messages['doubled']:,.0f}",
        "-" if longest is None else f"{longest:.1f} s",
        analysis.outcome,
    )
    return f"| {' | '.join(cells)} |"


def summary_table(analyses: Sequence[Analysis]) -> list[str]:
    """A Markdown table with one row per kind of cluster."""
    lines = [
        "| cluster | runs | operations | faults | messages acknowledged | lost | doubled | valid runs |",
        "|---|---:|---:|---:|---:|---:|---:|---:|",
    ]
    for cluster in dict.fromkeys(analysis.run.cluster for analysis in analyses):
        runs = [analysis for analysis in analyses if analysis.run.cluster == cluster]
        messages = [analysis.verdicts["messages"].counts for analysis in runs]
        figures = (
            len(runs),
            sum(analysis.operations for analysis in runs),
            sum(analysis.faults for analysis in runs),
            *(sum(round(counts.get(name, 0)) for counts in messages) for name in ("acknowledged", "lost", "doubled")),
            sum(analysis.outcome == "valid" for analysis in runs),
        )
        lines.append(f"| {' | '.join([cluster, *(f'{figure:,}' for figure in figures)])} |")
    return lines


def write_table(path: Path, lines: list[str], begin: str = BEGIN, end: str = END) -> None:
    """Replace the text between the markers `begin` and `end` in the Markdown file with the table `lines`."""
    text = path.read_text(encoding="utf-8")
    assert begin in text, f"{path} has no place for the table: {begin}"
    table = "\n".join([begin, "", *lines, "", end])
    path.write_text(re.sub(f"{begin}.*{end}", lambda _: table, text, flags=re.DOTALL), encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30.0, help="of each run, under faults")
    parser.add_argument("--cluster", choices=["local", "docker"], help="only these")
    parser.add_argument("--out", type=Path, default=Path("chaos-runs/matrix"))
    parser.add_argument("--page", type=Path, help="write the table into this page")
    arguments = parser.parse_args()
    analyses = []
    for plan in plans(arguments.seconds, (arguments.cluster,) if arguments.cluster else ("local", "docker")):
        name = f"{plan.cluster}-{plan.workload}-{'+'.join(plan.nemeses).replace(':', '-')}-{plan.seconds:g}"
        try:
            analysis = run_or_load(plan, arguments.out / name)
        except Unsupported as error:
            print(f"left out: {error}", flush=True)
            continue
        analyses.append(analysis)
        print(format_row(analysis), flush=True)
    bad = sum(analysis.outcome != "valid" for analysis in analyses)
    if arguments.page is not None:
        origin = f"Recorded on {time.strftime('%Y-%m-%d')}, with raftq {__version__}."
        write_table(arguments.page, [*summary_table(analyses), "", origin])
    print(f"{len(analyses)} runs, {bad} of them not valid; their reports are in {arguments.out}")
    sys.exit(min(bad, 1))


if __name__ == "__main__":
    main()
