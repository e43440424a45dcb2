"""The circuit breaker of a handler, which keeps an outage of a dependency from using up the retries of good messages.

An open breaker slows its handler down instead of stopping it. A classic breaker, which lets only an occasional trial
job through, would not work here. A released message returns to its old position in the queue, so each trial could get
the same poison message, and the breaker would never close.

One success closes the breaker, but does not prove that the outage is over. So a message that the breaker has released
stays *protected* until several jobs have succeeded since its last failure. Only then does a further failure suggest a
poison message.

A queue with few messages, or with few ordered groups, cannot open the breaker before its messages have used up their
retries. So retries are also *spared* while no job at all has succeeded since a message first failed: nothing shows yet
that the messages are at fault. Sparing leaves the breaker closed. Otherwise one poison message in a quiet queue would
make it expire, and the next real outage would find it without effect.
"""

import asyncio
import math
import random
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Literal
from weakref import WeakKeyDictionary

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.errors import RaftqError, Refused, failure_text
from raftq.client.log import Log
from raftq.client.pauses import requested_pause_seconds
from raftq.worker.delivery import Rejected
from raftq.worker.failures.decision import RELEASE_SECONDS_MAX, Retries, release_seconds
from raftq.worker.failures.retry_later import retry_request
from raftq.worker.job_state import job_of

#: The breaker opens when this many messages in a row fail at their first attempt.
FAILURES_TO_OPEN = 5
#: A released message is protected until this many jobs have succeeded since its last failure.
SUCCESSES_TO_END_PROTECTION = 5
#: A message that has failed in another worker is assumed to have waited at least this long for its first retry, and
#: twice as long for each further retry.
ASSUMED_BACKOFF_SECONDS = 0.5
#: A job that has run longer than this, and began before the failures, may have made its calls before the outage.
LONG_JOB_SECONDS = 2.0
#: A message is spared for this many releases, plus twice as many as fit into the breaker's time at the longest delay.
SPARED_RELEASES_MIN = 50
#: Maximum number of released messages that a breaker remembers, and of failed messages.
RELEASED_MAX = 10_000
#: While jobs fail and the breaker is still closed, a retry gives way to new messages for this long, at most this often.
POSTPONE_SECONDS = 1.0
POSTPONEMENTS_MAX = 2 * FAILURES_TO_OPEN
#: A low rate limit lengthens a postponement up to this time.
POSTPONE_SECONDS_MAX = 3600.0
#: How often the worker of an open breaker checks whether the queue is paused.
PAUSE_POLL_SECONDS = 1.0
#: Interval between the starts of two jobs while the breaker is open.
START_INTERVAL_SECONDS = 0.1
#: Minimum interval between two warnings that the breaker has opened. If only some jobs fail, a breaker may open and
#: close many times a second.
LOG_INTERVAL_SECONDS = 10.0

#: `expired`: the breaker was open for all of `circuit_breaker_seconds`. It has no effect until a success closes it.
State = Literal["closed", "open", "expired"]

_log = Log("raftq.worker")


class LastAttemptFailed(Rejected):
    """Raised by a handler that counts its own retries, when the last attempt for a message has failed.

    The message is rejected. Unlike a plain `Rejected`, this exception counts towards the failures that open the circuit
    breaker.
    """


