"""Sends an API request and retries it across lost connections, leader changes and overloaded nodes.

This module only carries out: `attempt` sends the request once, and `decision` says what follows. Put a new rule there.
"""

import asyncio
import math
import random
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import msgspec
from msgspec import structs

from raftq.client.connection import decision, retry_state
from raftq.client.connection.api_request import ApiRequest, AttemptFailure
from raftq.client.connection.attempt import AttemptSender
from raftq.client.connection.attempt_ids import ATTEMPT_HEADER, AttemptId, AttemptIds
from raftq.client.connection.decision import Facts, Fail, Repeat
from raftq.client.connection.event_loop_binding import EventLoopBinding
from raftq.client.connection.http.transport import AiohttpTransport, Response, Transport
from raftq.client.connection.nodes.cluster_watch import ClusterWatch
from raftq.client.connection.read_slots import ReadSlots
from raftq.client.connection.request_headers import FORWARD_HEADERS, RequestHeaders, for_cluster
from raftq.client.connection.response_outcomes import check_deletion
from raftq.client.connection.retry_state import BegunAttempt, RetryState
from raftq.client.errors import Busy, RaftqError, Refused, is_foreign
from raftq.client.lease_guard.guard import ClusterAccess
from raftq.client.log import Log
from raftq.client.validation import check_fields
from raftq.common.urls import DEFAULT_URL

if TYPE_CHECKING:
    from raftq.client.connection.http.direct_connection import DirectConnection

#: Up to this many concurrent requests go to the leader, which has the lowest latency. Further requests go to all nodes
#: round robin, for higher throughput. `make bench NAME=nodes` measures the break-even point.
LEADER_ONLY_REQUESTS_MAX = 16
#: A warning is logged when an operation takes longer than this and has more than a second of its timeout left.
SLOW_SECONDS = 2.0
_REMAINING_SECONDS_MIN = 1.0
#: If a timer fires more than this many seconds late, the program's event loop is assumed to have been blocked.
_BLOCKED_SECONDS = 1.0
#: Shorter timeouts need the timers of the event loop from the start.
_DIRECT_TIMEOUT_SECONDS_MIN = 1.0

_log = Log("raftq.client")


