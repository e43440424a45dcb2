"""Decides how a job ends: with an ack, a retry, a release or a dead letter.

This module performs no I/O, and reads neither a clock nor random numbers. Ordinary handlers, bulk handlers, Django
tasks and the `Recorder` all follow `decide`.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import is_rejection
from raftq.client.pauses import asks_for_group_pause, requested_pause_seconds
from raftq.worker.failures.retry_later import retry_request
from raftq.worker.job_state import job_of

if TYPE_CHECKING:
    from raftq.worker.processes.messages import Verdict

#: Maximum retry delay for a handler with `backoff_seconds`.
BACKOFF_SECONDS_MAX = 3600.0
#: Initial and maximum retry delay if neither the handler nor its queue sets a backoff. Jitter shortens each delay by up
#: to the fraction JITTER.
DEFAULT_BACKOFF_SECONDS = 1.0
DEFAULT_BACKOFF_SECONDS_MAX = 300.0
JITTER = 0.25
#: Maximum redelivery delay of a message that fails during an outage. The delay is 1 s after the first delivery, and
#: doubles with each further delivery.
RELEASE_SECONDS_MAX = 30.0

#: Exception classes, or a function that returns whether an exception is worth a retry.
type RetryOn = type[Exception] | tuple[type[Exception], ...] | Callable[[Any], bool]
#: The delay before the first retry, or a function from the failed attempt's number and its exception to the delay.
type BackoffOption = float | Callable[[int, Any], float | None]
#: How a delivery has ended, for the metrics. `settled`: by the handler itself. `paused`: released by `PauseQueue`.
DeliveryOutcome = Literal["acked", "nacked", "rejected", "released", "paused", "settled"]


class Unfinished(Exception):
    """The outcome of a message whose work may not be done, although it has not failed. The message is released."""


class RejectionRule(Protocol):
    def rejects(self, error: BaseException) -> bool: ...


class Retries(NamedTuple):
    #: Number of retries, counting expired leases, before a message is dead-lettered. None: only the queue's
    #: `max_failures` applies.
    maximum: int | None = None
    #: Delay before the first retry, which doubles for each further retry. None: the queue's `backoff`.
    backoff_seconds: float | None = None
    #: The longest time that the circuit breaker stays open. While it is open, failures do not use up retries. None or
    #: 0: no breaker.
    circuit_breaker_seconds: float | None = None
    #: The handler's `retry_on`. None: every exception but `Rejected` is retried.
    rule: RejectionRule | None = None
    #: The handler's `backoff_seconds`, if that is a function. It returns None if the program's function has failed.
    backoff_rule: Callable[[int, BaseException], float | None] | None = None

    def rejects(self, error: BaseException, delivery: Delivery) -> bool:
        """Return whether a job's exception ends its message at once. A timeout may surface as any exception."""
        if self.rule is None or job_of(delivery).has_timed_out:
            return is_rejection(error)
        return self.rule.rejects(error)

    def judge(self, error: BaseException, delivery: Delivery) -> Verdict | None:
        """Apply the program's own rules to the original exception, in a handler process."""
        from raftq.worker.processes.messages import Verdict  # a program that only enqueues does not need it

        if self.rule is None and self.backoff_rule is None:
            return None

        is_rejected = self.rejects(error, delivery)
        is_retried = not (is_rejected or self.are_used_up(delivery.failures) or requested_pause_seconds(error))
        return Verdict(is_rejected, self.chosen_delay_seconds(error, delivery) if is_retried else None)

    def chosen_delay_seconds(self, error: BaseException, delivery: Delivery) -> float | None:
        """Return the delay that the program has chosen for this failure, if any."""
        request = retry_request(error)
        if request is not None and request.delay_seconds is not None:
            return request.delay_seconds
        from raftq.worker.processes.messages import Verdict  # a program that only enqueues does not need it

        if (verdict := Verdict.of(error)) is not None:
            return verdict.delay_seconds
        return None if self.backoff_rule is None else self.backoff_rule(delivery.failures + 1, error)

    def are_used_up(self, failures: int) -> bool:
        """Return whether the attempt that follows this many failures is the last."""
        return self.maximum is not None and failures >= self.maximum

    def delay_seconds(self, failures: int, jitter: float = 0.0) -> float:
        """Return the delay before the next attempt. `failures` does not include the current failure."""
        factor = 2.0 ** min(failures, 64)
        if self.backoff_seconds is not None:
            return min(self.backoff_seconds * factor, BACKOFF_SECONDS_MAX)
        return min(DEFAULT_BACKOFF_SECONDS * factor, DEFAULT_BACKOFF_SECONDS_MAX) * (1 - JITTER * jitter)


class Decision(NamedTuple):
    action: Literal["ack", "retry", "release", "dead letter"]
    #: Time until a retried or released message is ready again. For a retry, None means the queue's `backoff`.
    delay_seconds: float | None = None
    #: For a release: how long to pause the queue, or with `pause_group` only the message's group.
    pause_seconds: float | None = None
    pause_group: bool = False


_ACK = Decision("ack")
_RETRY = Decision("retry")


def decide(
    error: BaseException | None,
    delivery: Delivery,
    retries: Retries,
    settings: Mapping[str, Any] | None = None,
    *,
    is_outage: bool = False,
    jitter: float = 0.0,
) -> Decision:
    """Return how to settle a message whose handler has not settled it.

    error: the job's exception, or None if the job has succeeded.
    settings: the queue's settings, which matter only for a retry. None stands for a queue without `backoff`.
    is_outage: a circuit breaker protects the message.
    jitter: a random number from 0 to 1, which shortens the default backoff.
    """
    if error is None:
        return _ACK
    decision = decide_action(error, delivery, retries, is_outage=is_outage)
    if decision.action != "retry":
        return decision

    if (chosen_seconds := retries.chosen_delay_seconds(error, delivery)) is not None:
        return Decision("retry", chosen_seconds)
    if retries.backoff_seconds is None and settings and settings.get("backoff"):
        return _RETRY
    return Decision("retry", retries.delay_seconds(delivery.failures, jitter))


def decide_action(error: BaseException, delivery: Delivery, retries: Retries, *, is_outage: bool = False) -> Decision:
    """Like `decide`, for a failed job, but choose no delay for a retry. That may call the program's own function."""
    if pause_seconds := requested_pause_seconds(error):
        return Decision("release", pause_seconds=pause_seconds, pause_group=asks_for_group_pause(error))
    is_rejected = retries.rejects(error, delivery)
    if is_outage and not is_rejected and retry_request(error) is None:
        return Decision("release", release_seconds(delivery))
    if is_rejected or retries.are_used_up(delivery.failures):
        return Decision("dead letter")
    return _RETRY


def release_seconds(delivery: Delivery) -> float:
    """Return the delay for a message whose job has failed during an outage."""
    return min(2.0 ** min(delivery.deliveries - 1, 64), RELEASE_SECONDS_MAX, job_of(delivery).release_seconds_max)
