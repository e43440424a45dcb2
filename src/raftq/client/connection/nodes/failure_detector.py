"""Notices a node that has gone silent, before the requests to it time out.

A frozen or unplugged machine closes no connections, and its silence looks like a long poll. So if the client
waits for a node that has served it nothing for one interval, the detector probes that node. If the probe does not
promptly show a node that can serve, the detector asks the other nodes, the *witnesses*, one in each round.

The leader is the busiest node. Once it has passed a probe, a follower may vouch for it in every other interval, until
the client makes a new attempt. The remaining probes are needed, because no other node can show that the route works.

A missed probe proves nothing, because the node may only be slow, and repeated requests would slow it down further. The
attempts at a node are abandoned only if a witness can serve, and one of these holds:

- The witness names a newer leader than the node does, or than the node knew when it last served the client.
- The node says that it has no leader, although it was asked after the witness.
- The node is a follower, and says for BROKEN_ROUNDS that it is not ready, for example because its disk hangs.
- The node has sent nothing at all for BROKEN_ROUNDS, so the route to it is broken.

On a saturated route, probes fail while a transfer progresses. So an attempt whose bytes have moved within the last
interval is never abandoned, and shows that the route works.

The state belongs to the node and not to a request. All requests share the probes, and a check continues after its
requests have timed out or were cancelled, so that the next request benefits.
"""

import asyncio
import itertools
import math
import random
from collections.abc import Awaitable, Callable, Iterable
from contextvars import Context
from dataclasses import dataclass, field
from typing import TypeGuard

from raftq.client.connection.http.traffic import Traffic
from raftq.client.connection.http.transport import Lost, Socket
from raftq.client.connection.nodes.discovery import Discovery, Probe
from raftq.client.models import Cluster
from raftq.common.urls import node_url

INTERVAL_SECONDS_MIN = 0.5
ROUNDS_PER_INTERVAL = 4
#: Silence is counted in rounds and not in seconds, so that a blocked event loop is not mistaken for a silent node.
BROKEN_ROUNDS = 10
#: The interval by which a leader's probe is postponed counts as this many of those rounds.
VOUCHED_ROUNDS = 2
#: After this many rounds, a check ends if no attempt is left, and otherwise slows down to one round per interval.
ROUNDS_MAX = 20
_TICK_SECONDS = 5.0


class Abandoned(Lost):
    """The client itself has ended an attempt, and `Discovery` already knows where to send the next one."""


@dataclass
class _Node:
    url: str
    #: One timeout for each attempt in flight. It has no deadline until the attempt is abandoned.
    attempts: dict[asyncio.Timeout, Traffic] = field(default_factory=dict)
    #: Event loop time since which the client has waited without being served. None if it has nothing to wait for.
    quiet_since: float | None = None
    #: Number of responses of any kind, including errors and responses to probes.
    responses: int = 0
    #: The highest Raft term that the client knew when the node last served it. 0 if it knew none.
    term: int = 0
    #: The timer that starts the next check, or the task of the running check.
    check: asyncio.TimerHandle | asyncio.Task[None] | None = None
    #: Whether the node has passed a probe as the leader since the latest attempt began.
    has_passed_as_leader: bool = False
    #: Why attempts were last abandoned.
    reason: str = ""


