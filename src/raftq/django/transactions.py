"""What an open transaction means for a call: whether the call is part of it, and whether anyone will commit it."""

from collections.abc import Callable
from typing import Any, NamedTuple

from django.db import connections

from raftq.client.log import Log
from raftq.worker.threads.django_connections import has_begun_transaction

#: The numbers of MySQL's errors for a read-only server (1290, 1836) and a read-only transaction.
_MYSQL_READ_ONLY = (1290, 1836, 1792)
_POSTGRESQL_READ_ONLY = "25006"

_log = Log("raftq.worker")
#: While callbacks of `on_commit` run: each connection of their thread -> the blocks that it had open before them.
_outer_depths: dict[Any, int] = {}


class _CommitCallbacks(NamedTuple):
    """Replaces `run_and_clear_commit_hooks` of one connection."""

    run: Callable[[], None]

    def __call__(self) -> None:
        depths = {each: len(each.atomic_blocks) for each in connections.all(initialized_only=True) if _is_open(each)}
        previous = {each: _outer_depths[each] for each in depths if each in _outer_depths}
        _outer_depths.update(depths)
        try:
            self.run()
        finally:
            for each in depths.keys() - previous.keys():
                _outer_depths.pop(each, None)
            _outer_depths.update(previous)


def _is_open(connection: Any) -> bool:
    return bool(connection.in_atomic_block or (connection.connection is not None and not connection.autocommit))


def watch_callbacks(connection: Any, **_: Any) -> None:
    """A receiver of `connection_created`, without which `surrounds_callback` is always False."""
    if not isinstance(connection.run_and_clear_commit_hooks, _CommitCallbacks):
        connection.run_and_clear_commit_hooks = _CommitCallbacks(connection.run_and_clear_commit_hooks)


def surrounds_callback(connection: Any) -> bool:
    """Return whether another database has committed and runs its callbacks, and these have opened no block here."""
    return _outer_depths.get(connection) == len(connection.atomic_blocks)


def is_read_only_error(connection: Any, error: BaseException) -> bool:
    """Return whether Django's error says that the transaction, the connection or the database allows no writes."""
    cause = error.__cause__  # the driver's own error
    if connection.vendor == "mysql":
        return bool(error.args) and error.args[0] in _MYSQL_READ_ONLY
    if connection.vendor == "sqlite":
        return str(getattr(cause, "sqlite_errorname", "")).startswith("SQLITE_READONLY")
    return _POSTGRESQL_READ_ONLY in (getattr(cause, "sqlstate", None), getattr(cause, "pgcode", None))


def warn_if_row_begins_transaction(connection: Any) -> None:
    """A program that has just committed does not expect an enqueue to need another commit."""
    is_manual = (
        not connection.settings_dict["AUTOCOMMIT"] if connection.connection is None else not connection.autocommit
    )
    if is_manual and not connection.in_atomic_block and not has_begun_transaction(connection):
        _log.warning_once(
            f"autocommit is off, so a call's row in the outbox has begun a transaction in the database "
            f"{connection.alias!r}: the call is lost unless transaction.commit() follows. Enqueue it together with the "
            "writes that it belongs to, before their commit"
        )
