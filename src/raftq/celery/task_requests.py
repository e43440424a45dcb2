"""Helpers that inspect Celery's task requests: the running task, its message, and its exception."""

from traceback import walk_tb
from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery.utils.functional import maybe_list
from celery.worker import state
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
    request = getattr(pool_options.get("accept_callback"), "__self__", None)
    return request if isinstance(request, Request) and is_unsettled(request) else None


def is_unsettled(request: Any) -> bool:
    return has_lease(request.message) and not request.acknowledged


def is_held(message: Any) -> bool:
    """Return whether the channel has yet to settle the message. That may be so after Celery's early ack."""
    return has_lease(message) and (not message.acknowledged or message.delivery_tag in message.channel.running)


def is_revoked(request: Any) -> bool:
    """Unlike `Request.revoked`, this has no side effects, and ignores `expires`."""
    return request.id in state.revoked or any(
        value in (maybe_list(state.revoked_stamps[name]) or ())
        for name in request.stamped_headers or ()
        if name in state.revoked_stamps
        for value in maybe_list(request.stamps.get(name)) or ()
    )


def has_lease(message: Any) -> bool:
    """False for broadcasts, and for the messages of other brokers."""
    return isinstance(getattr(message, "channel", None), Channel) and message.delivery_tag is not None


def calls_of(traceback: Any) -> list[tuple[str | None, str]]:
    """Return the module and the function of each frame."""
    return [(frame.f_globals.get("__name__"), frame.f_code.co_name) for frame, _ in walk_tb(traceback)]


def exception_of(exc_info: Any) -> Any:
    """billiard wraps the exception together with its traceback."""
    return exc_info.exception.exc if isinstance(exc_info.exception, ExceptionWithTraceback) else exc_info.exception
