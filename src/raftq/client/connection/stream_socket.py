"""Opens the WebSocket of a stream. `decision` says what follows a failed handshake, as for a read."""

import asyncio
import time
from functools import partial

from raftq.client.connection.api_request import CLOSED, ApiRequest, AttemptFailure
from raftq.client.connection.attempt import fail_if_replaced
from raftq.client.connection.decision import Fail, decide
from raftq.client.connection.http.traffic import Traffic
from raftq.client.connection.http.transport import (
    Distrusted,
    Lost,
    NotSent,
    PingableSocket,
    Response,
    Socket,
    traffic_of,
)
from raftq.client.connection.nodes.failure_detector import Abandoned, WatchedSocket
from raftq.client.connection.nodes.proxy_watch import ProxiedSocket
from raftq.client.connection.request_headers import for_cluster
from raftq.client.connection.request_retries import RequestSender
from raftq.client.connection.response_outcomes import classify_response, may_be_another_server
from raftq.client.connection.retry_state import RetryState, loop_time
from raftq.client.errors import Refused


async def connect(sender: RequestSender, path: str, protocol: str) -> Socket:
    """Open a WebSocket to the leader, or to a node that knows the leader. Raises Refused or Unavailable."""
    sender.loop.enter()
    request = ApiRequest("GET", path, idempotent=True)
    attempts = RetryState(request, sender.patience.timeout_seconds)
    await _look_up_leader(sender, attempts)

    delays = sender.patience.delays()
    while True:
        url = sender.discovery.choose()
        began_at = time.time()
        outcome = await _attempt(sender, url, protocol, attempts)
        if not isinstance(outcome, Refused | AttemptFailure):
            return _watch_socket(sender, outcome, url)

        attempts.record_failure(outcome, began_at)
        step = decide(outcome, sender.facts(request, url, attempts, delays))
        if isinstance(step, Fail):
            if step.avoids_node and isinstance(outcome, AttemptFailure):
                sender.watch.avoid(outcome, url)
            raise step.error
        await sender.prepare(step, outcome, url, attempts)


async def _look_up_leader(sender: RequestSender, attempts: RetryState) -> None:
    """A WebSocket stays connected to one node for a long time, so it needs the current leader. Raises Unavailable."""
    if sender.discovery.is_starting:
        await sender.start(attempts)
    elif not sender.discovery.needs_forwarding:  # otherwise the lookup would wait in vain for an unreachable leader
        try:
            async with asyncio.timeout(attempts.attempt_timeout()):
                await sender.discovery.refresh()
        except TimeoutError:
            raise sender.unanswered_error(attempts) from None
        attempts.keep_deadline()


async def _attempt(
    sender: RequestSender, url: str, protocol: str, attempts: RetryState
) -> Socket | Refused | AttemptFailure:
    if sender.loop.is_closed:
        return CLOSED

    deadline = loop_time() + attempts.attempt_timeout()
    try:
        async with asyncio.timeout_at(deadline):
            found = await _shake_hands(sender, url, attempts.request.path, protocol)
    except TimeoutError:
        return AttemptFailure(f"no answer from {url}", maybe_applied=False)
    except Abandoned as error:
        return AttemptFailure(f"{url}: {error}", maybe_applied=False, abandoned=True)
    except (NotSent, Lost) as error:
        return AttemptFailure(str(error), maybe_applied=False, untrusted=isinstance(error, Distrusted), connected=False)

    return await _classify_refusal(sender, found, url, deadline) if isinstance(found, Response) else found


async def _shake_hands(sender: RequestSender, url: str, path: str, protocol: str) -> Socket | Response:
    """Raises NotSent or Lost."""
    headers = for_cluster(sender.headers.plain, sender.discovery.cluster.members)
    connecting = sender.transport.connect(url + path, headers, protocol)
    if url in sender.discovery.proxies:
        connecting = sender.watch.proxy_watch(url).watch(connecting, Traffic())
    return await sender.watch.detector.watch(url, connecting, Traffic())


async def _classify_refusal(
    sender: RequestSender, response: Response, url: str, deadline: float
) -> Refused | AttemptFailure:
    sender.watch.succession.recognize(url, response)
    outcome = classify_response(response, url)
    if isinstance(outcome, Refused) and may_be_another_server(outcome):
        outcome = await fail_if_replaced(sender.watch, outcome, url, deadline)

    if isinstance(outcome, Response):
        return AttemptFailure(f"{url} answered {outcome.status}", maybe_applied=False)
    if isinstance(outcome, Refused):
        return outcome
    # Another node may have room for the stream. If none has, programs expect Unavailable, and not Busy.
    return outcome._replace(busy=None)


def _watch_socket(sender: RequestSender, socket: Socket, url: str) -> Socket:
    sender.watch.detector.record_response(url, served=True)
    if sender.discovery.lacks_other_nodes:
        sender.watch.start_discovery()

    traffic = traffic_of(socket)
    if url in sender.discovery.proxies and isinstance(socket, PingableSocket):
        socket = ProxiedSocket(socket, sender.watch.proxy_watch(url))
    return WatchedSocket(socket, url, sender.watch.detector, traffic, partial(_discover_beside_stream, sender))


def _discover_beside_stream(sender: RequestSender) -> None:
    """A program that only uses a stream must also notice that a recovery has taken over one of its URLs."""
    if not sender.loop.is_closed:
        sender.watch.start_discovery()
