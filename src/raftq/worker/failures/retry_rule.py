"""A program's own rules for failed jobs: which exceptions are worth a retry, and how long a retry waits."""

import inspect
from collections.abc import Callable
from typing import Any

from raftq.client.encoding.codec import CodecFailure
from raftq.client.errors import RaftqError, is_rejection, one_line
from raftq.client.log import Log, RateLimitedLog
from raftq.client.pauses import PauseQueue
from raftq.worker.arguments.annotations import signature_of
from raftq.worker.failures.decision import RetryOn, Unfinished
from raftq.worker.failures.retry_later import RetryLater, checked_delay
from raftq.worker.processes.messages import JobCrashed, Verdict
from raftq.worker.processes.pickling import UnknownErrorClass

#: These say nothing about the message, or ask for a retry, so `retry_on` does not apply to them.
_EXEMPT = (TimeoutError, JobCrashed, PauseQueue, RaftqError, CodecFailure, UnknownErrorClass, Unfinished, RetryLater)
_USAGE = "retry_on takes an exception class, a tuple of them, or a function that takes the exception and returns a bool"
_BACKOFF_USAGE = "backoff_seconds takes a number, or a function that takes the attempt and the exception"

_log = RateLimitedLog(Log("raftq.worker"))


class RetryRule:
    """Raises TypeError or ValueError for an unusable `retry_on`."""

    def __init__(self, retry_on: RetryOn) -> None:
        self._is_retried: Callable[[Exception], Any]
        if isinstance(retry_on, type | tuple):
            classes = _checked_classes(retry_on if isinstance(retry_on, tuple) else (retry_on,))
            self._is_retried = lambda error: isinstance(error, classes)
        else:
            _check_function(retry_on, 1, "retry_on", _USAGE)
            self._is_retried = retry_on

    def rejects(self, error: BaseException, verdict_of_group: Verdict | None = None) -> bool:
        """Return whether the exception ends its job at once. If in doubt, the job is retried."""
        verdict = Verdict.of(error) or verdict_of_group
        if isinstance(error, BaseExceptionGroup):
            return all(self.rejects(member, verdict) for member in error.exceptions)
        if is_rejection(error):
            return True
        if isinstance(error, _EXEMPT) or not isinstance(error, Exception):
            return False
        if verdict is not None:
            return verdict.is_rejected

        try:
            return not self._is_retried(error)
        except Exception as failure:
            _log.warning(
                f"retry_on has raised {type(failure).__name__}, so the job is retried", f": {one_line(failure)}"
            )
            return False


class BackoffRule:
    """A `backoff_seconds` that is a function. Raises TypeError if it is unusable."""

    def __init__(self, function: Callable[[int, Any], float | None]) -> None:
        _check_function(function, 2, "backoff_seconds", _BACKOFF_USAGE)
        self._function = function

    def __call__(self, attempt: int, error: BaseException) -> float | None:
        try:
            seconds = self._function(attempt, error)
            return None if seconds is None else checked_delay(seconds)
        except Exception as failure:
            _log.warning("backoff_seconds has returned no number, so the default applies", f": {one_line(failure)}")
            return None


def _checked_classes(classes: tuple[Any, ...]) -> tuple[type[Exception], ...]:
    if not classes:
        raise ValueError("retry_on needs at least one exception class: to retry nothing, write retries=0")
    for kind in classes:
        if not (isinstance(kind, type) and issubclass(kind, Exception)):
            raise TypeError(f"{_USAGE}: {kind!r} is no subclass of Exception")
        if issubclass(kind, BaseExceptionGroup):
            raise TypeError("retry_on applies to each member of an exception group: name the classes of the members")
    return classes


def _check_function(function: Any, argument_count: int, option: str, usage: str) -> None:
    if not callable(function):
        raise TypeError(f"{usage}, not {type(function).__name__}")
    if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__):
        raise TypeError(f"{option} cannot await its function: write `def`")
    try:
        signature_of(function).bind(*[None] * argument_count)
    except TypeError as error:
        raise TypeError(f"{usage}: {error}") from None
