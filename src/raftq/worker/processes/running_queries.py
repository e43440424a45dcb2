"""Cancels the query in which a job's timeout or cancellation strikes.

psycopg does so only for KeyboardInterrupt. The query would otherwise keep its locks, and could commit beside the retry.

The job can use its connection again, as after any failed query. But its transaction is aborted until it rolls back, and
PostgreSQL would answer a COMMIT with a silent rollback. So that COMMIT raises here, and the job does not count as done.
"""

import inspect
import re
import threading
import time
import traceback
import weakref
from contextlib import suppress
from types import FrameType
from typing import Any

from raftq.client.integrations import imported

#: How long the server may take to cancel the query.
CANCEL_SECONDS = 2.0
_POLL_SECONDS = 0.005
#: `ABORT` is PostgreSQL's synonym of `ROLLBACK`.
_ROLLBACK = re.compile(r"rollback|\babort\b", re.IGNORECASE)


def cancel(interrupted: FrameType | None) -> weakref.ref[Any] | None:
    """Return the connection that the job was waiting for, or None. Never raises. Needs psycopg 3.2 to cancel."""
    connection = _awaited_connection(interrupted)
    if connection is None:
        return None

    with suppress(Exception):
        deadline = time.monotonic() + CANCEL_SECONDS
        _refuse_commit(connection)
        if _request_cancellation(connection):
            _discard_response(connection.pgconn, deadline)
    return weakref.ref(connection)


def is_stuck(connection: Any) -> bool:
    """Return whether the connection refuses all queries, as after a timeout in `executemany`, or without a rollback."""
    if connection is None or connection.closed:
        return False

    status = imported("psycopg").pq.TransactionStatus
    pgconn = connection.pgconn
    return pgconn.transaction_status in (status.ACTIVE, status.INERROR) or bool(pgconn.pipeline_status)


def _awaited_connection(interrupted: FrameType | None) -> Any:
    """In another method than `wait`, the job may only wait for the connection's lock, while a thread has a query."""
    if interrupted is None:
        return None

    for frame, _ in traceback.walk_stack(interrupted):
        if frame.f_globals.get("__name__") == "psycopg.connection" and frame.f_code.co_name == "wait":
            return frame.f_locals.get("self")
    return None


def _request_cancellation(connection: Any) -> bool:
    """Return False if the server has not responded. This needs a thread, since libpq before 17 has no timeout."""
    cancel_safe = connection.cancel_safe

    def request() -> None:
        with suppress(Exception):
            cancel_safe(timeout=CANCEL_SECONDS)

    thread = threading.Thread(target=request, daemon=True)
    thread.start()
    thread.join(CANCEL_SECONDS)
    return not thread.is_alive()


def _discard_response(pgconn: Any, deadline: float) -> None:
    """Read the cancelled query's response. A connection with an unread response refuses all other queries."""
    status = imported("psycopg").pq.ExecStatus
    while time.monotonic() < deadline:
        pgconn.consume_input()
        if not pgconn.is_busy():
            result = pgconn.get_result()
            if result is None or result.status in (status.COPY_IN, status.COPY_OUT):  # psycopg ends a COPY itself
                return
        time.sleep(_POLL_SECONDS)


def _refuse_commit(connection: Any) -> None:
    """Until the connection is sound again, raise if anything but a rollback ends its aborted transaction."""
    psycopg = imported("psycopg")
    status = psycopg.pq.TransactionStatus
    reference = weakref.ref(connection)  # a cycle would keep a dropped connection open

    def checked_wait(command: Any, *args: Any, **kwargs: Any) -> Any:
        own: Any = reference()
        pgconn = own.pgconn
        if pgconn.transaction_status in (status.IDLE, status.INTRANS):
            vars(own).pop("wait", None)

        may_hide_loss = pgconn.transaction_status == status.INERROR and not _is_rollback(command)
        result = type(own).wait(own, command, *args, **kwargs)
        if may_hide_loss and pgconn.transaction_status == status.IDLE:
            raise psycopg.errors.InFailedSqlTransaction(
                "nothing was committed, since the job's timeout has cancelled a query of this transaction: catch the "
                "TimeoutError outside the transaction, or outside a savepoint"
            )
        return result

    connection.wait = checked_wait


def _is_rollback(command: Any) -> bool:
    """Recognize the generators of `rollback()`, `tpc_rollback()`, a failed `transaction()` block, and the SQL forms."""
    if not inspect.isgenerator(command):
        return False
    arguments = inspect.getgeneratorlocals(command)
    is_failed_block = arguments.get("exc_val") is not None or getattr(arguments.get("self"), "force_rollback", False)
    text = f"{command.__name__} {arguments.get('action')} {arguments.get('query')}"
    return is_failed_block or _ROLLBACK.search(text) is not None
