"""Keeps a requeued task from sending a part of its next group or chord a second time.

A repeated member runs twice. With Celery's database backend, each repeated `celery.chord_unlock` also runs the chord's
body once more.

What an attempt has sent is stored in the result backend, because the cluster may be unreachable. The record belongs to
one message, so a redriven task, or a workflow that is sent again with the same ids, starts without it.

The record lacks what was sent before a crash, or without a response. So successors also get a dedup id.
"""

import inspect
import logging
import traceback
import uuid
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, Final
from weakref import WeakKeyDictionary

from celery import current_app, states
from celery.backends.base import DisabledBackend

from raftq.celery.broker import CONNECTION_ERRORS, was_duplicate
from raftq.celery.channel import FAILED_ATTEMPT
from raftq.celery.envelope import DEDUP_ID
from raftq.celery.patches import SENDER, TRACER
from raftq.celery.receiver import MESSAGE_ID
from raftq.celery.task_requests import running_task

_logger = logging.getLogger(__name__)

_DJANGO_BACKEND: Final = "django_celery_results.backends.database"
_STATE: Final = "SUCCESSORS_SENT"
_UNLOCK: Final = "celery.chord_unlock"


class _Successors:
    """What one attempt of a task knows about the tasks that follow it."""

    def __init__(self, task: Any) -> None:
        request = task.request
        #: The keys of what earlier attempts have sent, and of what this attempt has sent.
        self.earlier: set[str] = set()
        self.sent: set[str] = set()
        self.app = task.app
        self.task_id = request.id
        self.record_id = _record_id(request)
        self._dedup_ids: set[str] = set()
        self.has_sent_unlock = self.has_begun_chord = self.is_retry_duplicate = False
        if request.delivery_info.get("redelivered") and _can_resume(task.backend):
            try:
                meta = task.backend.get_task_meta(self.record_id, cache=False)
                self.earlier.update(meta["result"] if meta["status"] == _STATE else ())
            except Exception as error:
                _logger.warning("Cannot read what the task %s has sent, so it sends all again: %r", request.id, error)

    def dedup_id(self, task_id: str | None, key: str | None) -> str | None:
        """Return the id that each attempt gives this successor. The task's own code may repeat a task on purpose."""
        is_successor = task_id == self.task_id or _is_sent_by_tracer()  # retries and replacements keep the task's id
        if not is_successor or not (key or task_id) or _resets_chords(self.app.backend):
            return None
        if (dedup_id := _digest(self.record_id, key or task_id)) in self._dedup_ids:
            return None
        self._dedup_ids.add(dedup_id)
        return dedup_id


#: Not an attribute of the request, which applications serialize.
_by_request: WeakKeyDictionary[Any, _Successors] = WeakKeyDictionary()


def _current(app: Any) -> _Successors | None:
    """Return None outside a task, and for the tasks of other brokers."""
    if (task := running_task(app)) is None:
        return None
    if task.request not in _by_request:
        _by_request[task.request] = _Successors(task)
    return _by_request[task.request]


def send_task(
    celery_send: Any, app: Any, /, name: str, args: Any = None, kwargs: Any = None, *others: Any, **options: Any
) -> Any:
    if (successors := _current(app)) is None:
        return celery_send(app, name, args, kwargs, *others, **options)
    # The id of an unlock task is random, but that task lists the results of the header.
    key = _digest(*_result_ids((kwargs or {}).get("result") or ())) if name == _UNLOCK else _member_key(options)
    if key in successors.earlier:
        return app.AsyncResult(options.get("task_id") or key)
    if app is successors.app:
        options[FAILED_ATTEMPT] = {}  # Celery copies the properties for each attempt to publish a successor
        if dedup_id := successors.dedup_id(options.get("task_id"), key):
            options[DEDUP_ID] = dedup_id
    was_duplicate.set(False)
    result = celery_send(app, name, args, kwargs, *others, **options)
    successors.has_sent_unlock |= name == _UNLOCK
    if options.get("task_id") == successors.task_id:
        successors.is_retry_duplicate = was_duplicate.get()
    if key is not None:
        successors.sent.add(key)
    return result


def handle_error_state(celery_handle: Any, info: Any, task: Any, request: Any, *args: Any, **options: Any) -> Any:
    """The retry of an earlier attempt may have finished. If RETRY replaced its result, nothing would end that state."""
    successors = _by_request.get(request)
    if info.state == states.RETRY and successors is not None and successors.is_retry_duplicate:
        return info.handle_retry(task, request, store_errors=False)
    return celery_handle(info, task, request, *args, **options)


