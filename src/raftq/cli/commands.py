"""The top-level `raftq` command and the registry of its subcommands.

A subcommand's module is imported only when the subcommand is used.
"""

import importlib
from difflib import get_close_matches
from typing import NamedTuple

import click

import raftq as package
from raftq.common import terminals
from raftq.node.exit_codes import Exit


class CommandEntry(NamedTuple):
    #: Module that defines the click command. The command's function has the same name as the key in `COMMANDS`.
    module: str
    #: One-line summary in `raftq --help-all`. A test checks that it is the first sentence of the command's own help.
    summary: str


COMMANDS = {
    "up": CommandEntry("raftq.cli.local.up", "Run a cluster on this machine."),
    "dev": CommandEntry("raftq.cli.local.dev", "Run a node and a reloading worker, for development."),
    "trial": CommandEntry("raftq.cli.local.local_dev_node", "Run a single node, for tests and for trying raftq."),
    "kill": CommandEntry("raftq.cli.local.local_nodes", "Kill a node of the cluster that `raftq up` runs."),
    "start": CommandEntry("raftq.cli.local.local_nodes", "Start a node that `raftq kill` killed."),
    "setup": CommandEntry("raftq.cli.setup.commands", "Set up a cluster on several machines."),
    "node": CommandEntry("raftq.cli.cluster.node", "Run one node."),
    "doctor": CommandEntry(
        "raftq.cli.cluster.node", "Check the settings, certificates and secrets of a node without starting it."
    ),
    "enqueue": CommandEntry("raftq.cli.messages.commands", "Enqueue messages."),
    "lease": CommandEntry("raftq.cli.messages.commands", "Lease messages from a queue."),
    "ack": CommandEntry("raftq.cli.messages.commands", "Ack leased messages: their work is done."),
    "nack": CommandEntry("raftq.cli.messages.commands", "Return leased messages to the queue and count a failure."),
    "signal": CommandEntry("raftq.cli.messages.signals", "Wake the messages that wait for the signal NAME."),
    "stats": CommandEntry(
        "raftq.cli.monitoring.stats", "Show the counts, wait time and run time of one queue, or of all queues together."
    ),
    "why": CommandEntry("raftq.cli.monitoring.why_stuck", "Explain why work is stuck, and how to fix it."),
    "jobs": CommandEntry("raftq.cli.monitoring.job_list", "List the jobs of all queues by state."),
    "reasons": CommandEntry("raftq.cli.messages.failure_reasons", "Show why messages of a queue failed, with counts."),
    "queues": CommandEntry("raftq.cli.queues.commands", "List, create and change queues."),
    "messages": CommandEntry("raftq.cli.messages.commands", "Enqueue, lease, settle and show messages."),
    "archive": CommandEntry("raftq.cli.archive.commands", "List and replay the messages that have left a queue."),
    "leases": CommandEntry("raftq.cli.messages.leases", "Take messages away from workers that hang."),
    "topics": CommandEntry("raftq.cli.messages.topics", "Publish a message to many queues at once."),
    "schedules": CommandEntry("raftq.cli.messages.schedules", "Enqueue messages on a cron schedule or at an interval."),
    "batches": CommandEntry("raftq.cli.messages.batches", "Send follow-up messages when a set of messages is done."),
    "top": CommandEntry("raftq.cli.monitoring.top", "Watch queues and nodes, live."),
    "tail": CommandEntry("raftq.cli.messages.tail", "Show new messages of a queue without leasing them."),
    "stress": CommandEntry(
        "raftq.cli.testing.stress", "Put a cluster under load, and measure its throughput, latency and errors."
    ),
    "completion": CommandEntry("raftq.cli.shell_completion", "Set up shell completion for commands and queue names."),
    "cluster": CommandEntry("raftq.cli.cluster.commands", "Show or change the nodes of the cluster."),
    "quarantine": CommandEntry("raftq.cli.cluster.quarantine", "List and lift quarantines."),
    "activity": CommandEntry(
        "raftq.cli.cluster.commands", "Show who has deleted, purged, paused or changed something."
    ),
    "move": CommandEntry(
        "raftq.cli.queues.move", "Move all messages of a queue, such as a quarantined queue, to another queue."
    ),
    "backup": CommandEntry("raftq.cli.backups.commands", "Save a backup of the cluster while it runs."),
    "restore": CommandEntry("raftq.cli.backups.commands", "Create a new cluster from a backup."),
    "recover": CommandEntry(
        "raftq.cli.backups.recover", "Turn one node into a new cluster after a majority of nodes is permanently lost."
    ),
    "tokens": CommandEntry("raftq.cli.access.tokens", "Create, list, show and revoke tokens."),
    "tls": CommandEntry("raftq.cli.access.tls", "Create a CA and certificates for nodes."),
    "secret": CommandEntry(
        "raftq.cli.access.cluster_secret", "Create or rotate the secret that the nodes of a cluster share."
    ),
    "write": CommandEntry("raftq.cli.messages.file_transfer", "Write a file into a queue, one message per line."),
    "read": CommandEntry("raftq.cli.messages.file_transfer", "Read a queue into a file, one line per message."),
    "worker": CommandEntry("raftq.cli.workers.worker", "Run a worker that is defined in a Python module."),
    "check": CommandEntry(
        "raftq.cli.check.command", "Check that a worker's handlers accept the messages in the cluster."
    ),
    "apply": CommandEntry("raftq.cli.apply.commands", "Make queues, topics and schedules match a file."),
    "export": CommandEntry(
        "raftq.cli.apply.commands", "Print queues, topics and schedules as a file for `raftq apply`."
    ),
    "outbox": CommandEntry("raftq.cli.workers.outbox", "Send the messages in a database's transactional outbox."),
    "chaos": CommandEntry("raftq.cli.testing.chaos", "Run a cluster under faults, and check what clients saw."),
    "simulate": CommandEntry(
        "raftq.cli.testing.simulate", "Simulate a cluster under faults, and check what clients saw."
    ),
}

