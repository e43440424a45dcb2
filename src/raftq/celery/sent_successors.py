"""Keeps a requeued task from sending a part of its next group or chord a second time.

Redis counts the distinct results of a chord's header, so a repeated member starts the body early, with wrong results.
With a database, each repeated `celery.chord_unlock` runs the body once more.

What an attempt has sent is stored in the result backend, because the cluster may be unreachable. The record belongs to
one message, so a redriven task, or a workflow that is sent again with the same ids, starts without it.
"""

from __future__ import annotations

import functools
import logging
import uuid
from typing import Any, Final
from weakref import WeakKeyDictionary

from celery import Celery
from celery.backends.base import DisabledBackend

from raftq.celery.receiver import MESSAGE_ID

_logger = logging.getLogger(__name__)

_STATE: Final = "SUCCESSORS_SENT"
_UNLOCK: Final = "celery.chord_unlock"


class _Successors:
    """What one attempt of a task knows about the tasks that follow it."""

    def __init__(self, task: Any) -> None:
        request = task.request
        #: The keys of what earlier attempts have sent, and of what this attempt has sent.
        self.earlier: set[str] = set()
        self.sent: set[str] = set()
        self.has_sent_unlock = False
        if request.delivery_info.get("redelivered") and _can_resume(task.backend):
            try:
                meta = task.backend.get_task_meta(_record_id(request), cache=False)
                self.earlier.update(meta["result"] if meta["status"] == _STATE else ())
            except Exception as error:
                _logger.warning("Cannot read what the task %s has sent, so it sends all again: %r", request.id, error)


#: Not an attribute of the request, which applications serialize.
_by_request: WeakKeyDictionary[Any, _Successors] = WeakKeyDictionary()


def install() -> None:
    celery_send = Celery.send_task

    @functools.wraps(celery_send)
    def send_task(app: Any, name: str, args: Any = None, kwargs: Any = None, *others: Any, **options: Any) -> Any:
        task = app.current_worker_task
        is_from_raftq = task is not None and MESSAGE_ID in (task.request.properties or {})
        if not is_from_raftq or (key := _key(name, kwargs, options)) is None:
            return celery_send(app, name, args, kwargs, *others, **options)
        if (successors := _by_request.get(task.request)) is None:
            successors = _by_request[task.request] = _Successors(task)
        if key in successors.earlier:
            return app.AsyncResult(options.get("task_id") or key)
        result = celery_send(app, name, args, kwargs, *others, **options)
        successors.has_sent_unlock |= name == _UNLOCK
        successors.sent.add(key)
        return result

    Celery.send_task = send_task


def _key(name: str, kwargs: Any, options: dict[str, Any]) -> str | None:
    """Identify a part of a group or chord. A chord that gets new ids in each attempt must be sent whole each time."""
    if name == _UNLOCK:  # its own id is random, but it lists the results of the header
        return _digest((kwargs or {}).get("result"))
    # If a member is a chain, only its last step names the group.
    steps = [options, *(step.get("options") or {} for step in options.get("chain") or ())]
    groups = [step["group_id"] for step in steps if step.get("group_id")]
    return _digest(options["task_id"], groups) if groups and options.get("task_id") else None


def save(task: Any, request: Any) -> None:
    """Call this before the task is requeued."""
    if (successors := _by_request.get(request)) is not None and successors.sent and _can_resume(task.backend):
        try:
            task.backend.store_result(_record_id(request), sorted(successors.earlier | successors.sent), _STATE)
        except Exception as error:
            _logger.warning("Cannot store what the task %s has sent, so it will send all again: %r", request.id, error)


def has_sent_unlock(request: Any) -> bool:
    return (successors := _by_request.get(request)) is not None and successors.has_sent_unlock


def _can_resume(backend: Any) -> bool:
    """A backend with `implements_incr`, such as memcached, resets a chord's counter whenever the chord is sent."""
    return not isinstance(backend, DisabledBackend) and not getattr(backend, "implements_incr", False)


def _record_id(request: Any) -> str:
    return _digest(request.id, request.properties[MESSAGE_ID])


def _digest(*values: object) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_URL, ascii(values)))
