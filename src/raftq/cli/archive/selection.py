"""The options with which `raftq archive list` and `raftq archive replay` select messages."""

from collections.abc import Callable
from typing import Any, get_args

import click

from raftq.cli.common.option_types import PastTime, PeriodEnd
from raftq.requests import ArchiveOutcome


def selection_options(*, for_replay: bool) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that adds the options. A replay is identified by its times, so they stay relative for it."""
    outcomes = get_args(ArchiveOutcome)
    default_outcome = "  [acked]" if for_replay else ""
    options = (
        click.option(
            "--since",
            type=PastTime(keeps_duration=for_replay),
            help="Only messages that left the queue at or after this time, such as 14:00 (UTC) or 2h ago.",
        ),
        click.option(
            "--until",
            "end",
            type=PeriodEnd(keeps_duration=for_replay),
            help="Only messages that left the queue up to this time.",
        ),
        click.option(
            "--text", help="Only messages with this text in the body, an attribute, the group key or a failure reason."
        ),
        click.option(
            "--outcome",
            "outcomes",
            type=click.Choice(outcomes),
            metavar="OUTCOME",
            multiple=True,
            help=f"Only messages with this outcome: {', '.join(outcomes)}. May be repeated.{default_outcome}",
        ),
        click.option("--worker", help="Only messages that were last leased by this worker."),
    )

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate
