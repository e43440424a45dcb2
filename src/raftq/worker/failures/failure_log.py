"""Logs a worker's failed deliveries, with rate limiting: a warning if the message will be retried, otherwise an error.

Errors include the traceback, as does the first warning of each kind of failure. If many deliveries fail in the same
way, only some of them are logged, followed by the number that was suppressed.
"""

import asyncio
import logging
from dataclasses import dataclass
from types import TracebackType

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.encoding.tracebacks import RemoteCause, from_first_own_frame
from raftq.client.errors import LeaseLost, RaftqError, failure_text
from raftq.client.log import Log
from raftq.worker.delivery import Rejected
from raftq.worker.job_state import job_of
from raftq.worker.processes.messages import JobCrashed

#: Maximum number of log lines per kind of failure within PERIOD_SECONDS.
LINES_MAX = 10
PERIOD_SECONDS = 60.0
#: `log_stuck` reports a message that is retried forever only once. It remembers at most this many such messages.
STUCK_MAX = 10_000

_log = Log("raftq.worker")

#: Identifies a kind of failure: log level, queue, exception type, and where it was raised. The exception's text is left
#: out, since it may differ between messages.
_FailureKey = tuple[int, str, str, str]


@dataclass
class _Period:
    timer: asyncio.TimerHandle
    lines: int = 0
    #: Number of failures in this period that the rate limit kept out of the log.
    omitted: int = 0


class FailureLog:
    def __init__(self) -> None:
        self._periods: dict[_FailureKey, _Period] = {}
        #: Queue and id of each message that was already reported as being retried forever, oldest first.
        self._stuck: dict[tuple[str, str], None] = {}

    def log(self, delivery: Delivery, error: BaseException, attempt: str, *, is_retried: bool) -> None:
        """attempt: the number of the attempt, and what happens next."""
        level = logging.WARNING if is_retried else logging.ERROR
        kind = level, delivery.queue, type(error).__name__, _raise_location(error)
        is_new = kind not in self._periods
        if not self._admit(kind):
            return
        has_trace = (is_new or not is_retried) and not isinstance(error, Rejected | JobCrashed)
        trace = error if has_trace else None
        if (job_name := job_of(delivery).name) is not None:
            name = f"task {job_name}" if lease_of(delivery).is_job else job_name
            attempt = f"{name}, {attempt}"
        _log.log(level, "%s failed: %s (%s)", label(delivery), failure_text(error), attempt, exc_info=_exc_info(trace))

    def log_stuck(self, delivery: Delivery, reason: str, error: BaseException | None) -> None:
        """Log an error, once per message, that the message keeps failing and will be retried forever."""
        if (delivery.queue, delivery.id) in self._stuck:
            return
        self._stuck[delivery.queue, delivery.id] = None
        if len(self._stuck) > STUCK_MAX:
            del self._stuck[next(iter(self._stuck))]
        if self._admit((logging.ERROR, delivery.queue, "no dead-letter queue", "")):
            _log.error(
                "%s has failed %d times, and is retried forever: set retries for its handler. The last failure: %s",
                label(delivery),
                delivery.failures + 1,
                reason,
                exc_info=_exc_info(error),
            )

    def _admit(self, kind: _FailureKey) -> bool:
        """Count a failure, and return whether the rate limit allows a log line for it."""
        if kind not in self._periods:
            self._periods[kind] = _Period(self._timer(kind))
        period = self._periods[kind]
        if period.lines == LINES_MAX:
            period.omitted += 1
            return False
        period.lines += 1
        return True

    def close(self) -> None:
        for kind, period in self._periods.items():
            period.timer.cancel()
            _log_omitted(kind, period)
        self._periods.clear()

    def _timer(self, kind: _FailureKey) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(PERIOD_SECONDS, self._roll_over, kind)

    def _roll_over(self, kind: _FailureKey) -> None:
        """Log how many failures of this kind the rate limit has suppressed, and start the next rate limit period.

        After a period without failures, this kind of failure counts as new again, so its next warning includes a
        traceback.
        """
        ended = self._periods.pop(kind)
        _log_omitted(kind, ended)
        if ended.lines:
            self._periods[kind] = _Period(self._timer(kind))


def _exc_info(error: BaseException | None) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    """Return the error for a log record, without the worker's own frames."""
    if error is None:
        return None
    # The cause of an error from a handler's process has the traceback.
    return type(error), error, None if isinstance(error.__cause__, RemoteCause) else from_first_own_frame(error)


def _log_omitted(kind: _FailureKey, period: _Period) -> None:
    level, queue, error, _ = kind
    if period.omitted:
        _log.log(level, "%d more attempts in %s failed with %s", period.omitted, queue, error)


def label(delivery: Delivery) -> str:
    """Return a description of the delivery for log messages."""
    lease = lease_of(delivery)
    if lease.is_job:
        return lease.subject
    return f"{lease.subject}, delivery {delivery.deliveries}"


def _raise_location(error: BaseException) -> str:
    if isinstance(error.__cause__, RemoteCause):
        return error.__cause__.location
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return "" if trace is None else f"{trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}"


def log_failed_settlement(delivery: Delivery, error: RaftqError) -> str:
    """Log why a message could not be settled, and return the outcome for the metrics."""
    if isinstance(error, LeaseLost):
        _log.warning("%s", error)
        return "lost"
    _log.warning("%s may come again: %s", lease_of(delivery).subject, error)
    return "unknown"
