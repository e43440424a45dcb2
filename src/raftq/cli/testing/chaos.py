"""The `raftq chaos` commands: run a cluster of real nodes under injected faults, and check the recorded history."""

import asyncio
import logging
import random
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import click

from raftq.cli.common.option_types import EXISTING_FILE, FILE, FOLDER, Duration, Number
from raftq.cli.common.output import echo, echo_exact
from raftq.common.urls import node_url

if TYPE_CHECKING:
    from raftq.chaos.checkers import Analysis
    from raftq.chaos.checkers.verdict import Finding


#: Help texts of the options that give shell commands for injecting faults on remote machines, by option name.
_FAULT_COMMAND_HELP = {
    "kill": "Command that stops {node} with SIGKILL, such as 'ssh {host} sudo systemctl kill -s KILL raftq'.",
    "stop": "Command that stops {node} with SIGTERM.",
    "start": "Command that starts {node} again.",
    "pause": "Command that sends {node} SIGSTOP.",
    "resume": "Command that sends {node} SIGCONT.",
    "cut": "Command that makes {host} drop all packets from the host {from}.",
    "reconnect": "Command that undoes --cut.",
}
_OUTCOME_LABELS = {"valid": "ok        ", "undecided": "undecided ", "violated": "VIOLATED  "}


def _fault_command_options(run: Callable[..., None]) -> Callable[..., None]:
    """Add one option for each entry of `_FAULT_COMMAND_HELP`."""
    for name, help_text in reversed(_FAULT_COMMAND_HELP.items()):
        run = click.option(f"--{name}", metavar="COMMAND", help=help_text)(run)
    return run


def _parse_node(text: str) -> tuple[str, str]:
    """Parse a `--node NAME=URL` value into name and URL. Raises UsageError."""
    name, _, url = text.partition("=")
    try:
        return name, node_url(url)
    except ValueError as error:
        raise click.UsageError(f"--node takes a name and a URL, like n1=https://...: {error}") from error


@click.group("chaos")
def chaos() -> None:
    """Run a cluster under faults, and check what clients saw."""


@chaos.command("check")
@click.argument("history", type=EXISTING_FILE)
@click.option("--json", "as_json", is_flag=True, help="Print the verdicts as JSON.")
@click.option("--report", type=FILE, help="Write an HTML page that shows the run.")
@click.option(
    "--porcupine", type=FILE, help="Export the operations for porcupine, an independent linearizability checker."
)
def check(history: Path, report: Path | None, porcupine: Path | None, *, as_json: bool) -> None:
    """Check the recorded history of a run for violations.

    The exit code is 1 for a violation, and 3 if a check cannot reach a verdict.
    """
    raise SystemExit(judge_history(history, report, porcupine, as_json=as_json))