class CircuitBreaker:
    """The state of one handler's breaker. It performs no IO: the caller delays and releases the messages."""

    def __init__(self, queue: str, name: str, seconds: float, clock: Callable[[], float]) -> None:
        self.queue = queue
        self.name = name
        self._seconds = seconds
        self._clock = clock
        self._state: State = "closed"
        #: Id of each new or protected message that has failed since the last success -> whether it is protected.
        self._failures: dict[str, bool] = {}
        self._successes = self._first_attempts = 0
        self._has_last_job_failed = False
        #: Id of each message that was postponed since the last success -> the values of `_first_attempts` then.
        self._postponed: dict[str, set[int]] = {}
        #: Id of each message that was released after a failed job -> `_successes` at that time. Oldest first.
        self._released: OrderedDict[str, int] = OrderedDict()
        #: Id of each message that has failed -> `_successes` and `_unpaused_time` at its first failure. Oldest first.
        self._first_failures: OrderedDict[str, tuple[int, float]] = OrderedDict()
        self._succeeded_at = self._spared_logged_at = self._spares_until = -math.inf
        #: The `_unpaused_time` of the earliest first failure since the last success.
        self._failing_since = math.inf
        self._paused_seconds = 0.0
        #: The `_unpaused_time` at which each running job began.
        self._began: WeakKeyDictionary[Delivery, float] = WeakKeyDictionary()
        #: When the outage began. The failures of protected messages open the breaker again without changing this time.
        self._opened_at = -math.inf
        self._opening_error = ""
        self._is_reopened = False
        #: When the warning that the breaker is open was last logged, and whether that warning is still owed for the
        #: most recent opening.
        self._logged_at = -math.inf
        self._is_unlogged = False
        #: While the breaker is open, the earliest time at which the next job may start.
        self.next_start_at = -math.inf
        #: True if the worker already slows down leasing for the whole queue while the breaker is open (`LeasePacer`).
        #: `admit` then lets every job start.
        self.paces_queue = False

    def state(self) -> State:
        """Return the current state. An open breaker expires here once its time is up, and pending
        warnings are logged.
        """
        if self._state == "open":
            now = self._clock()
            has_expired = now >= self._opened_at + self._seconds
            if self._is_unlogged and (has_expired or now >= self._logged_at + LOG_INTERVAL_SECONDS):
                self._logged_at = now
                self._is_unlogged = False
                _log.warning(
                    "%s is open: %d messages in a row have failed, the last with %s. Until a job succeeds, for at most "
                    "%g s, it starts %g jobs a second and releases failed messages without using up their retries",
                    self,
                    FAILURES_TO_OPEN,
                    self._opening_error,
                    math.ceil(self._opened_at + self._seconds - now) if self._is_reopened else self._seconds,
                    1 / START_INTERVAL_SECONDS,
                )
            if has_expired:
                self._state = "expired"
                jobs = "almost no job" if self._is_reopened else "no job"
                _log.error(
                    "%s has expired: %s has succeeded for %g s, so failures count again", self, jobs, self._seconds
                )
        return self._state

    def __str__(self) -> str:
        return f"the circuit breaker of {self.name} on {self.queue}"

    def admit(self) -> bool:
        """Return whether a job may start now.

        If not, the caller must release the message with the delay from `deferral_seconds`.
        """
        if self.paces_queue or self.state() != "open":
            return True
        if (now := self._clock()) < self.next_start_at:
            return False
        self.next_start_at = now + START_INTERVAL_SECONDS
        return True

    def postpones(self, delivery: Delivery) -> bool:
        """Return whether the caller must release this retry for `postpone_seconds`, so that new messages run first.

        Only new messages can tell an outage from a few poison messages. If failures take longer than the backoff,
        retries would take all slots, and run out before the breaker opens. If no new message has started since the
        last postponement, there is none, and the retry runs.
        """
        if not (self._has_last_job_failed and delivery.failures) or self._state != "closed":
            return False
        if self._is_protected(delivery) or len(self._postponed) >= RELEASED_MAX:
            return False
        earlier = self._postponed.setdefault(delivery.id, set())
        if self._first_attempts in earlier or len(earlier) >= POSTPONEMENTS_MAX:
            return False
        earlier.add(self._first_attempts)
        return True

    def has_timer(self) -> bool:
        """Return whether the breaker is open, or spares a message."""
        return self.state() == "open" or self._unpaused_time() < self._spares_until

    def extend(self, seconds: float) -> None:
        """Let the open breaker expire, and the sparing of messages end, this much later."""
        self._paused_seconds += seconds
        if self._state == "open":
            self._opened_at += seconds

    def _unpaused_time(self) -> float:
        return self._clock() - self._paused_seconds

    def before_job(self, delivery: Delivery) -> None:
        self._first_attempts += not delivery.failures
        self._began[delivery] = self._unpaused_time()
        if delivery.failures:
            age_seconds = ASSUMED_BACKOFF_SECONDS * (2 ** min(delivery.failures, 10) - 1)
            self.note_failure(delivery, has_success_since=self._succeeded_at > self._clock() - age_seconds)
        is_open = self.state() == "open"
        job_of(delivery).breaker_was_open = is_open or self._is_protected(delivery) or self._is_spared(delivery)

    def note_failure(self, delivery: Delivery, *, has_success_since: bool = False) -> None:
        """Remember the first failure of a message. Later calls for that message have no effect."""
        if delivery.id not in self._first_failures:
            self._first_failures[delivery.id] = self._successes - has_success_since, self._unpaused_time()
            if not has_success_since:
                self._spares_until = self._unpaused_time() + self._seconds
            if not has_success_since and not delivery.failures:
                self._failing_since = min(self._failing_since, self._unpaused_time())
            if len(self._first_failures) > RELEASED_MAX:
                self._first_failures.popitem(last=False)

    def after_job(self, delivery: Delivery, error: BaseException | None, retries: Retries) -> bool:
        """Record the outcome of a job. Return True if its message must be released instead of counting a failure.

        A handler that nacks, releases or rejects its message itself, or raises PauseQueue, has neither succeeded nor
        failed. RetryLater has its own delay, and uses a retry.
        """
        if error is None:
            # A long job may have made its calls before the outage. If its success closed the breaker, the released
            # messages would use up their retries, since they cannot open it again.
            predates_opening = self._state == "open" and not job_of(delivery).breaker_was_open
            if (lease_of(delivery).is_acked or not delivery.settling) and not predates_opening:
                self._close(ends_sparing=not self._predates_failures(delivery))
            return False
        if requested_pause_seconds(error) or retry_request(error) is not None:
            return False
        is_rejected = retries.rejects(error, delivery)
        is_permanent = is_rejected and not isinstance(error, LastAttemptFailed)
        if delivery.settling or lease_of(delivery).is_lost or is_permanent:
            return False
        self._has_last_job_failed = True
        self.note_failure(delivery)
        if self._state == "closed" and (self._is_first_attempt(delivery) or self._is_protected(delivery)):
            self._failures[delivery.id] = self._is_protected(delivery)
            if len(self._failures) == FAILURES_TO_OPEN:
                self._open(error)
        # Also check whether the breaker was open when the job began. A job that began during the outage may time out
        # after another job has closed the breaker, and must still not count as a failure.
        if is_rejected or not (self.state() == "open" or job_of(delivery).breaker_was_open):
            return False
        if self._is_spared(delivery):
            self._log_spared(error)
            # The usual delay grows with the deliveries, which an earlier outage may have driven up.
            job_of(delivery).release_seconds_max = max(round(self._suspected_seconds(delivery)), 1)
            return True
        self._released[delivery.id] = self._successes
        if len(self._released) > RELEASED_MAX:
            self._released.popitem(last=False)
        return True

    def _predates_failures(self, delivery: Delivery) -> bool:
        """Return whether this is a long job that began before the failures for which retries are spared."""
        began = self._began.get(delivery, math.inf)
        is_long = self._unpaused_time() - began > LONG_JOB_SECONDS
        return is_long and self._state == "closed" and began <= self._failing_since < math.inf

    def _is_first_attempt(self, delivery: Delivery) -> bool:
        """Return whether the message has neither failed before nor been released by this breaker.

        Only first attempts and protected messages count towards opening the breaker. Otherwise the retries of a few
        poison messages would open it again and again.

        `delivery.deliveries` cannot identify a first attempt, because it also counts prefetched messages that were
        released unused, and releases by other workers. A worker that starts during an outage may see only such
        messages, and its breaker would never open.
        """
        return not delivery.failures and delivery.id not in self._released

    def _is_protected(self, delivery: Delivery) -> bool:
        """Return whether a failure of this message would still belong to the outage in which it was released."""
        successes = self._released.get(delivery.id)
        return (
            successes is not None
            and self._successes - successes < SUCCESSES_TO_END_PROTECTION
            and self._clock() < self._opened_at + self._seconds
        )

    def _is_spared(self, delivery: Delivery) -> bool:
        """Return whether this is a retry, and no job has succeeded since its message or another one first failed."""
        is_retry = delivery.failures > 0 and delivery.id in self._first_failures
        # A new worker begins a new time. The count of releases is stored in the cluster, so it ends the sparing anyway.
        if delivery.deliveries - delivery.failures > SPARED_RELEASES_MIN + 2 * self._seconds / RELEASE_SECONDS_MAX:
            return False
        return is_retry and self._state == "closed" and 0 <= self._suspected_seconds(delivery) < self._seconds

    def _suspected_seconds(self, delivery: Delivery) -> float:
        """Return for how long an outage could explain the failure of this retry. Negative if none could."""
        successes, failed_at = self._first_failures[delivery.id]
        if successes == self._successes:
            return self._unpaused_time() - failed_at
        # Wait a little for a success. In a busy queue, it follows the failure of another message at once.
        return self._unpaused_time() - self._failing_since - ASSUMED_BACKOFF_SECONDS

    def _log_spared(self, error: BaseException) -> None:
        if (
            self._spared_logged_at <= self._succeeded_at
            and self._clock() >= self._spared_logged_at + LOG_INTERVAL_SECONDS
        ):
            self._spared_logged_at = self._clock()
            _log.warning(
                "%s suspects an outage: no job has succeeded since a message first failed, which now fails with %s. "
                "Until a job succeeds, for at most %g s, such messages are released without using up their retries",
                self,
                failure_text(error),
                self._seconds,
            )

    def _open(self, error: BaseException) -> None:
        now = self._clock()
        self._state = "open"
        self._is_reopened = any(self._failures.values())
        if not self._is_reopened:
            self._opened_at = now
        self._opening_error = failure_text(error)
        self._is_unlogged = True
        self.next_start_at = now + START_INTERVAL_SECONDS

    def _close(self, *, ends_sparing: bool) -> None:
        if self._state != "closed" and not self._is_unlogged:
            _log.info("%s is closed: a job has succeeded after %.0f s", self, self._clock() - self._opened_at)
        self._state = "closed"
        if ends_sparing:
            self._successes += 1
            self._succeeded_at = self._clock()
            self._spares_until = -math.inf
            self._failing_since = math.inf
        self._has_last_job_failed = False
        self._failures.clear()
        self._postponed.clear()