class FailureDetector:
    """probe: requests `/v1/cluster` from a suspected node, with the given timeout in seconds.
    ask_witness: the same for a witness, with the usual timeout.
    """

    def __init__(
        self,
        discovery: Discovery,
        probe: Callable[[str, float], Awaitable[Cluster | None]],
        ask_witness: Probe,
        interval_seconds: float,
    ) -> None:
        self._discovery = discovery
        self._probe = probe
        self._ask_witness = ask_witness
        self._interval_seconds = max(interval_seconds, INTERVAL_SECONDS_MIN)
        self._nodes: dict[str, _Node] = {}

    def reset(self) -> None:
        """Forget the attempts and checks of a previous event loop."""
        self._nodes = {}

    def on_cluster_change(self) -> None:
        """End the attempts and streams at the previous cluster, whose terms say nothing about the new one."""
        for node in self._nodes.values():
            node.term = 0
            node.reason = "the client has changed to another cluster"
            while node.attempts:
                node.attempts.popitem()[0].reschedule(0)

    async def close(self) -> None:
        checks = [node.check for node in self._nodes.values() if node.check is not None]
        self.reset()
        for check in checks:
            check.cancel()
        if tasks := [check for check in checks if isinstance(check, asyncio.Task)]:
            await asyncio.wait(tasks)

    async def watch[T](self, url: str, attempt: Awaitable[T], traffic: Traffic) -> T:
        """Await something from the node at `url`. Raises Abandoned if that node has failed."""
        node = self._nodes.get(url) or self._nodes.setdefault(url, _Node(url))
        node.has_passed_as_leader = False
        if node.quiet_since is None:
            node.quiet_since = asyncio.get_running_loop().time()
        if node.check is None:
            self._schedule(node)
        timeout = asyncio.Timeout(None)
        try:
            async with timeout:
                node.attempts[timeout] = traffic
                return await attempt
        except TimeoutError:
            if timeout.expired():
                raise Abandoned(node.reason) from None
            raise
        finally:
            node.attempts.pop(timeout, None)

    def record_response(self, url: str, *, served: bool) -> None:
        """served: the response shows that the node has a leader, and not merely that it can be reached."""
        if (node := self._nodes.get(url)) is not None:
            node.responses += 1
            if served:
                node.term = self._discovery.term
                _restart_interval(node)

    def responses(self, url: str) -> int:
        """Return a counter of the node's responses."""
        return self._nodes[url].responses if url in self._nodes else 0

    def _schedule(self, node: _Node) -> None:
        node.check = None
        if node.quiet_since is not None and self._interval_seconds < math.inf:
            node.check = asyncio.get_running_loop().call_at(
                node.quiet_since + self._interval_seconds, self._on_timer, node, node.quiet_since, context=Context()
            )

    def _on_timer(self, node: _Node, quiet_since: float) -> None:
        if node.quiet_since == quiet_since:
            node.check = asyncio.create_task(self._check(node))
        else:
            self._schedule(node)

    async def _check(self, node: _Node) -> None:
        quiet_since = node.quiet_since
        if witnesses := [url for url in self._discovery.nodes() if url != node.url]:
            random.shuffle(witnesses)  # so that the clients of a failed leader do not all ask the same node
            has_waited = node.has_passed_as_leader and await self._wait_if_vouched_for(node, witnesses[-1])
            if node.quiet_since == quiet_since:
                await self._investigate(node, witnesses, VOUCHED_ROUNDS if has_waited else 0)
        if node.quiet_since == quiet_since:
            _restart_interval(node)
        self._schedule(node)

    async def _wait_if_vouched_for(self, node: _Node, witness: str) -> bool:
        """Let one interval pass if the witness promptly says that it follows the node. Return whether it did."""
        now = asyncio.get_running_loop().time
        ends = now() + self._interval_seconds
        try:
            async with asyncio.timeout(self._interval_seconds / 2):
                view = await self._ask_witness(witness)
        except TimeoutError:
            return False
        if not can_serve(view) or _leads_elsewhere(view, node.url):
            return False
        await asyncio.sleep(ends - now())
        return True

    async def _investigate(self, node: _Node, witnesses: list[str], silent_rounds: int) -> None:
        """Return when the node has proved to work, when its attempts are abandoned, or when no attempt is left."""
        now = asyncio.get_running_loop().time
        round_seconds = self._interval_seconds / ROUNDS_PER_INTERVAL
        quiet_since = node.quiet_since
        responses = node.responses
        probe = asyncio.ensure_future(self._probe(node.url, ROUNDS_MAX * round_seconds))
        questions: dict[str, asyncio.Future[Cluster | None]] = {}
        last_replies: dict[str, Cluster | None] = {}
        #: The first round in which a witness could serve.
        serving_since: int | None = None
        try:
            await asyncio.wait([probe], timeout=round_seconds)
            for number, witness in enumerate(itertools.cycle(witnesses), 1):
                round_ends = now() + (round_seconds if number <= ROUNDS_MAX else self._interval_seconds)
                if not can_serve(_result(probe)):
                    if witness not in questions:
                        questions[witness] = asyncio.ensure_future(self._ask_witness(witness))
                    await asyncio.wait([questions[witness]], timeout=round_seconds)
                own_view = _result(probe)
                if can_serve(own_view):
                    node.has_passed_as_leader = not _leads_elsewhere(own_view, node.url)
                    node.term = own_view.term
                    return
                if node.quiet_since != quiet_since or (number > ROUNDS_MAX and not node.attempts):
                    return
                is_silent = node.responses == responses and not any(map(self._is_moving, node.attempts.values()))
                silent_rounds = silent_rounds + 1 if is_silent else 0
                responses = node.responses
                replies = {url: questions.pop(url).result() for url in list(questions) if questions[url].done()}
                last_replies |= replies
                if (view := _newest_view(replies.values())) is not None:
                    serving_since = serving_since or number
                    if own_view is None:
                        reason = _why_silent_node_failed(node, view, silent_rounds)
                    else:
                        reason = _why_unready_node_failed(node, own_view, view, number - serving_since)
                    if reason is not None:
                        self._abandon(node, view, reason, {**last_replies, node.url: own_view})
                        return
                # Probe once in each interval, and at once if the node may have learned what the witness knows.
                if probe.done() and (number == serving_since or number % ROUNDS_PER_INTERVAL == 0):
                    probe = asyncio.ensure_future(self._probe(node.url, ROUNDS_MAX * round_seconds))
                await asyncio.sleep(round_ends - now())
        finally:
            for request in (probe, *questions.values()):
                request.cancel()

    def _abandon(self, node: _Node, view: Cluster, reason: str, replies: dict[str, Cluster | None]) -> None:
        for url, reply in replies.items():
            if url == node.url or reply is None:  # the next attempt must not go to another silent node
                self._discovery.record_failure(url, connected=reply is not None)
        self._discovery.update_leader(view)
        node.reason = reason
        for timeout, traffic in list(node.attempts.items()):
            if not self._is_moving(traffic):
                del node.attempts[timeout]
                timeout.reschedule(0)

    def _is_moving(self, traffic: Traffic) -> bool:
        return traffic.has_moved_within(self._interval_seconds)


