"""Cancels the query in which a job's timeout strikes.

psycopg does so only for KeyboardInterrupt. The query would otherwise keep its locks, and could commit beside the retry.
"""

from __future__ import annotations

import time
import traceback
from contextlib import suppress
from types import FrameType
from typing import Any

from raftq.client.integrations import imported

#: How long the server may take to cancel the query.
CANCEL_SECONDS = 2.0
_POLL_SECONDS = 0.005


def cancel(interrupted: FrameType | None) -> None:
    """Never raises. Before psycopg 3.2, the query runs on."""
    psycopg = imported("psycopg")
    if psycopg is None or interrupted is None:
        return

    for frame, _ in traceback.walk_stack(interrupted):
        is_psycopg = frame.f_globals.get("__package__") == "psycopg"
        if is_psycopg and isinstance(connection := frame.f_locals.get("self"), psycopg.Connection):
            with suppress(Exception):
                deadline = time.monotonic() + CANCEL_SECONDS
                connection.cancel_safe(timeout=CANCEL_SECONDS)
                _discard_response(connection.pgconn, deadline)
            return


def _discard_response(pgconn: Any, deadline: float) -> None:
    """Read the cancelled query's response. A connection with an unread response refuses the next job's queries."""
    while time.monotonic() < deadline:
        pgconn.consume_input()
        if not pgconn.is_busy() and pgconn.get_result() is None:
            return
        time.sleep(_POLL_SECONDS)
