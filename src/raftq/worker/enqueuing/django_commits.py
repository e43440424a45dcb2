"""`after_commit`: like Django's `on_commit`, but the callback runs only if the work done so far has really committed.

Django also runs its callbacks after a rollback to a savepoint that `atomic` did not create, and after a COMMIT that
PostgreSQL has turned into a rollback. It skips the remaining callbacks if one raises.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

from raftq.worker.threads.django_connections import has_aborted_transaction


class _Callback(NamedTuple):
    function: Callable[[], None]
    #: Whether it runs before the application's callbacks. It then raises no error, since Django would skip those.
    is_first: bool

    def __call__(self) -> None:
        with suppress(Exception) if self.is_first else nullcontext():
            self.function()


def after_commit(connection: Any, function: Callable[[], None]) -> None:
    """Call the idempotent function after the open `atomic` block commits, before the application's callbacks.

    It is called again in its normal turn, which retries a failure and lets the application see the error.
    """
    if connection.vendor == "postgresql" and not isinstance(connection.commit, _CheckedCommit):
        connection.commit = _CheckedCommit(connection, connection.commit)
    callbacks = connection.run_on_commit  # (savepoint ids, function, whether it is robust)
    savepoints = _EarlierSavepoints(connection)
    if not is_within_test_case(connection):  # a test captures callbacks by their positions
        position = bisect_left(callbacks, True, key=_runs_in_turn)
        callbacks.insert(position, (savepoints, _Callback(function, is_first=True), False))
    callbacks.append((savepoints, _Callback(function, is_first=False), False))


def after_all_commits(connections: Sequence[Any], function: Callable[[], object]) -> None:
    """Like `after_commit`, once all these connections have committed. The function is repeated only if it raises."""
    uncommitted = set(connections)
    is_done = False

    def on_commit(connection: Any) -> None:
        nonlocal is_done
        uncommitted.discard(connection)
        if not uncommitted and not is_done:
            function()
            is_done = True

    for connection in connections:
        after_commit(connection, partial(on_commit, connection))


def is_within_test_case(connection: Any) -> bool:
    """A `TestCase` never commits. A fixture's block may surround it."""
    return any(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def callback_count(connection: Any) -> int:
    """Return the number of callbacks that wait for the connection's commit."""
    return len(connection.run_on_commit)


def _runs_in_turn(entry: tuple[Any, ...]) -> bool:
    return not (isinstance(entry[1], _Callback) and entry[1].is_first)


class _EarlierSavepoints(set[str]):
    """The ids of all savepoints that the connection has created so far. A rollback to one of them drops the callback.

    Django lists only those of `atomic` blocks, but every id ends with the value of a counter.
    """

    def __init__(self, connection: Any) -> None:
        super().__init__(connection.savepoint_ids)
        self._last_number: int = connection.savepoint_state

    def __contains__(self, savepoint: object) -> bool:
        number = str(savepoint).rpartition("_x")[2]
        return super().__contains__(savepoint) or (number.isdecimal() and int(number) <= self._last_number)


class _CheckedCommit(NamedTuple):
    """Replaces `commit` of a PostgreSQL connection, and drops our callbacks if the commit will roll back.

    A failed query aborts the transaction, even if the application catches the error. COMMIT then reports no error.
    """

    connection: Any
    commit: Callable[[], None]

    def __call__(self) -> None:
        connection = self.connection
        if has_aborted_transaction(connection):
            connection.run_on_commit = [each for each in connection.run_on_commit if not isinstance(each[1], _Callback)]
        self.commit()
