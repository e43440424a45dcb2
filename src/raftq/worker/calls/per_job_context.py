"""Gives each job its own copy of the per-request state of libraries such as Flask and Sentry.

A job runs in a copy of the worker's context variables. That is enough for structlog and Django, which assign a new
value to a variable. Flask and Sentry mutate the existing value instead, so jobs would share it. This module never
imports a library that the program does not use.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import TYPE_CHECKING, Any

from raftq.client.integrations import BestEffort, imported
from raftq.client.log import Log

if TYPE_CHECKING:
    from raftq.worker.threads.held_thread import HeldThread

#: Module and name of each SQLAlchemy class that holds a database transaction.
_TRANSACTIONAL = (
    ("sqlalchemy.orm", "Session"),
    ("sqlalchemy.engine", "Connection"),
    ("sqlalchemy.ext.asyncio", "AsyncSession"),
    ("sqlalchemy.ext.asyncio", "AsyncConnection"),
)

#: Does nothing. One shared object is faster than a new one for each job.
NO_CONTEXT = nullcontext()

_log = Log("raftq.worker")


def app_context() -> AbstractContextManager[Any]:
    """Return a new Flask application context if the worker runs inside one.

    Flask-SQLAlchemy has one session per context, and closes it on exit. Enter the context in the job's thread: teardown
    functions may block, or need that thread. Their errors fail the job, since they may commit its work.
    """
    flask = imported("flask")
    if flask is None or not flask.has_app_context():
        return NO_CONTEXT
    return _LoggedTeardown(flask.current_app.app_context())


def thread_app_context() -> AbstractContextManager[Any]:
    """Like `app_context`, for a function's thread. A missing `await` fails the job before its teardown can commit."""
    application = app_context()
    return application if application is NO_CONTEXT else _with_await_check(application)


@contextmanager
def _with_await_check(application: AbstractContextManager[Any]) -> Iterator[None]:
    from raftq.worker.calls.unawaited_coroutines import raise_if_unawaited_so_far  # only a running worker needs it

    with application:
        yield
        raise_if_unawaited_so_far()


class _LoggedTeardown:
    """Logs the error of a teardown where it arises. After a timeout, nobody waits for the thread's outcome."""

    def __init__(self, application: AbstractContextManager[Any]) -> None:
        self._application = application

    def __enter__(self) -> None:
        self._application.__enter__()

    def __exit__(self, *error: Any) -> None:
        try:
            self._application.__exit__(*error)
        except Exception:
            _log.exception("a teardown function of Flask has failed")
            raise


class SharedAppContext:
    """Enters an application context in the event loop, for the middlewares, and exits it in the function's thread.

    Flask must pop its context in the `Context` in which it has pushed it. A task's own cannot run in another thread.
    """

    def __init__(self, application: AbstractContextManager[Any], thread: HeldThread) -> None:
        self._application = application
        self._thread = thread
        self._variables = copy_context()

    async def __aenter__(self) -> None:
        self._variables.run(self._application.__enter__)
        _set_all(self._variables)

    async def __aexit__(self, *error: Any) -> None:
        self._variables.run(_set_all, copy_context())  # the teardown sees what the middlewares have set
        await self._thread.end(partial(self._variables.run, self._application.__exit__, *error))


def _set_all(variables: Context) -> None:
    for variable, value in variables.items():
        variable.set(value)


def error_scope() -> AbstractContextManager[Any]:
    """Return a new Sentry scope for the user, tags and breadcrumbs of one job.

    The job's failure must be logged inside it.
    """
    if (sentry := imported("sentry_sdk")) is None:
        return NO_CONTEXT
    return BestEffort("Sentry", getattr(sentry, "isolation_scope", nullcontext)())


def warn_of_shared_sessions() -> None:
    """Warn if a context variable holds a database session, which all jobs would share.

    The worker cannot give each job its own session, because only the program knows how to open one.
    """
    types = tuple(found for module, name in _TRANSACTIONAL if (found := getattr(imported(module), name, None)))
    for variable, value in copy_context().items():
        if issubclass(type(value), types):
            _log.warning(
                "all jobs share the %s in the context variable %r, so the rollback of one job can undo the work of "
                "another: open one for each job, in the handler or in a middleware",
                type(value).__name__,
                variable.name,
            )
