"""Notices that a node behind a proxy has gone silent, before the requests to it time out.

Behind one URL, the client cannot tell which node has a request, and `FailureDetector` has no other node to ask. So
while an attempt has waited for one interval, this module probes through the proxy. It suspects a silent node if:

- a probe reports a new term, or a member that has become unreachable;
- a probe stays unanswered well after another one has got its response.

Each attempt that began before such evidence is abandoned once it has waited for an interval. Its retry most likely
reaches another node. Probes also serve a proxy without health checks of its own: nginx skips a node at which a probe
has timed out. So an unanswered probe is not cancelled at once, and attempts are abandoned only afterwards.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import NamedTuple, TypeVar

from raftq.client.connection.failure_detector import INTERVAL_SECONDS_MIN, Abandoned, can_serve
from raftq.client.connection.transport import PingableSocket
from raftq.client.models import Cluster

T = TypeVar("T")

#: These times are fractions of the interval: between two probes while none has a response, by how much a probe must
#: lag behind another to count as unanswered, and how long it is awaited after that.
_ROUND, _LAG, _AFTER_LAG = 0.25, 0.625, 0.625
#: Nodes may disagree about a member. It counts as newly unreachable only if no node has reported it for this long.
_KNOWN_SECONDS = 30.0


class _Attempt(NamedTuple):
    began_at: float
    #: The attempt is never abandoned before this time. All times are event loop times.
    suspect_at: float
    #: A long poll is silent even if its node works.
    is_long_poll: bool


class ProxyWatch:
    """Watches the attempts at one URL. `probe` requests `/v1/cluster` there, with the given timeout in seconds."""

    def __init__(self, probe: Callable[[float], Awaitable[Cluster | None]], interval_seconds: float) -> None:
        self._probe = probe
        self.interval_seconds = max(interval_seconds, INTERVAL_SECONDS_MIN)
        self._attempts: dict[asyncio.Timeout, _Attempt] = {}
        self._check: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._evidence_at = -math.inf
        #: From the probes: the highest term, the number of voters, and when each member was last unreachable.
        self._term, self._voters = 0, 3
        self._unreachable_at: dict[str, float] = {}

    async def watch(self, attempt: Awaitable[T], *, is_long_poll: bool = False, intervals: int = 1) -> T:
        """Await an attempt that is safe to repeat. Raises Abandoned if it may be waiting for a silent node."""
        now, timeout = _now(), asyncio.Timeout(None)
        try:
            async with timeout:
                self._attempts[timeout] = _Attempt(now, now + intervals * self.interval_seconds, is_long_poll)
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
        now, known = _now(), self._unreachable_at
        unreachable = [node.id for node in view.nodes if node.silent_seconds and not (node.standby or node.stopping)]
        has_new = any(known.get(node, -math.inf) < now - _KNOWN_SECONDS for node in unreachable)
        if self._term and (has_new or view.term > self._term):
            self._evidence_at = now
        self._term, self._voters = max(self._term, view.term), sum(node.voter for node in view.nodes)
        self._unreachable_at = {node.id: known[node.id] for node in view.nodes if node.id in known}
        self._unreachable_at |= dict.fromkeys(unreachable, now)

    async def close(self) -> None:
        check, self._check = self._check, None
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
            evidence_at, is_overdue = self._evidence_at, not all(attempt.is_long_poll for attempt in suspects.values())
            await self._probe_nodes(self._voters if is_overdue else 1)
            self._abandon()
            if self._evidence_at != evidence_at and not is_overdue:
                await self._probe_nodes(self._voters)  # the retries may have reached the silent node again
                self._abandon()
        now = _now()
        pending = [each.suspect_at for each in self._attempts.values() if each.began_at < self._evidence_at]
        self._schedule(max(now, min([began_at + self.interval_seconds, *pending])))

    def _abandon(self) -> None:
        for timeout, attempt in self._suspects().items():
            if attempt.began_at < self._evidence_at:
                del self._attempts[timeout]
                timeout.reschedule(0)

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
        self._socket, self._watch = socket, watch
        self.send, self.close = socket.send, socket.close
        self._ping: asyncio.Future[None] | None = None

    async def receive(self) -> bytes:
        while True:
            timer = asyncio.get_running_loop().call_later(self._watch.interval_seconds, self._start_ping)
            try:
                if frame := await self._watch.watch(self._socket.receive_or_pong(), intervals=2):
                    return frame
            finally:
                timer.cancel()

    def _start_ping(self) -> None:
        if self._ping is None or self._ping.done():
            self._ping = asyncio.ensure_future(self._socket.ping())


def _now() -> float:
    return asyncio.get_running_loop().time()