@chaos.command()
@click.option(
    "--cluster",
    type=click.Choice(["local", "docker", "remote"]),
    default="local",
    show_default=True,
    help="Where the nodes run: in local processes, in Docker containers, or on other machines.",
)
@click.option("--workload", default="queue", show_default=True, help="What the clients do: see `raftq chaos list`.")
@click.option(
    "--nemesis", default="kill", show_default=True, help="Faults to inject: NAME or NAME:TARGET, separated by commas."
)
@click.option("--seconds", type=Duration(1), default=30.0, show_default=True, help="How long to inject faults.")
@click.option("--seed", type=int, help="Seed of the random choices.  [default: a new one]")
@click.option("--nodes", type=Number(1, 7), default=3, show_default=True)
@click.option(
    "--messages", type=Number(0), default=0, help="Continue until the clients have enqueued this many messages."
)
@click.option(
    "--clients",
    type=click.Choice(["any", "followers"]),
    default="any",
    show_default=True,
    help="Nodes that the clients send requests to: any node, or only followers.",
)
@click.option(
    "--upgrade-from",
    metavar="VERSION",
    help="Start with an older version: the path of its Python interpreter, or its image.",
)
@click.option(
    "--network",
    metavar="NAME",
    help="Delay the real packets of nodes and clients: zones, regions or distant-clients. It needs root and Linux.",
)
@click.option(
    "--loss-percent", type=float, metavar="NUMBER", default=0.0, help="Packets that each link of --network drops."
)
@click.option("--mbit", type=Number(1), help="Bandwidth of each link of --network, in Mbit/s.")
@click.option("--out", type=FOLDER, help="New folder for the history and the logs.  [default: chaos-runs/...]")
@click.option(
    "--node",
    "urls",
    metavar="NAME=URL",
    multiple=True,
    help="Node of a cluster that runs on other machines. Give all its nodes, and commands for the faults.",
)
@_fault_command_options
def run(
    cluster: str,
    workload: str,
    nemesis: str,
    seconds: float,
    seed: int | None,
    nodes: int,
    messages: int,
    clients: Literal["any", "followers"],
    upgrade_from: str | None,
    network: str | None,
    loss_percent: float,
    mbit: int | None,
    out: Path | None,
    urls: tuple[str, ...],
    **commands: str | None,
) -> None:
    """Run clients against a cluster under faults, and check the run's history.

    The exit codes are the same as for `raftq chaos check`.
    """
    from raftq.chaos.clusters.cluster import Unsupported
    from raftq.chaos.clusters.packets.layouts import Layout
    from raftq.chaos.plan import Plan
    from raftq.chaos.run import run as run_plan

    if network is None and (loss_percent or mbit):
        raise click.UsageError("--loss-percent and --mbit need a network, such as --network zones")

    seed = random.SystemRandom().randrange(1_000_000) if seed is None else seed
    cluster = "remote" if urls else cluster
    plan = Plan(
        workload=workload,
        nemeses=tuple(nemesis.split(",")),
        cluster=cluster,
        seconds=seconds,
        seed=seed,
        nodes=len(urls) or nodes,
        messages=messages,
        clients=clients,
        upgrade_from=upgrade_from,
        network=None if network is None else Layout(network, loss_percent, mbit),
        urls=dict(map(_parse_node, urls)),
        commands={name: command for name, command in commands.items() if command},
    )
    folder = out or _unused_folder(f"{cluster}-{workload}-{nemesis.replace(',', '+').replace(':', '-')}-{seed}")
    echo(plan.command)
    try:
        folder.mkdir(parents=True)
        logging.getLogger("raftq.client").setLevel(logging.ERROR)  # hide retry warnings, which are normal under faults
        history = asyncio.run(_cancel_on_sigterm(run_plan(plan, folder.absolute(), echo)))
    except asyncio.CancelledError as error:  # cancelled by SIGTERM
        raise click.Abort from error
    except (Unsupported, ValueError, FileExistsError) as error:
        with suppress(OSError):  # the folder is not empty if it belongs to another run
            folder.rmdir()
        raise click.UsageError(str(error)) from error
    echo(f"the history is in {history}")
    raise SystemExit(judge_history(history, folder / "report.html", folder / "porcupine.jsonl"))


def _unused_folder(name: str) -> Path:
    """Return the folder for a run. A repetition of the run gets a number."""
    folder = Path("chaos-runs", name)
    number = 1
    while folder.exists():
        number += 1
        folder = Path("chaos-runs", f"{name}.{number}")
    return folder


@chaos.command("list")
def list_all() -> None:
    """List the workloads, and the faults (nemeses) that a run can inject."""
    from raftq.chaos.checkers import WORKLOADS
    from raftq.chaos.nemeses import NEMESES

    for title, registry in (("Workloads", WORKLOADS), ("Nemeses", NEMESES)):
        echo(f"{title}:")
        for name, entry in registry.items():
            echo(f"  {name:<14} {entry.summary}")


async def _cancel_on_sigterm[T](awaitable: Awaitable[T]) -> T:
    """Await `awaitable`, and cancel it on SIGTERM, so that it cleans up as it does on Ctrl-C."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return await awaitable


def judge_history(
    history: Path, report: Path | None = None, porcupine: Path | None = None, *, as_json: bool = False
) -> int:
    """Run the checkers on a history file, print their verdicts and return the exit code.

    Raises UsageError if the file is not a history.
    """
    import msgspec

    from raftq.chaos.checkers import analyze
    from raftq.chaos.history_db import HistoryDb

    try:
        ledger = HistoryDb(history)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    judgement = analyze(ledger)
    if report is not None:
        from raftq.chaos.report import render_page

        report.write_text(render_page(ledger, judgement), encoding="utf-8")
    if porcupine is not None:
        from raftq.chaos import porcupine_export

        porcupine_export.write(ledger, porcupine)
    ledger.close()
    if as_json:
        echo_exact(msgspec.json.encode(judgement))
    else:
        _print_judgement(judgement)
    if report is not None:
        echo(f"the run is shown in {report}", err=as_json)
    return {"valid": 0, "violated": 1, "undecided": 3}[judgement.outcome]


def _print_judgement(judgement: Analysis) -> None:
    for name, verdict in judgement.verdicts.items():
        echo(f"{_OUTCOME_LABELS[verdict.outcome]}{name:<13} {verdict.says}")
        for finding in verdict.findings:
            _print_finding(finding)
    echo(
        f"{judgement.outcome}: {judgement.operations:,} operations, {judgement.faults} faults; {judgement.run.command}"
    )


def _print_finding(finding: Finding) -> None:
    echo(f"            {finding.says}")
    for event in finding.slice:
        ended = "never " if event.ended is None else f"{event.ended:.3f}"
        echo(f"              line {event.line:>7}  {event.began:>8.3f} to {ended:>8}  {event.client:<8} {event.says}")
