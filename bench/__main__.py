"""Runs the benchmarks behind `make bench` and related targets: `python -m raftq.bench load`, `failover` and so on.

Prints its progress, and for each threshold whether it was met. Writes the results as JSON and as a section of a
benchmark page. Exits with 0 even if a threshold is missed, and with 1 if the cluster failed, since there are no results
then.
"""

import argparse
import datetime
import inspect
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftq.bench import (
    archive,
    broker_comparison,
    broker_comparison_clients,
    broker_comparison_jobs,
    broker_comparison_json,
    broker_comparison_leaders,
    checkout_comparison,
    failover,
    fair_queues,
    kept_logs,
    large_backlog,
    large_data,
    networks,
    node_scaling,
    noisy_neighbours,
    overload,
    peers_chart,
    standby,
    system_stats,
    throughput,
    verification,
    waiting_jobs,
    workers,
)
from raftq.bench.connection import BenchmarkError
from raftq.bench.durable import comparison as durable_comparison
from raftq.bench.everyday import latency, peer_costs
from raftq.bench.fleet import sizing
from raftq.bench.report import BenchmarkResult, Report, print_progress, save
from raftq.common import defects

#: If other programs use more CPU than this, in cores, print a warning that the results are unreliable.
BUSY_CORES_MAX: Final = 0.1


BENCHMARKS: Final[dict[str, Callable[..., BenchmarkResult]]] = {
    "load": throughput.run,
    "failover": failover.run,
    "network": networks.run,
    "verify": verification.run,
    "large": large_data.run,
    "standby": standby.run,
    "scale": large_backlog.run,
    "sizing": sizing.run,
    "sizing-peers": peer_costs.run,
    "overload": overload.run,
    "fairness": noisy_neighbours.run,
    "turns": fair_queues.run,
    "nodes": node_scaling.run,
    "workers": workers.run,
    "workers-waiting": waiting_jobs.run,
    "workers-latency": latency.run,
    "durable": durable_comparison.run,
    "logs": kept_logs.run,
    "peers": broker_comparison.run,
    "peers-jobs": broker_comparison_jobs.run,
    "peers-json": broker_comparison_json.run,
    "peers-clients": broker_comparison_clients.run,
    "peers-leaders": broker_comparison_leaders.run,
    "versus": checkout_comparison.run,
    "archive": archive.run_cost,
    "archive-list": archive.run_listing,
}
#: The benchmarks that write to `docs/reference/benchmarks.md`. The others write to `bench/DESIGN.md`.
FOR_USERS: Final = (
    "workers",
    "workers-waiting",
    "workers-latency",
    "durable",
    "failover",
    "network",
    "sizing",
    "sizing-peers",
    "large",
)


def main(arguments: list[str] | None = None) -> int:
    options = build_parser().parse_args(arguments)
    if sys.platform != "linux":
        raise SystemExit("bench measures through /proc and runs on Linux only (on a Mac: in a Linux container).")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # unwinds the stack, which stops the clusters
    run = BENCHMARKS[options.command]
    values = {name: getattr(options, name) for name, *_ in benchmark_options(run)}
    options.data.mkdir(parents=True, exist_ok=True)
    machine = system_stats.describe_machine(options.data)
    if machine.busy_cores > BUSY_CORES_MAX:
        print_progress(
            f"other programs use {machine.busy_cores:.1f} of {machine.cores} cores: the figures will say little"
        )
    try:
        with defects.forbid():
            outcome = run(options.data, **values)
    except (BenchmarkError, defects.DefectsLogged) as error:
        print(f"no figures: {error}", file=sys.stderr)
        return 1
    flags = [f"--{name} {value}" for name, value in values.items() if value != ""]
    command = " ".join(["python -m raftq.bench", options.command, *flags])
    report = Report(options.name, command, datetime.date.today(), machine, outcome)
    written = publish(report, options)
    print(report.as_markdown(), "", *outcome.thresholds, f"\nwritten: {', '.join(map(str, written))}", sep="\n")
    return 0


def publish(report: Report, options: argparse.Namespace) -> list[Path]:
    """Write the report and any chart that shows it, and return the paths of the files."""
    results = options.results or options.data / "results"
    page = options.page
    if page == default_page(options.command) and getattr(options, "source", ""):
        page = results / f"{report.name}.md"  # the documents do not compare versions of raftq
    written = [save(report, results, page), page]
    if page == default_page(options.command) and report.name in peers_chart.SECTIONS:
        peers_chart.FILE.write_text(peers_chart.draw(page.read_text()))
        written.append(peers_chart.FILE)
    return written


def default_page(benchmark: str) -> Path:
    return Path("docs/reference/benchmarks.md" if benchmark in FOR_USERS else "bench/DESIGN.md")


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m raftq.bench", description=__doc__)
    commands = parser.add_subparsers(required=True, dest="command")
    for name, run in BENCHMARKS.items():
        command = commands.add_parser(name, help=run.__doc__, description=run.__doc__)
        for option, default, meaning in benchmark_options(run):
            command.add_argument(f"--{option}", type=type(default), default=default, help=f"{meaning} (%(default)s)")
        command.add_argument("--name", default=name, help="of the JSON file and the page's section")
        command.add_argument("--data", type=Path, default=Path("data"), help="folder for clusters")
        command.add_argument("--results", type=Path, help="folder for the JSON file (results in --data)")
        command.add_argument(
            "--page", type=Path, default=default_page(name), help="Markdown file to write to (%(default)s)"
        )
    return parser


def benchmark_options(run: Callable[..., BenchmarkResult]) -> list[tuple[str, float, str]]:
    """Return (name, default, help text) of each option of a benchmark, from the signature of its `run` function."""
    _folder, *options = inspect.signature(run, eval_str=True).parameters.values()
    return [(option.name, option.default, option.annotation.__metadata__[0]) for option in options]


if __name__ == "__main__":
    sys.exit(main())
