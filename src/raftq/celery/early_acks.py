"""Lets a task without `acks_late` start only after its record, and tells the channel when it starts and ends.

Celery's ack cannot mark the start: it does not hold the task back, and the pool `solo` sends it only after the task.
Celery settles nothing at the end, and sends its signals in the pool's process. So this module wraps the callbacks that
a request gives to the pool. `start_records.py` makes the record.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from time import monotonic, time
from typing import Any, Final

from billiard.pool import CLOSE, EX_OK, EX_RECYCLE
from celery import signals
from celery.exceptions import TaskPredicate, WorkerLostError
from celery.worker import state

from raftq.celery.channel import Failure
from raftq.celery.patches import SILENT_POOLS
from raftq.celery.task_requests import exception_of, is_revoked, submitted_request
from raftq.client.errors import one_line

_INTERRUPTED: Final = "its worker shut down while it ran, so it may be partly or fully done"
_HALF_PASSED: Final = "its worker stopped while it passed the task to a process, so it may or may not have run"
#: What the pool `gevent` reports for a task that it has killed.
_NO_OUTCOME: Final = (False, None, None)
#: The wait for a record ends this long before a time limit, so that prefork reads the results that have arrived.
_LIMIT_MARGIN_SECONDS: Final = 0.5
#: Enough for a normal write, or each task that nears its limit would make the worker release all waiting tasks.
_WAIT_SECONDS_MIN: Final = 0.25

#: The prefork pools in which `flush` has kept jobs.
_flushed_pools: set[Any] = set()


def apply_async(celery_apply: Any, pool: Any, target: Callable[..., Any], *args: Any, **options: Any) -> Any:
    request = submitted_request(options)
    if request is None or request.task.acks_late:
        return celery_apply(pool, target, *args, **options)

    # Prefork and solo get a task only when they can start it. The others keep the waiting tasks themselves.
    keeps_waiting_tasks = pool.on_apply.__module__ in SILENT_POOLS
    if not keeps_waiting_tasks and not _record_or_release(request, partial(_seconds_before_limit, pool)):
        # The task has a slot of Celery's semaphore, which the end of this empty job frees. After an error, Celery would
        # free the slot itself, and recurse once for each waiting task.
        return celery_apply(pool, _do_nothing, accept_callback=_do_nothing, callback=_do_nothing)

    hooks = {
        "accept_callback": _on_start,
        "callback": _on_end,
        "error_callback": _on_end,
        "timeout_callback": _on_limit,
    }
    for name, hook in hooks.items():
        if options.get(name):
            options[name] = partial(hook, request, options[name])

    if keeps_waiting_tasks:
        gate = _StartGate(request)
        target = partial(gate.call, partial(_end_on_error, request, target))
        options |= gate.callbacks(options)
    return _end_on_error(request, celery_apply, pool, target, *args, **options)  # `solo` runs the task in this call


class _StartGate:
    """Records a task in the thread or greenlet that is about to run it. Without a record, it skips all of Celery's
    functions, since gevent would print an error that stops the task.
    """

    def __init__(self, request: Any) -> None:
        self._request = request
        self._is_open = False

    def callbacks(self, options: dict[str, Any]) -> dict[str, Callable[..., Any]]:
        """These pools call no `error_callback`."""
        hooks = {"accept_callback": self._open, "callback": self.call, "timeout_callback": self.call}
        return {name: partial(hook, options[name]) for name, hook in hooks.items() if options.get(name)}

    def call(self, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        return function(*args, **named) if self._is_open else None

    def _open(self, on_accepted: Callable[..., Any], /, pid: int, _accepted_at: float) -> None:
        self._is_open = _record_or_release(self._request)
        self.call(on_accepted, pid, monotonic())


def _record_or_release(request: Any, wait_seconds_max: Callable[[], float] = lambda: math.inf) -> bool:
    """Return whether the task may start. If not, or if gevent's time limit ends the wait, it is delivered again."""
    message = request.message
    may_start = False
    try:
        may_start = message.channel.record_start(message.delivery_tag, wait_seconds_max) and not _is_terminating()
    finally:
        if not may_start:
            state.task_ready(request)
            message.channel.release_unstarted(message.delivery_tag)
    return may_start


def _seconds_before_limit(pool: Any) -> float:
    """Return how long Celery's main loop may stand still.

    The loop fires its timers before it reads results, so it would apply the limit of a task that has ended in time.
    """
    now = time()
    remaining = (deadline - now for deadline in _limit_deadlines(pool) if deadline > now)
    return max(min(remaining, default=math.inf) - _LIMIT_MARGIN_SECONDS, _WAIT_SECONDS_MIN)


def _limit_deadlines(pool: Any) -> Iterator[float]:
    """Yield the times at which the running tasks, also those with `acks_late`, reach their hard and soft limits."""
    for request in tuple(state.active_requests):
        hard, soft = request.time_limits
        hard = hard or request.task.time_limit or pool.options.get("timeout")
        soft = soft or request.task.soft_time_limit or pool.options.get("soft_timeout")
        yield from (request.time_start + limit for limit in (hard, soft) if limit)


