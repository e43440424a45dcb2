"""Confirmation of destructive commands: an interactive prompt on a terminal, or --yes in a script."""

import sys
from collections.abc import Callable
from typing import Any

import click

from raftq.common.terminals import escape_lines
from raftq.node.exit_codes import Exit, Fatal


def yes_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option("--yes", "-y", is_flag=True, help="Do not prompt for confirmation. Required in scripts.")(
        command
    )


def confirm(question: str, yes: bool) -> None:
    """Prompt for confirmation unless `yes` is set. Raises Fatal if the user declines or there is no terminal."""
    if yes:
        return
    if not sys.stdin.isatty():
        line = question.replace("\n", " ")
        raise Fatal(Exit.USAGE, f"{line} Nobody can answer here, since there is no terminal: add --yes")
    if not click.confirm(escape_lines(question), err=True):
        raise Fatal(Exit.USAGE, "nothing was changed")
