"""Keeps a task whose retry, callback or next step could not be sent, for example because a queue or a disk is full.

For a retry, Celery raises `Reject(error, requeue=False)`, which would discard the only copy of the task. For a callback
or the next step of a chain, it would fail the task and ack it. It has no public hook for that, so this module, and no
other, depends on the internals of `celery.app.trace`. Raising `Reject` from the publish would not work: it escapes from
the tracer, and the pool `threads` then never settles the task.
"""

from __future__ import annotations

import logging
import time
import traceback
from typing import Any, Final

from celery import states
from celery.app import trace
from celery.exceptions import Reject
from celery.signals import task_postrun
from kombu.exceptions import OperationalError

from raftq.celery.routing import NoRoute
from raftq.client.errors import RaftqError, is_content_error

_logger = logging.getLogger(__name__)

#: The task is ready again at once, so without this pause it would run in a busy loop.
_PAUSE_SECONDS: Final = 1.0
#: What the tracer calls to send callbacks and steps. Early releases of 5.6 call `apply_async` directly.
_SENDERS: Final = (("celery.app.trace", "_dispatch_callbacks_and_chain"), ("celery.canvas", "apply_async"))


def install() -> None:
    """Hook into Celery. Errors of other brokers are handled as before."""
    celery_handle, celery_report = trace.TraceInfo.handle_error_state, trace.report_internal_error

    def handle_error_state(info: Any, task: Any, request: Any, *args: Any, **options: Any) -> Any:
        """Celery's method would store the failure, and call the error callbacks."""
        if not _has_unsent_successor(task, info.retval) or request.is_eager:
            return celery_handle(info, task, request, *args, **options)
        _logger.warning("Requeueing %s[%s]: cannot send the task after it: %s", task.name, request.id, info.retval)
        info.state = states.REJECTED
        time.sleep(_PAUSE_SECONDS)
        return _rejection(info.retval)

    def report_internal_error(task: Any, error: Exception) -> Any:
        """Celery 5.6 takes the task's outcome from this function, and 5.7 from `handle_error_state`."""
        return _rejection(error) if _has_unsent_successor(task, error) else celery_report(task, error)

    trace.TraceInfo.handle_error_state, trace.report_internal_error = handle_error_state, report_internal_error
    task_postrun.connect(_requeue_unsent_retry)


def _requeue_unsent_retry(retval: object = None, **_: object) -> None:
    """Receives `task_postrun`, which Celery sends before the worker reads the exception."""
    if isinstance(retval, Reject) and _may_succeed_later(retval.reason):
        retval.requeue = True
        time.sleep(_PAUSE_SECONDS)


def _may_succeed_later(error: object) -> bool:
    cause = error.__cause__ if isinstance(error, OperationalError) else None
    return isinstance(error, NoRoute) or (isinstance(cause, RaftqError) and not is_content_error(cause))


def _has_unsent_successor(task: Any, error: Exception) -> bool:
    """False for an error from the task's own code. The traceback starts in the tracer, so its second frame tells."""
    if not (task.acks_late and _may_succeed_later(error)):
        return False
    frames = [frame for frame, _line in traceback.walk_tb(error.__traceback__)]
    return len(frames) > 1 and (frames[1].f_globals.get("__name__"), frames[1].f_code.co_name) in _SENDERS


def _rejection(error: Exception) -> Any:
    """Leave out the error's traceback. A prefork process writes a result of over 16 KiB in two parts, and Celery hangs
    if it begins to shut down between them.
    """
    try:
        raise Reject(str(error), requeue=True) from None
    except Reject:
        return trace.ExceptionInfo(internal=True)
