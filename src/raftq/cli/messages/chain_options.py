"""The options --then and --when, which define follow-up messages that are sent after a message or a batch completes."""

from collections.abc import Callable, Sequence
from typing import Any, get_args

import click

from raftq.cli.messages.body_argument import is_stdin, parse_body
from raftq.client.models import NextMessage
from raftq.requests import When

Command = Callable[..., Any]


def chain_options(after: str, default: str) -> Callable[[Command], Command]:
    """Add the options that `next_messages` takes. `after` and `default` are parts of their help texts."""
    then = click.option(
        "--then",
        nargs=2,
        multiple=True,
        metavar="QUEUE BODY",
        help=f"Send this follow-up message after {after}. May be repeated.",
    )
    when = click.option(
        "--when",
        multiple=True,
        type=click.Choice(get_args(When)),
        help="Outcome that triggers the --then message. Give it once for all --then options, or once for each of "
        f"them, in the same order.  [{default}]",
    )
    return lambda command: then(when(command))


def next_messages(then: Sequence[tuple[str, str]], when: Sequence[When], *, body_json: bool) -> list[NextMessage]:
    """Build the follow-up messages from the values of --then and --when. Raises UsageError."""
    if when and not then:
        raise click.UsageError("--when says when --then is sent: add --then QUEUE BODY, or use --delay for a time")
    if len(when) not in (0, 1, len(then)):
        raise click.UsageError(f"there are {len(when)} --when for {len(then)} --then: give one, or one for each")
    if sum(is_stdin(body) for _, body in then) > 1:
        raise click.UsageError("standard input is one message: write - once")
    common_outcome = when[0] if when else None
    outcomes = when if len(when) == len(then) else [common_outcome] * len(then)
    return [
        NextMessage(queue=queue, body=parse_body(body, is_json=body_json), when=outcome)
        for (queue, body), outcome in zip(then, outcomes, strict=True)
    ]
