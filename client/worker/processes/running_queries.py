"""Cancels the query in which a job's timeout strikes.

psycopg does so only for KeyboardInterrupt. The query would otherwise keep its locks, and could commit beside the retry.
"""

from __future__ import annotations

import traceback
from contextlib import suppress
from types import FrameType

from raftq.client.integrations import imported

#: How long the server may take to accept the cancellation.
CANCEL_SECONDS = 2.0


def cancel(interrupted: FrameType | None) -> None:
    """Never raises. Before psycopg 3.2, the query runs on."""
    psycopg = imported("psycopg")
    if psycopg is None or interrupted is None:
        return

    for frame, _ in traceback.walk_stack(interrupted):
        is_psycopg = frame.f_globals.get("__package__") == "psycopg"
        if is_psycopg and isinstance(connection := frame.f_locals.get("self"), psycopg.Connection):
            with suppress(Exception):
                connection.cancel_safe(timeout=CANCEL_SECONDS)
            return
