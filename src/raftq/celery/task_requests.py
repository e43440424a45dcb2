"""Helpers that inspect Celery's task requests: the running task, the state of its message, and its exception."""

from __future__ import annotations

from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery.worker.request import Request

from raftq.celery.channel import Channel
from raftq.celery.receiver import MESSAGE_ID


def running_task(app: Any) -> Any:
    """Return None outside a task, and for the tasks of other brokers."""
    task = app.current_worker_task
    is_from_raftq = task is not None and MESSAGE_ID in (task.request.properties or {})
    return task if is_from_raftq else None


def submitted_request(pool_options: dict[str, Any]) -> Any:
    """Return the request for which a pool's `apply_async` is called, or None unless it has a lease."""
    request = getattr(pool_options.get("callback"), "__self__", None)
    return request if isinstance(request, Request) and is_unsettled(request) else None


def is_unsettled(request: Any) -> bool:
    return has_lease(request.message) and not request.acknowledged


def has_lease(message: Any) -> bool:
    """False for broadcasts, and for the messages of other brokers."""
    return isinstance(getattr(message, "channel", None), Channel) and message.delivery_tag is not None


def exception_of(exc_info: Any) -> Any:
    """billiard wraps the exception together with its traceback."""
    return exc_info.exception.exc if isinstance(exc_info.exception, ExceptionWithTraceback) else exc_info.exception