def _is_sent_by_tracer() -> bool:
    frames = traceback.walk_stack(inspect.currentframe())
    calls = ((frame.f_globals.get("__name__"), frame.f_code.co_name) for frame, _ in frames)
    return next((callee == SENDER for callee, caller in pairwise(calls) if caller == TRACER), False)


def run(celery_run: Any, signature: Any, /, header: Any, body: Any, *args: Any, **options: Any) -> Any:
    """A chord inside a group gives its header a new group id in each attempt, so it is skipped only as a whole."""
    successors = _current(current_app)
    if successors is not None and _is_sent_by_tracer():
        successors.has_begun_chord = True
    if successors is None or (member := _member_key(options | _last_step(body)["options"])) is None:
        return celery_run(signature, header, body, *args, **options)
    if (key := _digest("chord", member)) in successors.earlier:
        return body.freeze()
    result = celery_run(signature, header, body, *args, **options)
    successors.sent.add(key)
    return result


def _last_step(signature: Any) -> Any:
    if signature.get("subtask_type") == "chord" and signature["kwargs"].get("body"):
        return _last_step(signature["kwargs"]["body"])
    steps = signature["kwargs"]["tasks"] if signature.get("subtask_type") == "chain" else ()
    return _last_step(steps[-1]) if steps else signature


def _result_ids(results: Any) -> Iterator[str]:
    """results: values of `AsyncResult.as_tuple`. Their parents and groups may get new ids in each attempt."""
    for (task_id, _parent), members in results:
        yield from _result_ids(members) if members else [task_id]


def _member_key(options: dict[str, Any]) -> str | None:
    """Identify a member of a group. A chord that gets new ids in each attempt must be sent whole each time."""
    groups = list(_group_ids([{"options": options}, *(options.get("chain") or ())]))
    return _digest(options["task_id"], groups) if groups and options.get("task_id") else None


def _group_ids(signatures: Any) -> Iterator[str]:
    """If a member is a chain, only its last step names the group. If that step is a chord, only its body does."""
    for signature in filter(None, signatures):
        if group_id := (signature.get("options") or {}).get("group_id"):
            yield group_id
        elif signature.get("subtask_type") == "chord":
            yield from _group_ids([signature["kwargs"].get("body")])
        elif signature.get("subtask_type") == "chain":
            yield from _group_ids(signature["kwargs"]["tasks"])


def save(task: Any, request: Any) -> None:
    """Call this before the task is requeued."""
    if (successors := _by_request.get(request)) is not None and successors.sent and _can_resume(task.backend):
        try:
            task.backend.store_result(successors.record_id, sorted(successors.earlier | successors.sent), _STATE)
        except Exception as error:
            _logger.warning("Cannot store what the task %s has sent, so it will send all again: %r", request.id, error)


def warn_of_repeats(task: Any, request: Any, error: Exception) -> None:
    """Call this before the task is requeued."""
    if has_sent_members(request) and _resets_chords(task.backend):
        _logger.warning(
            "The task %s will send its half-sent group again, so members run twice, and a chord can fail: "
            "use Redis or Celery's own database backend (db+...) as the result backend",
            request.id,
        )
    elif isinstance(error.__cause__, CONNECTION_ERRORS):
        _logger.warning("The task after %s may have been stored, so it can run twice: check its workflow", request.id)


def has_sent_members(request: Any) -> bool:
    return (successors := _by_request.get(request)) is not None and bool(successors.earlier or successors.sent)


def has_sent_unlock(request: Any) -> bool:
    return (successors := _by_request.get(request)) is not None and successors.has_sent_unlock


def has_chord_counter(task: Any, request: Any) -> bool:
    """django-celery-results inserts a counter before it sends a chord, and raises if the chord is sent again."""
    has_begun_chord = (successors := _by_request.get(request)) is not None and successors.has_begun_chord
    return has_begun_chord and any(base.__module__ == _DJANGO_BACKEND for base in type(task.backend).__mro__)


def _can_resume(backend: Any) -> bool:
    return not isinstance(backend, DisabledBackend) and not _resets_chords(backend)


def _resets_chords(backend: Any) -> bool:
    """A backend with `implements_incr`, such as memcached, resets a chord's counter whenever the chord is sent."""
    return bool(getattr(backend, "implements_incr", False))


def _record_id(request: Any) -> str:
    return _digest(request.id, request.properties[MESSAGE_ID])


def _digest(*values: object) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_URL, ascii(values)))