class CircuitBreakers:
    """The breakers of one run of a worker. Each is created at its first use."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._breakers: dict[tuple[Hashable, str], CircuitBreaker] = {}

    def get(self, handler: Hashable, queue: str, name: str, seconds: float) -> CircuitBreaker:
        """Return the breaker of the function `name` in this handler, creating it if needed.

        A handler that dispatches to several functions has one breaker for each.
        """
        if (breaker := self._breakers.get((handler, name))) is None:
            breaker = self._breakers[handler, name] = CircuitBreaker(queue, name, seconds, self._clock)
        return breaker

    def __iter__(self) -> Iterator[CircuitBreaker]:
        return iter(list(self._breakers.values()))


async def stop_timers_during_pauses(breakers: CircuitBreakers, client: AsyncClient, queue: str) -> None:
    """Stop the timers of the queue's breakers while the queue is paused. Runs until it is cancelled."""
    now = asyncio.get_running_loop().time
    while True:
        began = now()
        await asyncio.sleep(PAUSE_POLL_SECONDS)
        if timed := [each for each in breakers if each.queue == queue and each.has_timer()]:
            with suppress(RaftqError):
                if (await client.queue_settings(queue)).get("paused"):
                    for breaker in timed:
                        breaker.extend(now() - began)


async def release(
    delivery: Delivery,
    delay_seconds: float | None = None,
    pause_seconds: float | None = None,
    reason: str | None = None,
    *,
    pause_group: bool = False,
) -> None:
    """Release a message with a delay, or with a pause. Raises the errors of `Delivery.release`.

    If that is refused, the worker sleeps for up to a second itself, and releases the message without a delay. Otherwise
    the lease would expire, which counts as a crash.
    """
    try:
        await delivery.release(
            delay_seconds=delay_seconds, pause_seconds=pause_seconds, pause_group=pause_group, reason=reason
        )
    except Refused:
        await asyncio.sleep(min(delay_seconds or pause_seconds or 0.0, 1.0))
        await delivery.release()


def postpone_seconds(settings: Mapping[str, Any]) -> float:
    """Return the redelivery delay for a postponed retry, given the settings of its queue.

    Each redelivery counts against a rate limit. Retries that returned sooner would leave no delivery for a new message.
    """
    interval: float = (settings.get("rate_seconds") or 1) / (settings.get("rate_limit") or math.inf)
    return min(max(POSTPONE_SECONDS, 2 * FAILURES_TO_OPEN * interval), POSTPONE_SECONDS_MAX)


def deferral_seconds(delivery: Delivery) -> float:
    """Return the redelivery delay for a message whose job the open breaker did not allow to start.

    The delay has jitter. Without it, such messages would return together and in the same order, and only the first
    would ever run.
    """
    return round(release_seconds(delivery) * random.uniform(0.5, 1), 1)  # noqa: S311 - jitter, not a secret
