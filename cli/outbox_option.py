"""The option that names the database of an outbox."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.client.worker.worker import Worker

#: Every user of the machine can read a command line, and so a password in it.
OUTBOX_VARIABLE = "RAFTQ_OUTBOX"


def outbox_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--outbox",
        metavar="URL",
        envvar=OUTBOX_VARIABLE,
        show_envvar=True,
        help="Send the messages and Django tasks in the outbox of this database, such as postgresql://host/name.",
    )(command)


@contextmanager
def url_errors_as_fatal() -> Iterator[None]:
    """Raises Fatal for an invalid URL, and if its driver is missing."""
    try:
        yield
    except (ValueError, ImportError) as error:
        raise Fatal(Exit.USAGE, str(error)) from None  # its cause may show the password


def attach_relay(worker: Worker, url: str) -> None:
    from raftq import outbox

    with url_errors_as_fatal():
        outbox.relay(worker, url)
