"""Keeps a task whose `self.retry()` could not be sent, for example because its queue or a disk is full.

Celery then raises `Reject(error, requeue=False)`, which would discard the only copy of the task.
"""

from __future__ import annotations

import time
from typing import Final

from celery.exceptions import Reject
from kombu.exceptions import OperationalError

from raftq.client.errors import RaftqError, is_content_error

#: The task is ready again at once, so without this pause it would run in a busy loop.
_PAUSE_SECONDS: Final = 1.0


def requeue(retval: object = None, **_: object) -> None:
    """Receives `task_postrun`, which Celery sends before the worker reads the exception."""
    if isinstance(retval, Reject) and isinstance(retval.reason, OperationalError):
        cause = retval.reason.__cause__
        if isinstance(cause, RaftqError) and not is_content_error(cause):
            retval.requeue = True
            time.sleep(_PAUSE_SECONDS)
