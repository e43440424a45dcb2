"""The --outbox option, which gives the database URL of a transactional outbox."""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from raftq.client.connection import development
from raftq.client.log import Log
from raftq.common.units import strip_quotes
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.worker.worker import Worker

#: Environment variable for the URL. It is safer for a password than the command line, which every local user can read.
OUTBOX_VARIABLE = "RAFTQ_OUTBOX"
#: An argument of a client -> its variable.
_DESTINATION_VARIABLES = {"urls": "RAFTQ_URL", "namespace": "RAFTQ_NAMESPACE", "token": "RAFTQ_TOKEN"}


def outbox_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--outbox",
        metavar="URL",
        envvar=OUTBOX_VARIABLE,
        show_envvar=True,
        callback=lambda _context, _option, url: url if url and strip_quotes(url) else None,  # `""` in an env file
        help="Send the messages and Django tasks in the outbox of this database, such as postgresql://host/name.",
    )(command)


@contextmanager
def url_errors_as_fatal() -> Iterator[None]:
    """Convert the errors of an invalid database URL or a missing database driver to Fatal."""
    try:
        yield
    except (ValueError, ImportError) as error:
        raise Fatal(Exit.USAGE, str(error)) from None  # `from None`: the original error may contain the password


def has_outbox_variable() -> bool:
    return bool(strip_quotes(os.environ.get(OUTBOX_VARIABLE, "")))


def obey_late_variable(worker: Worker, outer_variables: Mapping[str, str]) -> None:
    """Call this if the application's import has set the variable, as `load_dotenv()` does.

    That file may be meant for another service, or for production, and most rows do not name their destination. So the
    relay starts only if the same import has also chosen the worker's cluster, namespace and token.

    outer_variables: the variables that the import has not chosen.
    """
    from raftq.outbox.worker_relay import has_relay, relay

    if has_relay(worker):
        return

    problem = _doubt_about_destination(worker, outer_variables)
    if problem is None:
        try:
            relay(worker, os.environ[OUTBOX_VARIABLE])
        except (ValueError, ImportError) as error:  # the database may be another service's, so the worker still runs
            problem = str(error)
        else:
            return

    Log("raftq.worker").warning(
        "%s was set only while the application was imported, and starts no relay: %s. If this worker should relay that "
        "outbox, export the variable, or call outbox.relay(worker, url)",
        OUTBOX_VARIABLE,
        problem,
    )


def _doubt_about_destination(worker: Worker, outer_variables: Mapping[str, str]) -> str | None:
    from raftq.outbox.task_rows import Destination

    if development.is_active():
        return "it may name the database of production"
    if (project := worker._client.project) is not None and project.has_relay():
        return "the settings of the Django project choose its relay"

    chosen = {
        argument: os.environ.get(name)
        for argument, name in _DESTINATION_VARIABLES.items()
        if os.environ.get(name) != outer_variables.get(name)
    }
    named = Destination.from_access(chosen)
    try:
        own = Destination.from_access(worker._client.access())
    except ValueError as error:  # the worker reports an invalid variable when it starts
        return str(error)

    is_same = bool(named.urls) and named.is_served_by(own) and own.is_served_by(named)
    return None if is_same else "that import has not also chosen the worker's cluster, namespace and token"


def attach_relay(worker: Worker, url: str) -> None:
    from raftq import outbox

    with url_errors_as_fatal():
        outbox.relay(worker, url)
