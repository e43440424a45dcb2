"""Notices that a node behind a proxy has gone silent, before the requests to it time out.

Behind one URL, the client cannot tell which node has a request, and `FailureDetector` has no other node to ask. So
while an attempt has waited for one interval, this module probes through the proxy. It suspects a silent node if:

- a probe reports a member that has recently gone silent;
- a probe stays unanswered for more than an interval after another one has got its response;
- a probe reports a new term. After a long time without a probe, the election may be old. It then affects only long
  polls, which lose nothing by a retry.

Each attempt that began before such evidence is abandoned once it has waited for an interval. Its retry most likely
reaches another node, and gets more time, so that an operation on a slow cluster still completes. Bytes that move
show that the attempt's own node works, so only evidence that is an interval newer counts against that attempt.

Probes also serve a proxy without health checks of its own: nginx skips a node at which a probe has timed out. So an
unanswered probe is not cancelled at once, and attempts are abandoned only afterwards.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import NamedTuple

from raftq.client.connection.http.traffic import Traffic
from raftq.client.connection.http.transport import PingableSocket, traffic_of
from raftq.client.connection.nodes.failure_detector import INTERVAL_SECONDS_MIN, Abandoned, can_serve
from raftq.client.models import Cluster

#: These times are fractions of the interval: between two probes while none has a response, by how much a probe must
#: lag behind another to count as unanswered, and how long it is awaited after that.
_ROUND = 0.25
_LAG = 1.125
_AFTER_LAG = 0.5
#: A proxy is expected to skip a member that has been silent for this long. If it does not, probes stay unanswered.
_NOTICE_SECONDS = 4.0
#: An election counts as recent if the previous probe is at most this old. A busy client probes every 30 seconds.
_RECENT_SECONDS = 35.0


class _Attempt(NamedTuple):
    began_at: float
    #: The attempt is abandoned only between these two times. All times are event loop times.
    suspect_at: float
    last_retry_at: float
    #: A long poll is silent even if its node works.
    is_long_poll: bool
    traffic: Traffic


class ProxyWatch:
    """Watches the attempts at one URL. `probe` requests `/v1/cluster` there, with the given timeout in seconds."""

    def __init__(self, probe: Callable[[float], Awaitable[Cluster | None]], interval_seconds: float) -> None:
        self._probe = probe
        self.interval_seconds = max(interval_seconds, INTERVAL_SECONDS_MIN)
        self._attempts: dict[asyncio.Timeout, _Attempt] = {}
        self._check: asyncio.TimerHandle | asyncio.Task[None] | None = None
        #: Attempts that began before the first time may wait for a silent node. For long polls, both count.
        self._evidence_at = self._election_at = -math.inf
        self._observed_at = -math.inf
        #: The highest term and the number of voters that probes have shown.
        self._term = 0
        self._voters = 3

    async def watch[T](
        self,
        attempt: Awaitable[T],
        traffic: Traffic,
        *,
        is_long_poll: bool = False,
        intervals: int = 1,
        last_retry_at: float = math.inf,
    ) -> T:
        """Await an attempt that is safe to repeat. Raises Abandoned if it may be waiting for a silent node."""
        now = _now()
        timeout = asyncio.Timeout(None)
        try:
            async with timeout:
                suspect_at = now + intervals * self.interval_seconds
                self._attempts[timeout] = _Attempt(now, suspect_at, last_retry_at, is_long_poll, traffic)
                if self._check is None:
                    self._schedule(now)
                return await attempt
        except TimeoutError:
            if timeout.expired():
                raise Abandoned("a node behind this proxy does not respond") from None
            raise
        finally:
            self._attempts.pop(timeout, None)

    def observe(self, view: Cluster) -> None:
        """Take note of any response to `/v1/cluster` from this URL."""
        if not can_serve(view):
            return
        now = _now()
        for node in view.nodes:
            if node.silent_seconds and not (node.standby or node.stopping):
                self._evidence_at = max(self._evidence_at, now - max(node.silent_seconds - _NOTICE_SECONDS, 0))
        if view.term > self._term > 0:
            self._election_at = now
            if now - self._observed_at <= _RECENT_SECONDS:
                self._evidence_at = now
        self._observed_at = now
        self._term = max(self._term, view.term)
        self._voters = sum(node.voter for node in view.nodes)

    def forget_term(self) -> None:
        """The terms of two clusters cannot be compared."""
        self._term = 0

    async def close(self) -> None:
        check = self._check
        self._check = None
        if check is not None:
            check.cancel()
        if isinstance(check, asyncio.Task):
            await asyncio.wait([check])

    def _schedule(self, not_before: float) -> None:
        self._check = None
        due = min((attempt.suspect_at for attempt in self._attempts.values()), default=math.inf)
        if due < math.inf:
            self._check = asyncio.get_running_loop().call_at(max(due, not_before), self._on_timer, context=Context())

    def _on_timer(self) -> None:
        if self._suspects():
            self._check = asyncio.create_task(self._run_check())
        else:
            self._schedule(_now())

    def _suspects(self) -> dict[asyncio.Timeout, _Attempt]:
        now = _now() + 0.001  # a timer may fire that much early
        return {timeout: attempt for timeout, attempt in self._attempts.items() if attempt.suspect_at <= now}

    async def _run_check(self) -> None:
        began_at = _now()
        self._abandon()
        if suspects := self._suspects():
            is_overdue = not all(attempt.is_long_poll for attempt in suspects.values())
            await self._probe_nodes(self._voters if is_overdue else 1)
            if self._abandon() and not is_overdue:
                await self._probe_nodes(self._voters)  # the retries may have reached the silent node again
                self._abandon()
        now = _now()
        pending = [each.suspect_at for each in self._attempts.values() if self._has_evidence_against(each)]
        due = began_at + self.interval_seconds
        if any(now < each.last_retry_at < due + _ROUND * self.interval_seconds for each in self._suspects().values()):
            due -= self.interval_seconds / 2  # the regular check would be too late for a retry
        self._schedule(max(now, min([due, *pending])))

    def _has_evidence_against(self, attempt: _Attempt) -> bool:
        evidence_at = max(self._evidence_at, self._election_at) if attempt.is_long_poll else self._evidence_at
        worked_until = max(attempt.began_at, attempt.traffic.moved_at + self.interval_seconds)
        return worked_until < evidence_at and _now() < attempt.last_retry_at

    def _abandon(self) -> bool:
        """Return whether any attempt was abandoned."""
        abandoned = [timeout for timeout, attempt in self._suspects().items() if self._has_evidence_against(attempt)]
        for timeout in abandoned:
            del self._attempts[timeout]
            timeout.reschedule(0)
        return bool(abandoned)

    async def _probe_nodes(self, count: int) -> None:
        """Send `count` probes at once, which a round robin takes to as many nodes, and more if none gets a response."""
        interval = self.interval_seconds
        probes: list[asyncio.Future[Cluster | None]] = []
        try:
            for _ in range(self._voters + 1):
                probes += [asyncio.ensure_future(self._probe(4 * interval)) for _ in range(1 if probes else count)]
                if (await asyncio.wait(probes, timeout=_ROUND * interval, return_when=asyncio.FIRST_COMPLETED))[0]:
                    break
            else:
                await asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED)
            # On a slow route, the probes that were sent later than the answered one also return later.
            first = next(index for index, probe in enumerate(probes) if probe.done())
            earlier = probes[: max(first + 1, count)]
            _, unanswered = await asyncio.wait(earlier, timeout=_LAG * interval)
            if unanswered and any(probe.done() and can_serve(probe.result()) for probe in probes):
                await asyncio.wait(unanswered, timeout=_AFTER_LAG * interval)
                self._evidence_at = _now()
        finally:
            for probe in probes:
                probe.cancel()


class ProxiedSocket:
    """A `Socket` that pings its node when it is quiet, so that an idle stream is not taken for a silent node."""

    def __init__(self, socket: PingableSocket, watch: ProxyWatch) -> None:
        self._socket = socket
        self._watch = watch
        self.send = socket.send
        self.close = socket.close
        self._ping: asyncio.Future[None] | None = None

    async def receive(self) -> bytes:
        while True:
            timer = asyncio.get_running_loop().call_later(self._watch.interval_seconds, self._start_ping)
            try:
                if frame := await self._watch.watch(
                    self._socket.receive_or_pong(), traffic_of(self._socket), intervals=2
                ):
                    return frame
            finally:
                timer.cancel()

    def _start_ping(self) -> None:
        if self._ping is None or self._ping.done():
            self._ping = asyncio.ensure_future(self._socket.ping())


def _now() -> float:
    return asyncio.get_running_loop().time()