#: Sections of `raftq --help`, in the order in which a new user needs them. The last section gets all remaining
#: commands.
SECTIONS = {
    "Start here": ("dev", "up", "worker", "jobs", "why", "stats", "top", "enqueue"),
    "Queues": (
        "queues",
        "messages",
        "lease",
        "ack",
        "nack",
        "archive",
        "reasons",
        "leases",
        "move",
        "topics",
        "schedules",
        "batches",
        "signal",
        "check",
        "apply",
        "export",
        "outbox",
        "tail",
        "write",
        "read",
    ),
    "Cluster": (
        "setup",
        "trial",
        "cluster",
        "activity",
        "quarantine",
        "node",
        "doctor",
        "backup",
        "restore",
        "recover",
        "kill",
        "start",
    ),
    "Access": ("tokens", "tls", "secret"),
    "Tools": (),
}


def sections() -> dict[str, list[str]]:
    """Return the command names of each section of `raftq --help`, by section title."""
    named = {name for names in SECTIONS.values() for name in names}
    *first, last = SECTIONS
    return {title: list(SECTIONS[title]) for title in first} | {last: [name for name in COMMANDS if name not in named]}


class LazyGroup(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        if cmd_name not in COMMANDS:
            return None
        command = getattr(importlib.import_module(COMMANDS[cmd_name].module), cmd_name)
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if name not in COMMANDS and not ctx.resilient_parsing and (suggestion := self._suggest_command(ctx, name)):
            ctx.fail(f"There is no command {name!r}: did you mean raftq {suggestion}?")
        return super().resolve_command(ctx, args)

    def _suggest_command(self, ctx: click.Context, name: str) -> str | None:
        """Suggest a replacement for an unknown command: a command with a similar name, or a subcommand
        with this name.
        """
        if close := get_close_matches(name.lower(), COMMANDS, 1):
            return close[0]
        groups = ((group, self.get_command(ctx, group)) for group in (*SECTIONS["Queues"], *SECTIONS["Start here"]))
        return next(
            (
                f"{group_name} {name}"
                for group_name, command in groups
                if isinstance(command, click.Group) and name in command.commands
            ),
            None,
        )

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """Describe the commands of the first section, and only name the others, so that the help fits on a screen."""
        (first_title, first_names), *others = sections().items()
        _write_summaries(formatter, first_title, first_names)
        with formatter.section("More commands"):
            formatter.write_dl([(title, ", ".join(names)) for title, names in others])


def _write_summaries(formatter: click.HelpFormatter, title: str, names: list[str]) -> None:
    widest = max(map(len, COMMANDS))
    with formatter.section(title):
        formatter.write_dl([(name.ljust(widest), COMMANDS[name].summary) for name in names])


def _print_full_help(context: click.Context, _parameter: click.Parameter, is_set: bool) -> None:
    if not is_set or context.resilient_parsing:
        return
    from raftq.cli.common.output import echo

    formatter = context.make_formatter()
    for title, names in sections().items():
        _write_summaries(formatter, title, names)
    with formatter.section("Exit codes"):
        formatter.write_dl([(str(int(code)), code.meaning) for code in Exit])
    for line in formatter.getvalue().splitlines():
        echo(line)
    context.exit()


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120})
@click.version_option(package.__version__, prog_name="raftq")
@click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_full_help,
    help="Describe all commands and exit codes, and exit.",
)
@click.pass_context
def raftq(context: click.Context) -> None:
    """raftq: a message queue for work you cannot lose, on a cluster of equal nodes.

    \b
    raftq up               start a cluster on this machine, and print a first task
    raftq worker tasks     in another terminal: run the tasks of tasks.py
    raftq jobs dead        list the jobs that have failed for good
    raftq why              find out why a job waits
    """
    context.color = terminals.colors()