class Patience(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts and retry delays of the client's operations.

    Args:
        timeout_seconds: Timeout of the whole operation, including all attempts. The waiting time of a long poll is
            added. The last attempt starts one second before the deadline, or after three quarters of a shorter
            timeout. 0 allows a single attempt.
        attempt_seconds: How long one attempt may be silent. Choose more than a busy node needs. An attempt continues
            while its bytes move. So does a request over 512 KiB, as long as its node responds to other requests.
        look_seconds: Timeout of a request that asks a node for the current leader. Also how long a node may be silent
            before the client checks whether it has failed.
        first_delay_seconds, max_delay_seconds: The exponential backoff between attempts. The delay doubles each
            time, with jitter.
        waits_for_queue: Retry while the queue is full or quarantined. If false, the operation raises `Busy` at once.

    Example::

        Client(patience=Patience(timeout_seconds=2))
    """

    timeout_seconds: float = 30.0
    attempt_seconds: float = 5.0
    look_seconds: float = 1.0
    first_delay_seconds: float = 0.02
    max_delay_seconds: float = 1.0
    waits_for_queue: bool = True

    def __post_init__(self) -> None:
        check_fields(structs.asdict(self))

    def delays(self) -> Iterator[float]:
        delay = self.first_delay_seconds
        while True:
            yield delay * random.uniform(0.5, 1.0)  # noqa: S311 - jitter, not a secret
            delay = min(delay * 2, self.max_delay_seconds)


class RequestSender:
    def __init__(
        self,
        loop: EventLoopBinding,
        seeds: list[str],
        transport: Transport,
        patience: Patience,
        namespace: str | None = None,
        token: str | None = None,
    ) -> None:
        self.loop = loop
        self.patience = patience
        #: Whether a request has ever succeeded. Until then, a proxy's refusal probably means that the URL is wrong.
        self.has_reached_node = False
        #: Converts a proxy's refusal before it is raised. Only raftq's own tools set it.
        self.convert_foreign: Callable[[Refused], RaftqError] | None = None
        self.transport = transport
        self.headers = RequestHeaders(namespace, token)
        self.watch = ClusterWatch(
            loop,
            seeds,
            transport,
            self.headers.for_probes,
            look_seconds=patience.look_seconds,
            attempt_seconds=patience.attempt_seconds,
        )
        self.discovery = self.watch.discovery
        self.read_slots = self._new_read_slots()
        self._attempt_sender = AttemptSender(loop, transport, self.watch, patience.attempt_seconds)
        self._attempt_ids = AttemptIds()
        #: Number of requests in flight, not counting long polls.
        self._in_flight = 0
        #: The slow operation for which a warning was logged, until it completes.
        self._warned: RetryState | None = None

    def begin(self) -> None:
        """Reset the state that belongs to an event loop. Called when the client is first used in a loop."""
        self._attempt_ids = AttemptIds()  # a forked child must not use the ids of its parent
        self._in_flight = 0
        self._warned = None
        self.read_slots = self._new_read_slots()
        self.watch.reset()

    def _new_read_slots(self) -> ReadSlots:
        return ReadSlots(self.loop, self.patience.timeout_seconds, self.patience.attempt_seconds, self._describe_start)

    async def call(self, request: ApiRequest, begun: BegunAttempt | None = None) -> bytes:
        """Send the request, with retries, and return the body of the successful response.

        begun: the first attempt, if the caller of an enqueue has already sent it.
        Raises Refused, Unavailable or OutcomeUnknown.
        """
        self.loop.enter()
        timeout = request.timeout_seconds or self.patience.timeout_seconds
        attempts = RetryState(request, timeout)
        attempts.may_lack_cluster = not self.has_reached_node and DEFAULT_URL in self.discovery.seeds
        self._warn_later(request.wait_seconds + SLOW_SECONDS, attempts, timeout)
        is_counted = not request.is_long_poll
        self._in_flight += is_counted
        is_revocable = request.is_repeatable and not request.is_read
        attempt_id = None
        if begun is not None:
            attempts.begun = begun
            attempt_id = begun.attempt_id
        elif is_revocable:
            attempt_id = self._attempt_ids.take(request.lease_request_id)
        try:
            return await self._send_with_retries(request, attempts, attempt_id)
        except RaftqError as error:
            # The frames of the attempts refer to the error. That cycle would keep the request's body in memory.
            traceback.clear_frames(error.__traceback__)
            attempts.forget_failure()
            raise
        finally:
            if attempt_id is not None:
                self._give_back(attempt_id, request)
            self._in_flight -= is_counted
            if attempts.timer is not None:
                attempts.timer.cancel()
            if self._warned is attempts:
                self._warned = None

    async def _send_with_retries(
        self, request: ApiRequest, attempts: RetryState, attempt_id: AttemptId | None
    ) -> bytes:
        """Repeat the request until it succeeds or fails for good. Raises the same errors as `call`."""
        url = None
        if attempts.begun is not None:
            url = attempts.begun.url
        elif self.discovery.is_starting:
            url = await self.start(attempts)
        self.watch.start_discovery()

        delays = self.patience.delays()
        while True:
            spread = self._in_flight > LEADER_ONLY_REQUESTS_MAX
            if url is None:
                url = await self.discovery.next_node() if request.any_node else self.discovery.choose(spread=spread)

            began_at = time.time() if attempts.begun is None else attempts.begun.began_at
            outcome = await self._attempt(request, url, attempts, attempt_id, spread=spread)
            if isinstance(outcome, Response):
                return self._succeed(request, outcome, url, attempt_id)

            attempts.record_failure(outcome, began_at)
            step = decision.decide(outcome, self.facts(request, url, attempts, delays))
            if isinstance(step, Fail):
                self._fail(step, outcome, url, attempt_id)
            await self.prepare(step, outcome, url, attempts)

            # Each repetition passes this check, after all waits.
            if (error := decision.unsafe_error(request, attempts.history, time.time())) is not None:
                raise error
            request = attempts.next_request(falls_back=step.falls_back)
            if step.where != "same node":
                url = None

    async def _attempt(
        self, request: ApiRequest, url: str, attempts: RetryState, attempt_id: AttemptId | None, *, spread: bool
    ) -> Response | Refused | AttemptFailure:
        """Send the request once. `attempt_id` lets a repetition of a write revoke this attempt."""
        attempts.wait_for(url)
        forwards = spread or self.discovery.needs_forwarding
        attempt = None if attempt_id is None else self._attempt_ids.begin(attempt_id)
        headers = self.headers.for_attempt(request, self.discovery.cluster.members, attempt, forwards=forwards)
        outcome = await self._attempt_sender.send(request, url, headers, attempts)
        return outcome if attempt_id is None else self._attempt_ids.end(attempt_id, outcome, url)

    def facts(self, request: ApiRequest, url: str, attempts: RetryState, delays: Iterator[float]) -> Facts:
        """Return what `decide` needs to know after a failed attempt at `url`."""
        nodes = self.discovery.nodes()
        return Facts(
            request=request,
            history=attempts.history,
            wall_time=time.time(),
            seconds_left=attempts.seconds_to_last_start(),
            backoff_seconds=0.0 if attempts.history.corrections else next(delays),
            retry_after_factor=random.uniform(1.0, 2.0),  # noqa: S311 - jitter, not a secret
            waits_for_queue=self.patience.waits_for_queue,
            is_closed=self.loop.is_closed,
            has_reached_node=self.has_reached_node,
            nodes=len(nodes),
            may_be_proxy=url in self.discovery.proxies or nodes == [url],
            advice=attempts.advice() or self.watch.succession.advice(),
        )

    async def prepare(self, step: Repeat, outcome: Refused | AttemptFailure, url: str, attempts: RetryState) -> None:
        """Find the node for the repetition, and pause. Neither outlasts the latest start of an attempt."""
        if step.where not in ("same node", "usual node"):
            assert isinstance(outcome, AttemptFailure)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(attempts.last_start):
                    await self.watch.find_leader(outcome, url, has_replacement=step.where == "replacement")

        if step.pause_seconds is not None:
            await asyncio.sleep(min(step.pause_seconds, attempts.seconds_to_last_start()))

    def _succeed(self, request: ApiRequest, response: Response, url: str, attempt_id: AttemptId | None) -> bytes:
        if request.method == "DELETE":  # all other responses are decoded, which checks them
            check_deletion(response, url)

        self._attempt_ids.finish(attempt_id)
        self.has_reached_node = True
        if request.on_success is not None:
            request.on_success(response.status)
        return response.body

    def _fail(self, step: Fail, outcome: Refused | AttemptFailure, url: str, attempt_id: AttemptId | None) -> NoReturn:
        if isinstance(outcome, Refused):
            self._attempt_ids.finish(attempt_id, outcome)
        elif step.avoids_node:
            self.watch.avoid(outcome, url)

        error = step.error
        if self.convert_foreign is not None and is_foreign(error) and not isinstance(error, Busy):
            assert isinstance(error, Refused)
            raise self.convert_foreign(error) from None
        raise error

    async def start(self, attempts: RetryState) -> str:
        """Return the URL for a new client's first attempt. Raises Unavailable if no node responds in time."""
        try:
            await self.discovery.start(self.watch.patient_probe, attempts.attempt_timeout())
        except TimeoutError:
            if self.discovery.is_starting:
                raise self.unanswered_error(attempts) from None
        attempts.keep_deadline()
        return self.discovery.choose()

    def unanswered_error(self, attempts: RetryState) -> RaftqError:
        """Return the error of an operation whose time has run out before its first attempt."""
        failure = AttemptFailure(self._describe_start(), maybe_applied=False)
        return decision.final_error(failure, attempts.history, attempts.advice() or self.watch.succession.advice())

    def _describe_start(self) -> str:
        return f"no answer yet from {', '.join(self.discovery.nodes())}"

    def _give_back(self, attempt_id: AttemptId, request: ApiRequest) -> None:
        """A consumer that closes repeats its long poll or its lease with acks, and then needs the same attempt id."""
        carries_acks = request.on_failure is not None
        if request.is_long_poll or carries_acks:
            self._attempt_ids.give_back(attempt_id, reserved_for=request.lease_request_id)
        else:
            self._attempt_ids.give_back(attempt_id)

    def _warn_later(self, seconds: float, attempts: RetryState, timeout: float) -> None:
        due = retry_state.loop_time() + seconds
        attempts.timer = asyncio.get_running_loop().call_later(seconds, self._warn, attempts, timeout, due)

    def _warn(self, attempts: RetryState, timeout: float, due: float) -> None:
        """Log why an operation is slow. At most one of several concurrent operations is logged."""
        was_blocked = retry_state.loop_time() - due > _BLOCKED_SECONDS
        if was_blocked:  # the delay may be this process's own
            self._warn_later(SLOW_SECONDS, attempts, timeout)
            return
        left = timeout - SLOW_SECONDS
        if self._warned is not None or left <= _REMAINING_SECONDS_MIN:
            return
        self._warned = attempts
        until = "it answers" if left == math.inf else time.strftime("%H:%M:%S", time.localtime(time.time() + left))
        reason = attempts.describe_wait() or self._describe_start()
        if advice := attempts.advice():  # the error of each call repeats the advice
            _log.warning_once(f"waiting for the cluster until {until}: {reason}", key=advice)
        else:
            _log.warning("waiting for the cluster until %s: %s", until, reason)

    def access(self, ca_file: str | Path | None) -> ClusterAccess:
        """Return the URLs, headers and CA file for the lease guard."""
        headers = for_cluster(self.headers.plain, self.discovery.cluster.members)
        headers |= {**FORWARD_HEADERS, "Content-Type": "application/json", "Accept": "application/json"}
        return ClusterAccess(
            self.discovery.best_first(), headers, None if ca_file is None else str(Path(ca_file).absolute())
        )

    def take_direct(self) -> tuple[str, DirectConnection] | None:
        """In any thread: return the leader's URL and a locked connection, or None if the event loop must send."""
        leader = self.discovery.direct_leader
        if leader is None or type(self.transport) is not AiohttpTransport:
            return None
        if min(self.patience.timeout_seconds, self.patience.attempt_seconds) < _DIRECT_TIMEOUT_SECONDS_MIN:
            return None
        if self._attempt_ids.has_abandoned or self.discovery.is_update_due_at(self.loop.time()):
            return None

        connection = self.transport.take_direct(leader)
        return None if connection is None else (leader, connection)

    def begin_direct(self) -> tuple[AttemptId, dict[str, str]]:
        """In any thread: return the id and headers of a first attempt. `end_direct` or `call` frees the id."""
        attempt_id = self._attempt_ids.take_free()
        headers = for_cluster(self.headers.with_body, self.discovery.cluster.members)
        headers[ATTEMPT_HEADER] = self._attempt_ids.header(attempt_id)
        return attempt_id, headers

    def end_direct(self, attempt_id: AttemptId) -> None:
        """In any thread: end an attempt that has succeeded, or was never sent."""
        self._attempt_ids.give_back(attempt_id)
