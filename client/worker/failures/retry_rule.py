"""`RetryRule`: a handler's `retry_on`, which says which exceptions are worth a retry."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from raftq.client.encoding.codec import CodecFailure
from raftq.client.errors import RaftqError, is_rejection, one_line
from raftq.client.log import Log, RateLimitedLog
from raftq.client.pauses import PauseQueue
from raftq.client.worker.arguments.parameters import signature_of
from raftq.client.worker.failures.decision import RetryOn, Unfinished
from raftq.client.worker.processes.messages import JobCrashed, Verdict
from raftq.client.worker.processes.pickling import UnknownErrorClass

#: These say nothing about the message, so `retry_on` does not apply to them.
_EXEMPT = (TimeoutError, JobCrashed, PauseQueue, RaftqError, CodecFailure, UnknownErrorClass, Unfinished)
_USAGE = "retry_on takes an exception class, a tuple of them, or a function that takes the exception and returns a bool"

_log = RateLimitedLog(Log("raftq.worker"))


class RetryRule:
    """Raises TypeError or ValueError for an unusable `retry_on`."""

    def __init__(self, retry_on: RetryOn) -> None:
        self._is_retried: Callable[[Exception], Any]
        if isinstance(retry_on, type | tuple):
            classes = _checked_classes(retry_on if isinstance(retry_on, tuple) else (retry_on,))
            self._is_retried = lambda error: isinstance(error, classes)
        else:
            _check_predicate(retry_on)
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
            _log.warning(f"retry_on has raised {type(failure).__name__}, so the job is retried", one_line(failure))
            return False


def _checked_classes(classes: tuple[Any, ...]) -> tuple[type[Exception], ...]:
    if not classes:
        raise ValueError("retry_on needs at least one exception class: to retry nothing, write retries=0")
    for kind in classes:
        if not (isinstance(kind, type) and issubclass(kind, Exception)):
            raise TypeError(f"{_USAGE}: {kind!r} is no subclass of Exception")
        if issubclass(kind, BaseExceptionGroup):
            raise TypeError("retry_on applies to each member of an exception group: name the classes of the members")
    return classes


def _check_predicate(predicate: Any) -> None:
    if not callable(predicate):
        raise TypeError(f"{_USAGE}, not {type(predicate).__name__}")
    if inspect.iscoroutinefunction(predicate) or inspect.iscoroutinefunction(type(predicate).__call__):
        raise TypeError("retry_on cannot await its function: write `def`")
    try:
        signature_of(predicate).bind(None)
    except TypeError as error:
        raise TypeError(f"{_USAGE}: {error}") from None