def _is_terminating() -> bool:
    """A cold shutdown has cancelled the running tasks, and would wait for one that starts later."""
    return state.should_terminate is not None and state.should_terminate is not False  # it may be the exit code 0


def _do_nothing(*_: Any) -> None:
    pass


def flush(celery_flush: Any, pool: Any) -> None:
    """At a shutdown, prefork forgets the jobs whose start it has not read yet.

    But a process runs each job that it has got. So keep these jobs, and the pool reports their start and their end.
    """
    jobs = _unaccepted_jobs(pool)
    written = {key: job for key, job in jobs.items() if _is_written(pool, job)}
    processes = set(pool._pool)
    celery_flush(pool)

    # At a reconnect, Celery also collects the exited processes here, and drops their reports on the forgotten jobs.
    collected = processes - set(pool._pool)
    if kept := {key: job for key, job in written.items() if job._write_to not in collected}:
        pool._cache.update(kept)
        _flushed_pools.add(pool)

    for key in jobs.keys() - pool._cache.keys():
        _on_forgotten(jobs[key])


@signals.worker_shutdown.connect
def _release_unread_jobs(**_: Any) -> None:
    """A process that retires, as after `max_tasks_per_child`, never reads the job that the pool has written to it.

    A process reports its acceptance before it runs a job, and a warm stop reads all reports of each process that it
    collects. A terminated pool reads none, and the reports of a killed process may be unreadable.
    """
    for pool in list(_flushed_pools):
        has_stopped_warm = pool._state == CLOSE and not pool._pool and not _is_terminating()
        if not has_stopped_warm:
            continue

        _flushed_pools.remove(pool)
        for job in _unaccepted_jobs(pool).values():
            if job._write_to.exitcode in (EX_OK, EX_RECYCLE):
                message = job._accept_callback.args[0].message
                message.channel.release_unstarted(message.delivery_tag)


def _on_forgotten(job: Any) -> None:
    message = job._accept_callback.args[0].message
    if job._write_to is None:
        message.channel.release_unstarted(message.delivery_tag)
    else:  # the pool may write the rest of the job, or has dropped its acceptance
        message.channel.on_task_start(message.delivery_tag)
        message.channel.on_task_end(message.delivery_tag, Failure(_HALF_PASSED, is_always_kept=True))


def _unaccepted_jobs(pool: Any) -> dict[int, Any]:
    return {key: job for key, job in pool._cache.items() if _has_start_hook(job) and not job.accepted()}


def _has_start_hook(job: Any) -> bool:
    return getattr(job._accept_callback, "func", None) is _on_start


def _is_written(pool: Any, job: Any) -> bool:
    return job._write_to is not None and job._writer() not in pool._active_writers


def _on_start(request: Any, celery_callback: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    if not request.acknowledged:
        request.message.channel.on_task_start(request.message.delivery_tag)
    return celery_callback(*args, **named)


def _on_limit(request: Any, celery_callback: Callable[..., Any], /, soft: bool, timeout: float) -> Any:
    """After a soft time limit, the task still runs."""
    return celery_callback(soft, timeout) if soft else _on_end(request, celery_callback, soft, timeout)


def _on_end(request: Any, celery_callback: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    # A cold shutdown cancels a task as a revoke does: Celery forgets the task before the pool reports its end.
    was_cancelled = request not in state.active_requests and not is_revoked(request)
    is_interrupted = was_cancelled and not any(map(_is_own_end, args))
    failure = Failure(_INTERRUPTED, is_always_kept=True) if is_interrupted else None

    try:
        return celery_callback(*args, **named)
    except BaseException as error:
        # Without processes, a pool reports an exit of the task in a form that Celery cannot read.
        cause = error.__context__ if isinstance(error.__context__, WorkerLostError) else error
        if isinstance(cause, WorkerLostError | SystemExit | KeyboardInterrupt):
            failure = Failure(one_line(cause), is_revoked=is_revoked(request), is_always_kept=True)
        raise
    finally:
        request.message.channel.on_task_end(request.message.delivery_tag, failure)


def _is_own_end(outcome: Any) -> bool:
    """A task may have ended before its cancellation, while its outcome waited for the main process.

    An error does not show that, since a cleanup can turn the kill into any error.
    """
    if not isinstance(outcome, tuple) or outcome == _NO_OUTCOME:
        return False

    has_failed, value, _seconds = outcome
    return not has_failed or isinstance(exception_of(value), TaskPredicate)


def _end_on_error(request: Any, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """No callback follows an error of Celery's tracer, as when the result backend is down."""
    try:
        return function(*args, **named)
    except Exception:
        request.message.channel.on_task_end(request.message.delivery_tag)
        raise
