"""The state of one operation: its deadline, the history of its attempts, and why it is slow. `decision` judges it."""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Protocol

from raftq.client.connection.api_request import ApiRequest, AttemptFailure
from raftq.client.connection.attempt_ids import AttemptId
from raftq.client.connection.decision import History
from raftq.client.connection.http.traffic import Traffic
from raftq.client.connection.http.transport import Response
from raftq.client.errors import Refused

#: Time reserved for the response to the last attempt: this many seconds, or this fraction of a shorter timeout.
_LAST_ATTEMPT_SECONDS = 1.0
_LAST_ATTEMPT_FRACTION = 0.25
#: An event loop that was blocked must not leave an attempt without any time.
_ATTEMPT_SECONDS_MIN = 0.05
#: After this long without a response, a node explains a slow operation better than an earlier failure does.
_SILENT_SECONDS = 1.0
_START_ADVICE = (
    ": start a local node, as with `raftq dev tasks` (or `raftq up` without a worker), "
    "or name your cluster in RAFTQ_URL"
)
_NO_HISTORY = History()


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
    def __init__(self, request: ApiRequest, timeout: float) -> None:
        """`timeout` is the number of seconds for all attempts, not counting the waiting time of a long poll."""
        self.request = request
        self.history = _NO_HISTORY
        last_attempt_seconds = min(_LAST_ATTEMPT_SECONDS, timeout * _LAST_ATTEMPT_FRACTION)
        #: In event loop time: when the long poll ends, and the latest time at which an attempt may start.
        self._polls_until = loop_time() + request.wait_seconds
        self.last_start = self._polls_until + timeout - last_attempt_seconds
        #: Time reserved for the last attempt. With a timeout of 0, only `Patience.attempt_seconds` limits the single
        #: attempt.
        self._last_attempt_seconds = last_attempt_seconds or math.inf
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
        in_doubt_since = self.history.in_doubt_since
        if in_doubt_since is None:
            return self.attempt_timeout()
        return min(self.attempt_timeout(), self.request.safe_retry_deadline(in_doubt_since) - time.time())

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
            return None if failure is None else failure.reason + self.advice()

        silence = f"{self._awaited} has not answered yet"
        if failure is None:
            return silence
        is_silent = loop_time() - self._awaited_since >= _SILENT_SECONDS
        if is_silent or failure.leader == self._awaited:
            return f"{silence} (before that: {failure.reason})"
        return failure.reason + self.advice()

    def advice(self) -> str:
        failure = self._clearest_failure
        is_unreachable = failure is not None and failure.reason.startswith("cannot reach")
        may_have_arrived = self.history.in_doubt_since is not None
        return _START_ADVICE if self.may_lack_cluster and is_unreachable and not may_have_arrived else ""

    def next_request(self, *, falls_back: bool) -> ApiRequest:
        """Return the request for a repetition. `falls_back`: use its `fallback_body` for all further attempts."""
        if falls_back:
            self.request = self.request._replace(body=self.request.fallback_body, fallback_body=None)
        return self.request.with_wait(max(0.0, self._polls_until - loop_time()))

    def record_failure(self, outcome: Refused | AttemptFailure, began_at: float) -> None:
        """Record an attempt that began at wall time `began_at`, and has not succeeded. Call `on_failure`."""
        self.history = self.history.after(outcome, self.request, began_at)
        if isinstance(outcome, Refused) or self.history.corrections:
            return

        clearest = self._clearest_failure
        if clearest is None or clearest.leader is not None or outcome.from_node:
            self._clearest_failure = outcome
        self.wait_for(outcome.leader)
        if self.request.on_failure is not None:
            self.request.on_failure(outcome)

    def forget_failure(self) -> None:
        self.history = _NO_HISTORY
        self._clearest_failure = None


def loop_time() -> float:
    return asyncio.get_running_loop().time()