class WatchedSocket:
    """A `Socket` whose `receive` raises Abandoned when its node has failed. It calls `on_tick` regularly."""

    def __init__(
        self, socket: Socket, url: str, detector: FailureDetector, traffic: Traffic, on_tick: Callable[[], None]
    ) -> None:
        self._traffic = traffic
        self._socket = socket
        self._url = url
        self._detector = detector
        self._on_tick = on_tick
        self._schedule_tick()

    def _schedule_tick(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_TICK_SECONDS, self._tick, context=Context())

    def _tick(self) -> None:
        self._schedule_tick()
        self._on_tick()

    async def send(self, frame: bytes) -> None:
        await self._socket.send(frame)

    async def receive(self) -> bytes:
        frame = await self._detector.watch(self._url, self._socket.receive(), self._traffic)
        self._detector.record_response(self._url, served=True)
        return frame

    async def close(self) -> None:
        self._timer.cancel()
        await self._socket.close()


def _restart_interval(node: _Node) -> None:
    node.quiet_since = asyncio.get_running_loop().time() if node.attempts else None


def _result(probe: asyncio.Future[Cluster | None]) -> Cluster | None:
    return probe.result() if probe.done() else None


def can_serve(view: Cluster | None) -> TypeGuard[Cluster]:
    return view is not None and view.leader is not None and view.ready


def _newest_view(views: Iterable[Cluster | None]) -> Cluster | None:
    """Of the views of nodes that can serve, return the one with the highest term."""
    return max(filter(can_serve, views), key=lambda view: view.term, default=None)


def _why_silent_node_failed(node: _Node, view: Cluster, silent_rounds: int) -> str | None:
    """Return why a node that has missed its probe has failed, given a witness's view. None if it may only be slow."""
    # Without a term to compare, a URL that no member advertises could be another name of the same leader.
    is_comparable = node.term or _member_at(view, node.url)
    if is_comparable and view.term > node.term and _leads_elsewhere(view, node.url):
        return f"it does not respond, and {view.leader} is the leader now"
    return "it does not respond, although other nodes do" if silent_rounds >= BROKEN_ROUNDS else None


def _why_unready_node_failed(node: _Node, own_view: Cluster, view: Cluster, rounds: int) -> str | None:
    """The same for a node that responds, but cannot serve. A witness has been able to serve for `rounds`."""
    if not _leads_elsewhere(view, node.url):
        return None
    if own_view.leader is None:
        return "it has lost contact with the leader" if rounds else None
    if view.term > own_view.term:
        return f"it is not ready, and {view.leader} is the leader now"
    return "it is not ready, although other nodes are" if rounds >= BROKEN_ROUNDS else None


def _leads_elsewhere(view: Cluster, url: str) -> bool:
    return view.leader != _member_at(view, url)


def _member_at(view: Cluster, url: str) -> str | None:
    return next((node.id for node in view.nodes if node.api_url and node_url(node.api_url) == url), None)
