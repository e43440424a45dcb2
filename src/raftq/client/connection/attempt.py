"""Sends a request to one node, once, and reports what has happened. It never decides whether to repeat the request."""

import asyncio
from collections.abc import Awaitable

from raftq.client.connection.api_request import CLOSED, LARGE_BYTES, ApiRequest, AttemptFailure
from raftq.client.connection.event_loop_binding import EventLoopBinding
from raftq.client.connection.http.traffic import SlowTransfer, Traffic, current_budget
from raftq.client.connection.http.transport import (
    AiohttpTransport,
    Distrusted,
    Exchange,
    Lost,
    NotSent,
    Response,
    Transport,
)
from raftq.client.connection.nodes.cluster_identity import ClusterLeft, required_cluster
from raftq.client.connection.nodes.cluster_watch import ClusterWatch
from raftq.client.connection.nodes.failure_detector import Abandoned
from raftq.client.connection.response_outcomes import may_be_another_server
from raftq.client.connection.retry_state import RetryState
from raftq.client.errors import Refused


class AttemptSender:
    def __init__(
        self, loop: EventLoopBinding, transport: Transport, watch: ClusterWatch, attempt_seconds: float
    ) -> None:
        self._loop = loop
        self._transport = transport
        self._watch = watch
        self._discovery = watch.discovery
        self._attempt_seconds = attempt_seconds

    async def send(
        self, request: ApiRequest, url: str, headers: dict[str, str], attempts: RetryState
    ) -> Response | Refused | AttemptFailure:
        """Send the request, and wait until `Patience.attempt_seconds` of silence, or the operation's deadline."""
        if self._loop.is_closed:
            return CLOSED._replace(maybe_applied=attempts.begun is not None)
        if required_cluster.get() not in (None, self._discovery.cluster):
            return ClusterLeft.create()

        responses_before = self._watch.detector.responses(url)
        began_at = asyncio.get_running_loop().time()
        silence_seconds = self._attempt_seconds + self._watch.lag_allowance_seconds()
        traffic = Traffic(silence_seconds, deadline=began_at + attempts.transfer_timeout())
        is_cut_short = attempts.attempt_timeout() < silence_seconds  # its timeout then says little about the route

        sending = self._send_once(request, url, headers, attempts, traffic)
        if url in self._discovery.proxies and request.is_repeatable:
            sending = self._watch_proxy(sending, request, url, attempts, traffic)
        try:
            response = await self._watch.detector.watch(url, sending, traffic)
        except Abandoned as error:
            self._drop_unproven_connections([url], traffic, began_at)
            return AttemptFailure(f"{url}: {error}", maybe_applied=True, abandoned=True)
        except NotSent as error:
            reason = str(error)
            if url not in self._discovery.seeds:
                reason += " (the api_url of a node)"
            return AttemptFailure(reason, maybe_applied=False, untrusted=isinstance(error, Distrusted), connected=False)
        except Lost as error:
            reason = f"{url}: {error}"
            if isinstance(error.__cause__, SlowTransfer):
                return AttemptFailure(reason, maybe_applied=True, transfer_seconds=error.__cause__.seconds)
            if isinstance(error.__cause__, TimeoutError):
                if not is_cut_short:
                    self._discovery.record_timeout(url, began_at)
                self._drop_unproven_connections(self._discovery.nodes(), traffic, began_at)

            may_need_tls = url.startswith("http:") and not self._discovery.has_responded(url)
            if may_need_tls:
                reason += " (if the node has a certificate, write https://)"
            has_responded_since = self._watch.detector.responses(url) != responses_before
            return AttemptFailure(reason, maybe_applied=True, connected=has_responded_since)

        if (budget := current_budget.get()) is not None:
            budget.record_response(len(response.body), asyncio.get_running_loop().time() - began_at)
        outcome = self._watch.on_response(response, request, url)
        if not isinstance(outcome, AttemptFailure) and may_be_another_server(outcome, request.accept):
            return await fail_if_replaced(self._watch, outcome, url, traffic.deadline)
        return outcome

    def _drop_unproven_connections(self, urls: list[str], traffic: Traffic, began_at: float) -> None:
        """After silence on an old connection, suspect the idle ones too: a firewall may have forgotten them all.

        Those that have served a request late in the silence stay, so that a busy node gets no burst of handshakes.
        """
        if traffic.is_reused and isinstance(self._transport, AiohttpTransport):
            silent_seconds = min(asyncio.get_running_loop().time() - began_at, traffic.silence_seconds)
            for url in urls:
                self._transport.drop_idle(url, silent_seconds / 2)

    def _send_once(
        self, request: ApiRequest, url: str, headers: dict[str, str], attempts: RetryState, traffic: Traffic
    ) -> Awaitable[Response]:
        """Return the coroutine that gets the response to one attempt. It raises NotSent or Lost."""
        seconds_left = attempts.attempt_timeout()
        timeout = min(traffic.silence_seconds + request.wait_seconds, seconds_left)
        if (begun := attempts.begun) is not None:
            attempts.begun = None
            assert isinstance(self._transport, AiohttpTransport)
            return begun.finish(traffic, timeout, self._transport.on_unusual_response)
        exchange = Exchange(request.method, url + request.path, headers, request.body, timeout, traffic)
        if request.body_bytes > LARGE_BYTES and timeout < seconds_left:
            return self._send_large(exchange, url, seconds_left, traffic)
        return self._transport.send(exchange)

    def _watch_proxy(
        self, sending: Awaitable[Response], request: ApiRequest, url: str, attempts: RetryState, traffic: Traffic
    ) -> Awaitable[Response]:
        """Abandon the attempt if the node behind the proxy seems silent. Each abandoned attempt doubles the wait."""
        doublings = attempts.history.abandoned
        if request.is_long_poll:
            doublings = max(doublings - 1, 0)
        intervals = 2**doublings
        if request.body_bytes > LARGE_BYTES:  # it may still be on its way, and sending it again would only delay it
            intervals *= 3
        return self._watch.proxy_watch(url).watch(
            sending, traffic, is_long_poll=request.is_long_poll, intervals=intervals, last_retry_at=attempts.last_start
        )

    async def _send_large(self, exchange: Exchange, url: str, seconds: float, traffic: Traffic) -> Response:
        """Send a large request, which can take long if the links between the nodes are slow. Raises NotSent or Lost.

        When the normal timeout of an attempt has passed, keep waiting, for `seconds` in total, as long as bytes move,
        or the node responds to probes and knows a leader. In that case the request is still being transferred, and a
        retry would only add to the leader's load. The probes prove nothing if the request's own packets are being lost.
        """
        sending = asyncio.ensure_future(self._transport.send(exchange._replace(timeout_seconds=seconds)))
        try:
            while not (await asyncio.wait([sending], timeout=exchange.timeout_seconds))[0]:
                cluster = await self._watch.probe(url)
                knows_leader = cluster is not None and cluster.leader is not None
                is_moving = traffic.has_moved_within(traffic.silence_seconds)
                may_be_queued = knows_leader and not traffic.is_retransmitting
                if not (may_be_queued or is_moving or sending.done()):
                    raise Lost("TimeoutError") from TimeoutError()
            return await sending
        finally:
            sending.cancel()


async def fail_if_replaced(
    watch: ClusterWatch, foreign: Response | Refused, url: str, deadline: float
) -> Response | Refused | AttemptFailure:
    """Turn another server's response into a failure of its address, if the cluster serves only elsewhere.

    That server may be a proxy that has passed the request on, so even its refusal leaves the outcome open.
    """
    seconds_left = deadline - asyncio.get_running_loop().time()
    if not await watch.discovery.is_replaced(url, watch.patient_probe, seconds_left / 2):
        return foreign

    reason = f"{url} is not a raftq node: another server answered {foreign.status}"
    refusal = foreign if isinstance(foreign, Refused) else None
    return AttemptFailure(reason, maybe_applied=True, connected=False, foreign_refusal=refusal)
