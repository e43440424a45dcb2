"""Generates the table of CLI commands in cli.md, for `make docs`. A test checks that the table is up to date."""

import sys
from collections.abc import Iterator
from pathlib import Path

import click

from raftq.cli.commands import raftq, sections
from tools.docs_tables import replace_table

PAGE = "reference/cli.md"
MARK = "commands"


def commands_table() -> str:
    """Return the Markdown table: each command with its arguments and the first paragraph of its help.

    A command with two names is listed once. A command group is listed only if it can run without a subcommand.
    """
    lines = []
    shown: set[click.Command] = set()
    top = click.Context(raftq, info_name="raftq", **raftq.context_settings)
    for title, names in sections().items():
        lines += ["", f"### {title}", "", "| command | purpose |", "|---|---|"]
        for name in names:
            command = raftq.get_command(top, name)
            assert command is not None
            lines += _rows(click.Context(command, info_name=name, parent=top), shown)
    return "\n".join(lines[1:])


def _rows(context: click.Context, shown: set[click.Command]) -> Iterator[str]:
    command = context.command
    if command in shown or command.hidden:
        return
    shown.add(command)
    arguments = [usage_part for usage_part in command.collect_usage_pieces(context) if usage_part != "[OPTIONS]"]
    members = command.commands if isinstance(command, click.Group) else {}
    usage = context.command_path if members else " ".join([context.command_path, *arguments])
    if not members or not command.no_args_is_help:
        summary = " ".join((command.help or "").split("\n\n")[0].split())
        yield f"| `{usage}` | {summary} |".replace("{bash|zsh|fish}", "SHELL")
    for name, member in members.items():
        yield from _rows(click.Context(member, info_name=name, parent=context), shown)


def main(folder: Path) -> None:
    page = folder / PAGE
    page.write_text(replace_table(page.read_text(encoding="utf-8"), MARK, commands_table()), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
