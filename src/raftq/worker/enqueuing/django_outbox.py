"""In a Django transaction, a call of a task or a handler waits in the outbox, or raises before anything is sent.

With `strict_order`, a call outside a transaction takes the outbox too, so that it overtakes no row.

`django_threads.py` finds the transaction. The app `raftq.django` provides the outbox, as a `Project`.
"""

import os
from collections.abc import Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn, Protocol

from raftq.client.encoding.body_encoding import check_sendable
from raftq.client.integrations import imported
from raftq.client.log import Log
from raftq.client.models import NextMessage
from raftq.worker.delivery import CompletedAwaitable
from raftq.worker.enqueuing import django_threads
from raftq.worker.enqueuing.submission import Submission

_SET_UP_OUTBOX = (
    'With PostgreSQL or SQLite, add "raftq.django" to INSTALLED_APPS, migrate, and name the worker in the setting '
    "RAFTQ_WORKER"
)
_GROUP_PROBLEM = (
    "a later call of its group could overtake it in the outbox. To keep the order, declare strict_order=True. If the "
    "order does not matter, write outbox.enqueue(connection, message)"
)

_log = Log("raftq.worker")


class Project(Protocol):
    """A Django project with the app `raftq.django`. That package's `project.py` describes the functions."""

    def has_worker(self) -> bool: ...

    def has_relay(self) -> bool: ...

    def owns(self, client: Any) -> bool: ...

    def relays_for(self, client: Any) -> bool: ...

    def surrounds_callback(self, connection: Any) -> bool: ...

    def store(self, client: Any, messages: Sequence[NextMessage], transactions: Sequence[Any]) -> bool: ...

    def store_in_order(self, client: Any, messages: Sequence[NextMessage], is_in_loop: bool) -> bool: ...

    def before_run(self, worker: Any) -> None: ...

    def check_relay(self, database: str, access: Mapping[str, Any]) -> None: ...


class UnsentMessage:
    """Replaces the `EnqueuedMessage` of a message that waits in the outbox. Only the cluster knows its id."""

    def _refuse(self, _field: str = "") -> NoReturn:
        raise RuntimeError(
            "the message has no id, since it takes the outbox: it was enqueued in a transaction, or its handler has "
            "strict_order. Without strict_order, enqueue it in transaction.on_commit(). To send it at once, even if a "
            "rollback follows, write @worker.handler(..., outbox=False)"
        )

    id = duplicate = property(_refuse)
    __getitem__ = _refuse

    def __repr__(self) -> str:
        return "<message in the outbox>"


class UnsentNow(UnsentMessage, CompletedAwaitable):
    """The result of an async handler's `enqueue` in plain code. Like `EnqueuedNow`, it can still be awaited."""

    def _await_result(self) -> UnsentMessage:
        return UnsentMessage()


def check_option(outbox: object) -> None:
    if outbox is not None and outbox is not False:
        raise ValueError(
            "outbox takes only False, which sends calls at once even in a Django transaction. To relay the outbox of a "
            "database, call outbox.relay(worker, url)"
        )


def django_settings() -> Any:
    """Return None unless the program has loaded Django's settings."""
    conf = imported("django.conf")
    return conf.settings if conf is not None and conf.settings.configured else None


def store(project: Project | None, client: Any, submission: Submission) -> bool:
    """Return True if the messages are now in the outbox, and False if the caller must send them.

    client: the `WorkerClient` of the worker that declares the task or the handler.
    Raises TransactionManagementError in a transaction that they cannot follow.
    """
    if django_settings() is None:
        return False

    follow = partial(_follow_or_log, project, client, submission)
    is_stored = django_threads.call_in_transaction(follow, has_outbox=_has_outbox(project))
    if is_stored:
        return True

    _warn_of_autocommit_setting()
    if project is None or not _keeps_order(project, client, submission):
        return False
    return django_threads.call_with_queries(partial(project.store_in_order, client, submission.messages))


async def astore(project: Project | None, client: Any, submission: Submission) -> bool:
    """Like `store`, for async code."""
    if django_settings() is None:
        return False

    follow = partial(_follow_or_log, project, client, submission)
    has_app = project is not None
    is_stored = await django_threads.acall_in_transaction(follow, has_app=has_app, has_outbox=_has_outbox(project))
    if is_stored:
        return True

    _warn_of_autocommit_setting()
    if project is None or not _keeps_order(project, client, submission):
        return False
    return await django_threads.acall_with_queries(partial(project.store_in_order, client, submission.messages))


def _keeps_order(project: Project, client: Any, submission: Submission) -> bool:
    """Return whether all calls of this task or handler take the outbox."""
    return submission.is_strict and project.has_worker() and project.relays_for(client)


def _has_outbox(project: Project | None) -> bool:
    return project is not None and project.has_worker()


