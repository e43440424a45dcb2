"""`RetryLater`, with which a job asks for its next attempt, and the rule for exceptions that a job returns."""

import sys
from typing import Any

from raftq.client.errors import Rejected, one_line
from raftq.client.pauses import PauseQueue
from raftq.client.validation import check_seconds
from raftq.requests import DELAY_SECONDS_MAX


class RetryLater(Exception):
    """Raise this in a job to use one of its retries, whatever `retry_on` and a circuit breaker say. After the last
    retry, the job becomes a dead letter. Returning it has the same effect.

    Args:
        reason: Why the job has failed. The default is the exception that is being handled.
        delay_seconds: Time until the next attempt. The default is the usual backoff.

    Example::

        if bank.is_closed():
            raise RetryLater("the bank is closed", delay_seconds=600)
    """

    #: The default applies to a subclass that does not call `__init__`.
    delay_seconds: float | None = None

    def __init__(self, reason: str | None = None, *, delay_seconds: float | None = None) -> None:
        if reason is not None and not isinstance(reason, str):
            raise TypeError(f"the reason of RetryLater must be text, not {reason!r}: for a delay, pass delay_seconds=")
        if reason is None:
            handled = sys.exception()
            reason = "" if handled is None else one_line(handled)

        super().__init__(reason)
        self.delay_seconds = None if delay_seconds is None else checked_delay(delay_seconds)


def checked_delay(seconds: float) -> float:
    """Return the nearest delay that a node accepts. Raises TypeError or ValueError for anything but a number.

    A delay is often the time until some moment, which may just have passed.
    """
    if isinstance(seconds, int | float) and seconds < 0:
        return 0.0
    check_seconds(delay_seconds=seconds)
    return float(min(seconds, DELAY_SECONDS_MAX))


def retry_request(error: BaseException) -> RetryLater | None:
    """Return the `RetryLater` that a job has raised. In an exception group, the longest delay counts."""
    if isinstance(error, BaseExceptionGroup):
        requests = [found for found in map(retry_request, error.exceptions) if found is not None]
        return max(requests, key=lambda request: request.delay_seconds or 0.0, default=None)
    return error if isinstance(error, RetryLater) else None


def is_real_failure(error: BaseException | None) -> bool:
    """A `RetryLater` or `PauseQueue` that follows no other exception only asks to wait, as a job that polls does."""
    if error is None:
        return False
    if isinstance(error, RetryLater | PauseQueue):
        return error.__cause__ is not None or error.__context__ is not None
    return True


def raise_if_returned(result: Any) -> None:
    """Raise a returned `Rejected`, `PauseQueue` or `RetryLater`, or such a class. Other libraries teach `return`."""
    result_type = result if issubclass(type(result), type) else type(result)  # a lazy proxy's `__class__` may raise
    if issubclass(result_type, (Rejected, PauseQueue, RetryLater)):
        raise result
