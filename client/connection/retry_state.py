"""Decides whether an operation may make another attempt, and which error it raises if not."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import NoReturn, Protocol

from raftq.client.connection.api_request import ApiRequest, AttemptFailure
from raftq.client.connection.attempt_ids import AttemptId
from raftq.client.connection.traffic import SlowTransfer, Traffic
from raftq.client.connection.transport import Response
from raftq.client.errors import Busy, OutcomeUnknown, Refused, Unavailable

#: Time reserved for the response to the last attempt: this many seconds, or this fraction of a shorter timeout.
_LAST_ATTEMPT_SECONDS = 1.0
_LAST_ATTEMPT_FRACTION = 0.25
#: An event loop that was blocked must not leave an attempt without any time.
_ATTEMPT_SECONDS_MIN = 0.05
#: After this long without a response, a node explains a slow operation better than an earlier failure does.
_SILENT_SECONDS = 1.0
_START_ADVICE = ": start a local cluster with `raftq up`, or name your cluster, as in RAFTQ_URL"


class BegunAttempt(Protocol):
    """A first attempt that a blocking caller has sent from its own thread. See `direct_attempt`."""

    url: str
    attempt_id: AttemptId
    #: In wall time.
    began_at: float

    async def finish(self, traffic: Traffic, seconds: float, on_unusual_response: Callable[[], None]) -> Response:
        """Wait for the response. Raises Lost."""
        ...


class RetryState:
    """The retry state of one operation: decides whether another attempt is allowed, and which error to raise if not.

    At first, the operation was certainly not applied. It may be retried until the deadline, and its error says that it
    did not happen. Once the response to a write is lost, the operation stays in doubt: it may be retried only while
    that is safe, and every error becomes OutcomeUnknown.
    """

    def __init__(self, request: ApiRequest, timeout: float, *, waits_for_queue: bool = True) -> None:
        """`timeout` is the number of seconds for all attempts, not counting the waiting time of a long poll."""
        self._request = request
        self._waits_for_queue = waits_for_queue
        last_attempt_seconds = min(_LAST_ATTEMPT_SECONDS, timeout * _LAST_ATTEMPT_FRACTION)
        #: In event loop time: when the long poll ends, and the latest time at which an attempt may start.
        self._polls_until = loop_time() + request.wait_seconds
        self.last_start = self._polls_until + timeout - last_attempt_seconds
        #: Time reserved for the last attempt. With a timeout of 0, only `Patience.attempt_seconds` limits the single
        #: attempt.
        self._last_attempt_seconds = last_attempt_seconds or math.inf
        #: Start of the first attempt that may have been applied. None if there was no such attempt. This is wall time,
        #: because the monotonic clock stops while the computer sleeps, but the nodes' memory of the request id still
        #: expires.
        self._in_doubt_since: float | None = None
        #: The most recent failure, for the final error. A redirect to the leader does not replace an earlier failure.
        self._last_failure: AttemptFailure | None = None
        #: Number of consecutive attempts that failed because of an untrusted TLS certificate.
        self._untrusted_count = 0
        #: Number of attempts that were abandoned because their node seemed silent.
        self.abandoned = 0
        #: The failure for the warning about a slow operation. A node's error is preferred to a connection error, and
        #: that to a redirect.
        self._clearest_failure: AttemptFailure | None = None
        #: The URL of the node whose response is awaited, and the event loop time since when.
        self._awaited: str | None = None
        self._awaited_since = 0.0
        #: Timer that logs the warning about a slow operation.
        self.timer: asyncio.TimerHandle | None = None
        #: The next attempt, if a blocking caller has already sent it.
        self.begun: BegunAttempt | None = None
        #: Whether the client uses the default address, and has never reached a node there.
        self.may_lack_cluster = False

    def attempt_timeout(self) -> float:
        """Return the maximum duration of the next attempt, in seconds."""
        return self.seconds_to_last_start() + self._last_attempt_seconds

    def transfer_timeout(self) -> float:
        """Return how long moving bytes may prolong the next attempt. A retry must arrive while its id is remembered."""
        if self._in_doubt_since is None:
            return self.attempt_timeout()
        return min(self.attempt_timeout(), self._request.safe_retry_deadline(self._in_doubt_since) - time.time())

    def seconds_to_last_start(self) -> float:
        return max(0.0, self.last_start - loop_time())

    def keep_deadline(self) -> None:
        """Shorten the first attempt if the search for its node has used a part of the time that is reserved for it."""
        used_seconds = max(loop_time() - self.last_start, 0.0)
        self._last_attempt_seconds = max(self._last_attempt_seconds - used_seconds, _ATTEMPT_SECONDS_MIN)

    def wait_for(self, url: str | None) -> None:
        """Record the node whose response the operation now waits for."""
        self._awaited = url
        self._awaited_since = loop_time()

    def describe_wait(self) -> str | None:
        """Return why the operation is slow, or None before its first attempt."""
        failure = self._clearest_failure
        if self._awaited is None:
            return None if failure is None else failure.reason + self._advice()

        silence = f"{self._awaited} has not answered yet"
        if failure is None:
            return silence
        is_silent = loop_time() - self._awaited_since >= _SILENT_SECONDS
        if is_silent or failure.leader == self._awaited:
            return f"{silence} (before that: {failure.reason})"
        return failure.reason + self._advice()

    def _advice(self) -> str:
        failure = self._clearest_failure
        is_unreachable = failure is not None and failure.reason.startswith("cannot reach")
        return _START_ADVICE if self.may_lack_cluster and is_unreachable else ""

    def fall_back(self) -> ApiRequest:
        """Switch to the request's `fallback_body` for all further attempts."""
        self._request = self._request._replace(body=self._request.fallback_body, fallback_body=None)
        return self.next_request()

    def next_request(self) -> ApiRequest:
        return self._request.with_wait(max(0.0, self._polls_until - loop_time()))

    def record_failure(self, failure: AttemptFailure, began_at: float) -> None:
        """Record the failure of an attempt that began at wall time `began_at`."""
        may_have_written = failure.maybe_applied and not self._request.is_read
        if may_have_written and self._in_doubt_since is None:
            self._in_doubt_since = began_at
        is_redirect = failure.leader is not None
        if self._last_failure is None or not is_redirect:
            self._last_failure = failure
        clearest = self._clearest_failure
        if clearest is None or clearest.leader is not None or failure.from_node:
            self._clearest_failure = failure
        self.wait_for(failure.leader)
        self.abandoned += failure.abandoned
        if failure.untrusted:
            self._untrusted_count += 1
        else:
            self._untrusted_count = 0

    def forget_failure(self) -> None:
        self._last_failure = None
        self._clearest_failure = None

    def raise_if_exhausted(self, nodes: int) -> None:
        """Raise the operation's final error if no further attempt is allowed. `nodes` is the number of known nodes."""
        self.raise_if_unsafe()
        assert self._last_failure is not None
        is_out_of_time = loop_time() >= self.last_start
        trusts_no_node = self._untrusted_count > nodes
        if is_out_of_time or trusts_no_node or self._is_raised_at_once(self._last_failure.busy):
            self.give_up(self._last_failure)

    def _is_raised_at_once(self, busy: Busy | None) -> bool:
        """Return whether the caller wants this refusal, instead of waiting until the queue accepts messages again."""
        if busy is None or self._in_doubt_since is not None:
            return False
        if self._waits_for_queue:
            return busy.is_queue_full and not self._request.waits_if_full
        return busy.is_queue_full or busy.type.endswith("/quarantined")

    def raise_if_unsafe(self) -> None:
        """Raise OutcomeUnknown if another attempt could apply the operation twice."""
        if self._in_doubt_since is not None and time.time() >= self._request.safe_retry_deadline(self._in_doubt_since):
            assert self._last_failure is not None
            raise OutcomeUnknown(f"the answer was lost, it may have happened or not ({self._last_failure.reason})")

    def give_up(self, failure: AttemptFailure) -> NoReturn:
        """Raise the operation's final error, given the failure of its last attempt."""
        if failure.busy is not None:
            self.refuse(failure.busy)
        if self._in_doubt_since is not None:
            error = OutcomeUnknown(f"it may have happened or not: no answer in time ({failure.reason})")
            raise error from (SlowTransfer(failure.transfer_seconds) if failure.transfer_seconds else None)
        raise Unavailable(f"no node accepted the request in time ({failure.reason}){self._advice()}")

    def refuse(self, refused: Refused) -> NoReturn:
        """Raise the operation's final error after a node refused its last attempt."""
        if self._in_doubt_since is not None:
            raise OutcomeUnknown(f"it may have happened or not: an answer was lost, then: {refused}") from refused
        if refused.fields.get("applied") == "unknown":
            raise OutcomeUnknown(f"it may have happened or not: {refused}") from refused
        raise refused


def loop_time() -> float:
    return asyncio.get_running_loop().time()