def _follow_or_log(project: Project | None, client: Any, submission: Submission, transactions: Sequence[Any]) -> bool:
    """A view may catch the error, and nobody would then learn that its job is missing."""
    try:
        return _follow(project, client, submission, transactions)
    except import_module("django.db.transaction").TransactionManagementError as refusal:
        _log.error("nothing was sent to %s: %s", submission.queue, str(refusal))
        raise


def _follow(project: Project | None, client: Any, submission: Submission, transactions: Sequence[Any]) -> bool:
    messages = submission.messages
    is_task = submission.task is not None
    if project is not None and is_task and project.owns(client):
        return project.store(client, messages, transactions)
    if project is not None and _keeps_order(project, client, submission):
        return project.store(client, messages, transactions)

    # Only the program's own `atomic()` counts: a test never commits, and a script without autocommit may not.
    blocks = [each for each in transactions if each.in_atomic_block and not django_threads.is_of_test_case(each)]
    if not blocks:
        for connection in transactions:
            if not connection.in_atomic_block:
                _warn_without_autocommit(connection.alias)
        return False

    blocks = without_blocks_around_callback(project, blocks)
    if not blocks:
        return False

    if not is_task:
        for message in messages:
            check_sendable(message, submission.queue)

    if project is None or not project.has_worker():
        raise refusal(f"there is no outbox. {_SET_UP_OUTBOX}", blocks[0])
    if not project.relays_for(client):
        raise refusal("its worker has another cluster, namespace, token or codec than RAFTQ_WORKER", blocks[0])
    if any(message.group is not None for message in messages):
        raise refusal(_GROUP_PROBLEM, blocks[0])
    return project.store(client, messages, blocks)


def without_blocks_around_callback(project: Project | None, blocks: list[Any]) -> list[Any]:
    """A callback of `on_commit` may run within the block of another database, as with ATOMIC_REQUESTS on both. An
    error, or that block's rollback, would then lose the job of a committed row.

    Only the app can tell such a block from one that the callback itself has opened.
    """
    if project is not None:
        return [each for each in blocks if not project.surrounds_callback(each)]

    committed = django_threads.committed_connections()
    return [each for each in blocks if not committed or each in committed]


def refusal(problem: str, connection: Any) -> Exception:
    """Return the error for a call that cannot follow the transaction of this connection."""
    using = f"using={connection.alias!r}"
    later = f"in transaction.on_commit(..., {using})"
    if not connection.in_atomic_block or not connection.commit_on_exit:  # Django has no `on_commit` without autocommit
        later = f"with outbox=False after transaction.commit({using})"

    error: Exception = import_module("django.db.transaction").TransactionManagementError(
        f"the call cannot wait for the commit: {problem}. You can also enqueue it {later}. To send it at once, even if "
        "a rollback follows, pass outbox=False to task.using(), to @worker.handler() or to Worker()"
    )
    return error


def _warn_of_autocommit_setting() -> None:
    """With this setting, a call may belong to a transaction that has made no query yet."""
    for alias, database in _databases().items():
        if not database.get("AUTOCOMMIT", True):
            _warn_without_autocommit(alias)


def _warn_without_autocommit(alias: str) -> None:
    _log.warning_once(
        f"the database {alias!r} has AUTOCOMMIT off, but a call outside transaction.atomic() was sent at once, and a "
        "rollback does not undo it: with RAFTQ_WORKER, enqueue in transaction.atomic(), and then commit. If you want "
        "it sent at once, pass outbox=False"
    )


def _databases() -> Mapping[str, Any]:
    return getattr(django_settings(), "DATABASES", {})


def warn_of_atomic_requests() -> None:
    """Lets checks and tests report what the views would raise."""
    has_atomic_requests = any(database.get("ATOMIC_REQUESTS") for database in _databases().values())
    if has_atomic_requests and not getattr(django_settings(), "RAFTQ_WORKER", None):
        _log.warning_once(
            f"with ATOMIC_REQUESTS and no outbox, an enqueue in a view raises an error. {_SET_UP_OUTBOX}. You can also "
            "enqueue in transaction.on_commit(). To send at once, even if a rollback follows, write "
            "Worker(outbox=False)"
        )


def warn_if_not_set_up() -> None:
    """Called when a worker starts. Without Django's settings, nothing tells whether it should relay."""
    registry = imported("django.apps")
    is_set_up = registry is not None and registry.apps.ready
    is_in_project = "DJANGO_SETTINGS_MODULE" in os.environ or Path("manage.py").exists()
    if is_in_project and not is_set_up:
        _log.warning(
            "Django is not set up, so this worker does not relay the calls that are enqueued in its transactions: "
            "if it is the project's RAFTQ_WORKER, start it with `manage.py raftq_worker`"
        )
