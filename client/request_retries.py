"""Sends one request until it has an outcome, over lost connections, new leaders and busy nodes.

A request that was certainly not applied is repeated until the deadline. One that may have been applied is repeated only
if that is safe: the nodes still know its request id, or applying it twice is the same as once (`repeatable`).
Otherwise OutcomeUnknown is raised at once. After an attempt that may have been applied, only a success is certain:
errors at the deadline and refusals become OutcomeUnknown, too.

The error at the deadline has the newest reason that is not a redirect. No attempt starts if there is too little time
for its answer: its outcome would be unknown, while that of all earlier attempts is certain.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import Context
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import msgspec
from msgspec import structs

from raftq.client.discovery import Discovery
from raftq.client.errors import Busy, OutcomeUnknown, Refused, Unavailable, error_for_refusal
from raftq.client.event_loop_binding import EventLoopBinding
from raftq.client.lease_guard.guard import ClusterAccess
from raftq.client.log import Log
from raftq.client.models import Cluster
from raftq.client.transport import Distrusted, Exchange, Headers, Lost, NotSent, Response, Socket, Transport
from raftq.client.validation import check_fields
from raftq.urls import node_url, without_path

MSGPACK = "application/msgpack"
#: A node that forwarded the request names the leader in this header.
LEADER_HEADER = "Raftq-Leader"
#: Asks a node that does not lead to serve the request instead of redirecting it.
FORWARD_HEADERS = {"Raftq-Forward": "proxy"}
#: Up to this number of requests at a time go to the leader, which answers soonest. More go to all nodes in turn, which
#: do more at once: `make nodes` measures from which number on.
LEADER_ONLY_REQUESTS_MAX = 16
#: A request with a larger body may wait for others like it at the leader.
LARGE_BYTES = 512 * 1024
#: A warning is logged when an operation takes longer than this, and may continue for more than a second.
SLOW_SECONDS = 2.0
_REMAINING_SECONDS_MIN = 1.0
#: A timer that is later than this shows that the program was blocked.
_BLOCKED_SECONDS = 1.0
#: A request is repeated for this share of the time for which the nodes know its id. The rest is for the last attempt.
RETRY_WINDOW_FRACTION = 0.9
#: Time reserved for the answer to the last attempt: seconds, or this share of a shorter timeout.
_LAST_ATTEMPT_SECONDS = 1.0
_LAST_ATTEMPT_FRACTION = 0.25

_log = Log("raftq.client")


class Patience(msgspec.Struct, frozen=True, kw_only=True):
    """How long an operation may take.

    timeout_seconds: for the whole operation with all attempts. The waiting time of a long poll is added. The last
    attempt starts a second before the end, or after three quarters of a shorter timeout. 0 allows a single attempt.
    attempt_seconds: for one attempt. Choose more than a busy node needs, and less than you want to wait for a frozen
    one. A request over 512 KiB may take longer, as long as its node answers others.
    look_seconds: for a request that asks a node who leads.
    first_delay_seconds, max_delay_seconds: pause between attempts. It doubles each time, with jitter.
    """

    timeout_seconds: float = 30.0
    attempt_seconds: float = 5.0
    look_seconds: float = 1.0
    first_delay_seconds: float = 0.02
    max_delay_seconds: float = 1.0

    def __post_init__(self) -> None:
        check_fields(structs.asdict(self))

    def delays(self) -> Iterator[float]:
        delay = self.first_delay_seconds
        while True:
            yield delay * random.uniform(0.5, 1.0)  # noqa: S311 - jitter, not a secret
            delay = min(delay * 2, self.max_delay_seconds)


class ApiRequest(NamedTuple):
    method: str
    path: str
    body: bytes | None = None
    #: Applying it twice is the same as once.
    idempotent: bool = False
    #: How long the nodes know its request id, and do not apply it again. 0: it has none.
    reply_cache_seconds: float = 0.0
    #: How long the node may wait before it answers (long poll).
    wait_seconds: float = 0.0
    timeout_seconds: float | None = None
    #: Any node can answer, not only the leader.
    any_node: bool = False
    #: False: raise Busy at once if the queue is full.
    waits_if_full: bool = True
    #: Returns the path and the body of a further attempt, from the rest of `wait_seconds`.
    for_retry: Callable[[float], tuple[str, bytes | None]] | None = None
    content_type: str = MSGPACK
    accept: str = MSGPACK

    @property
    def is_read(self) -> bool:
        return self.method == "GET"

    def safe_retry_deadline(self, began_at: float) -> float:
        """Return until when an attempt that may have been applied may be followed by others."""
        if self.idempotent:
            return math.inf
        return began_at + RETRY_WINDOW_FRACTION * self.reply_cache_seconds if self.reply_cache_seconds else -math.inf

    def with_wait(self, seconds: float) -> ApiRequest:
        """Return the request for a further attempt, when `seconds` are left of `wait_seconds`."""
        if self.for_retry is None:
            return self
        path, body = self.for_retry(seconds)
        return self._replace(path=path, body=body, wait_seconds=seconds)


class AttemptFailure(NamedTuple):
    """Why an attempt had no success, if it may be repeated."""

    reason: str
    #: The request may have been applied all the same.
    maybe_applied: bool
    #: URL of the leader, if a node redirected the request.
    leader: str | None = None
    retry_after_seconds: float = 0.0
    #: The leader received the request, and has no room for it now.
    busy: Busy | None = None
    #: The server has no trusted certificate. Repeating the request will not help.
    untrusted: bool = False
    connected: bool = True
    #: The reason comes from a node. It is more useful than that another node is unreachable.
    from_node: bool = False


_CLOSED = AttemptFailure("the client was closed", maybe_applied=False)


class _RetryState:
    """The attempts of one operation that has no outcome yet: whether another may follow, and which error it ends with.

    At first, the operation was certainly not applied. It may be repeated until the deadline, and its error says that it
    did not happen. A change whose answer is lost puts it in doubt, for good: it may be repeated only while that is
    safe, and every error is OutcomeUnknown.
    """

    def __init__(self, request: ApiRequest, timeout: float) -> None:
        """timeout: seconds for all attempts, without the waiting time of a long poll."""
        self._request = request
        last_attempt_seconds = min(_LAST_ATTEMPT_SECONDS, timeout * _LAST_ATTEMPT_FRACTION)
        #: Times of the loop: the end of the long poll, and the latest start of an attempt.
        self._polls_until = _now() + request.wait_seconds
        self.last_start = self._polls_until + timeout - last_attempt_seconds
        #: Reserved for the last answer. Only `Patience.attempt_seconds` limits a single attempt.
        self._last_attempt_seconds = last_attempt_seconds or math.inf
        #: Start of the first attempt that may have been applied, by the wall clock: it goes on while a computer sleeps.
        self._in_doubt_since: float | None = None
        #: The newest failure that is not a redirect, if there is one.
        self._last_failure: AttemptFailure | None = None
        #: Number of attempts in a row that met a server without a trusted certificate.
        self._untrusted_count = 0
        #: The reason that a warning gives. That of a node is more useful than that another node is unreachable.
        self.reason: str | None = None
        #: Logs a warning.
        self.timer: asyncio.TimerHandle | None = None

    def attempt_timeout(self) -> float:
        """Return how long the next attempt may take."""
        return self.seconds_to_last_start() + self._last_attempt_seconds

    def seconds_to_last_start(self) -> float:
        return max(0.0, self.last_start - _now())

    def next_request(self) -> ApiRequest:
        return self._request.with_wait(max(0.0, self._polls_until - _now()))

    def record_failure(self, failure: AttemptFailure, began_at: float) -> None:
        """Note the failure of an attempt that began at this time of the wall clock."""
        if failure.maybe_applied and self._in_doubt_since is None and not self._request.is_read:
            self._in_doubt_since = began_at
        if self._last_failure is None or failure.leader is None:
            self._last_failure = failure
        if self.reason is None or failure.from_node:
            self.reason = failure.reason
        self._untrusted_count = self._untrusted_count + 1 if failure.untrusted else 0

    def raise_if_exhausted(self, nodes: int) -> None:
        """Raise the error of the operation, unless another attempt may follow. nodes: number of known nodes."""
        self.raise_if_unsafe()
        assert self._last_failure is not None
        busy, waits_if_full = self._last_failure.busy, self._request.waits_if_full or self._in_doubt_since is not None
        is_refused = busy is not None and busy.is_queue_full and not waits_if_full
        if is_refused or _now() >= self.last_start or self._untrusted_count > nodes:
            self.give_up(self._last_failure)

    def raise_if_unsafe(self) -> None:
        """Raise OutcomeUnknown if another attempt could apply the operation twice."""
        if self._in_doubt_since is not None and time.time() >= self._request.safe_retry_deadline(self._in_doubt_since):
            assert self._last_failure is not None
            raise OutcomeUnknown(f"the answer was lost, it may have happened or not ({self._last_failure.reason})")

    def give_up(self, failure: AttemptFailure) -> NoReturn:
        """Raise the error of an operation that ends with this failure."""
        if failure.busy is not None:
            self.refuse(failure.busy)
        if self._in_doubt_since is not None:
            raise OutcomeUnknown(f"it may have happened or not: no answer in time ({failure.reason})")
        raise Unavailable(f"no node accepted the request in time ({failure.reason})")

    def refuse(self, refused: Refused) -> NoReturn:
        """Raise the error of an operation whose last attempt was refused."""
        if self._in_doubt_since is not None:
            raise OutcomeUnknown(f"it may have happened or not: an answer was lost, then: {refused}") from refused
        raise refused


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
        self._loop = loop
        self.patience = patience
        self.discovery = Discovery(seeds, self._probe, has_token=token is not None)
        self._transport = transport
        # The node shows this name where it lists who leases messages of a queue.
        self._headers = Headers({"Accept": MSGPACK, "Raftq-Worker": f"{socket.gethostname()}:{os.getpid()}"})
        if namespace is not None:
            self._headers["Raftq-Namespace"] = namespace
        if token is not None:
            self._headers["Authorization"] = f"Bearer {token}"
        self._body_headers = Headers({**self._headers, "Content-Type": MSGPACK})
        self._discovery_task: asyncio.Task[None] | None = None
        #: Requests in progress, without those that wait for messages.
        self._in_flight = 0
        #: The operation for which a warning was logged.
        self._warned: _RetryState | None = None

    def begin(self) -> None:
        """Called first in each event loop."""
        self._discovery_task = self._warned = None
        self._in_flight = 0

    async def close(self) -> None:
        discovery_task, self._discovery_task = self._discovery_task, None
        if discovery_task is not None:
            discovery_task.cancel()
            await asyncio.wait([discovery_task])

    def access(self, ca_file: str | Path | None) -> ClusterAccess:
        """Return how another process can reach the cluster."""
        headers = {**self._headers, **FORWARD_HEADERS, "Content-Type": "application/json", "Accept": "application/json"}
        return ClusterAccess(
            self.discovery.best_first(), headers, None if ca_file is None else str(Path(ca_file).absolute())
        )

    async def call(self, request: ApiRequest) -> bytes:
        """Return the body of the successful answer. Raises Refused, Unavailable or OutcomeUnknown."""
        self._loop.enter()
        timeout = request.timeout_seconds or self.patience.timeout_seconds
        attempts = _RetryState(request, timeout)
        self._warn_later(request.wait_seconds + SLOW_SECONDS, attempts, timeout)
        is_counted = not request.wait_seconds
        self._in_flight += is_counted
        try:
            return await self._send_with_retries(request, attempts)
        finally:
            self._in_flight -= is_counted
            if attempts.timer is not None:
                attempts.timer.cancel()
            if self._warned is attempts:
                self._warned = None

    def _warn_later(self, seconds: float, attempts: _RetryState, timeout: float) -> None:
        due = _now() + seconds
        attempts.timer = asyncio.get_running_loop().call_later(seconds, self._warn, attempts, timeout, due)

    def _warn(self, attempts: _RetryState, timeout: float, due: float) -> None:
        """Log why an operation is slow. Only one operation is logged at a time."""
        if _now() - due > _BLOCKED_SECONDS:  # the answer may be here
            self._warn_later(SLOW_SECONDS, attempts, timeout)
            return
        left = timeout - SLOW_SECONDS
        if self._warned is not None or left <= _REMAINING_SECONDS_MIN:
            return
        self._warned = attempts
        until = "it answers" if left == math.inf else time.strftime("%H:%M:%S", time.localtime(time.time() + left))
        reason = attempts.reason or f"{self.discovery.leader or self.discovery.seeds[0]} has not answered yet"
        _log.warning("waiting for the cluster until %s: %s", until, reason)

    async def _send_with_retries(self, request: ApiRequest, attempts: _RetryState) -> bytes:
        """Send the request until it has an outcome. Raises like `call`."""
        if self.discovery.is_update_due and (self._discovery_task is None or self._discovery_task.done()):
            self._discovery_task = asyncio.create_task(self.discovery.update_members(), context=Context())
        for attempt, delay in enumerate(self.patience.delays()):
            spread = self._in_flight > LEADER_ONLY_REQUESTS_MAX
            url = await self.discovery.next_node() if request.any_node else self.discovery.choose(spread=spread)
            began_at = time.time()
            outcome = await self._attempt(request, url, attempts.attempt_timeout(), spread=spread)
            if isinstance(outcome, Response):
                return outcome.body
            if isinstance(outcome, Refused):
                attempts.refuse(outcome)
            attempts.record_failure(outcome, began_at)
            if self._loop.is_closed:
                attempts.give_up(_CLOSED)
            attempts.raise_if_exhausted(len(self.discovery.nodes()))
            await self._find_leader(outcome, url, attempts.last_start)
            # Follow the first redirect at once. Later ones may come from two nodes that name each other.
            if attempt or outcome.leader is None:
                # Jitter: clients that got the same Retry-After must not all come back at the same moment.
                after = outcome.retry_after_seconds * random.uniform(1.0, 2.0)  # noqa: S311 - not a secret
                await asyncio.sleep(min(max(delay, after), attempts.seconds_to_last_start()))
            attempts.raise_if_unsafe()
            request = attempts.next_request()
        raise AssertionError("delays never end")

    async def download(
        self, path: str, read_timeout_seconds: float, on_chunk: Callable[[bytes], Awaitable[None]]
    ) -> tuple[str, Response]:
        """Send a GET request to the first of the seeds that answers and does not refuse, and pass its body to `take`.
        Returns the URL of that node and the answer. A started download is not repeated. Raises Refused and
        Unavailable."""
        self._loop.enter()
        error: Refused | Unavailable | None = None
        for url in self.discovery.seeds:
            found = await self._get_cluster(url)
            if isinstance(found, AttemptFailure | Refused):
                error = error or (found if isinstance(found, Refused) else Unavailable(found.reason))
                continue
            url = url if url in self.discovery.seeds else without_path(url)  # it may have moved
            try:
                exchange = Exchange("GET", url + path, self._headers, None, read_timeout_seconds)
                response = await self._transport.receive(exchange, on_chunk)
            except (NotSent, Lost) as failure:
                raise Unavailable(f"{url}: {failure}") from failure
            outcome = _classify_response(response, url)
            if isinstance(outcome, Response):
                return url, outcome
            error = outcome if isinstance(outcome, Refused) else Unavailable(outcome.reason)
        assert error is not None
        raise error

    async def connect(self, path: str, protocol: str) -> Socket:
        """Open a WebSocket to the leader, or to a node that knows it. Raises Refused and Unavailable."""
        self._loop.enter()
        timeout, reason = self.patience.timeout_seconds, "no answer"
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout if 0 < timeout < math.inf else None):
                # A WebSocket stays with one node for long, so ask for the current leader.
                await self.discovery.refresh()
                for delay in self.patience.delays():
                    if self._loop.is_closed:
                        reason = "the client was closed"
                        break
                    url = self.discovery.choose()
                    try:
                        found = await self._transport.connect(url + path, self._headers, protocol)
                        outcome = _classify_response(found, url) if isinstance(found, Response) else found
                    except (NotSent, Lost) as error:
                        outcome = AttemptFailure(str(error), maybe_applied=False)
                    if isinstance(outcome, Refused):
                        raise outcome
                    if not isinstance(outcome, Response | AttemptFailure):
                        return outcome
                    reason = (
                        outcome.reason if isinstance(outcome, AttemptFailure) else f"{url} answered {outcome.status}"
                    )
                    if not timeout:
                        break
                    self.discovery.record_failure(url)
                    await self.discovery.refresh()
                    await asyncio.sleep(delay)
        raise Unavailable(f"no node accepted the connection in time ({reason})")

    async def _attempt(
        self, request: ApiRequest, url: str, seconds: float, *, spread: bool = False
    ) -> Response | Refused | AttemptFailure:
        """Send the request once. Takes at most `seconds`, and at most `Patience.attempt_seconds`.

        spread: the node serves the request even if it does not lead."""
        if self._loop.is_closed:
            return _CLOSED
        timeout = min(self.patience.attempt_seconds + request.wait_seconds, seconds)
        headers = self._headers if request.body is None else self._body_headers
        if spread or self.discovery.needs_forwarding:
            headers = Headers({**headers, **FORWARD_HEADERS})
        if request.content_type != MSGPACK or request.accept != MSGPACK:
            headers = Headers({**headers, "Content-Type": request.content_type, "Accept": request.accept})
        exchange = Exchange(request.method, url + request.path, headers, request.body, timeout)
        try:
            if timeout < seconds and request.body is not None and len(request.body) > LARGE_BYTES:
                response = await self._send_large(exchange, url, seconds)
            else:
                response = await self._transport.send(exchange)
        except NotSent as error:
            reason = str(error) if url in self.discovery.seeds else f"{error} (the api_url of a node)"
            return AttemptFailure(reason, maybe_applied=False, untrusted=isinstance(error, Distrusted), connected=False)
        except Lost as error:
            is_plain = url.startswith("http:") and not self.discovery.has_responded(url)
            hint = " (if the node has a certificate, write https://)" if is_plain else ""
            return AttemptFailure(f"{url}: {error}{hint}", maybe_applied=True)
        # Other nodes than the leader answer some reads, but no changes.
        leads = response.status < 300 and not request.is_read
        self.discovery.record_response(url, response.headers.get(LEADER_HEADER), leads=leads)
        if (corrected := _corrected_url(response, url)) is not None:
            self.discovery.replace_seed(url, corrected)
            return AttemptFailure(f"{url} has a path too many", maybe_applied=False, leader=corrected)
        return _classify_response(response, url)

    async def _send_large(self, exchange: Exchange, url: str, seconds: float) -> Response:
        """Send a request that takes long if the nodes have slow links. Raises NotSent and Lost.

        After the timeout, continue to wait for at most `seconds`, as long as the node answers and knows a leader. The
        request is on its way there: sent again, it would only give that leader more to do."""
        sending = asyncio.ensure_future(self._transport.send(exchange._replace(timeout_seconds=seconds)))
        try:
            while not (await asyncio.wait([sending], timeout=exchange.timeout_seconds))[0]:
                cluster = await self._probe(url)
                if (cluster is None or cluster.leader is None) and not sending.done():
                    raise Lost("TimeoutError")
            return await sending
        finally:
            sending.cancel()

    async def _find_leader(self, failure: AttemptFailure, url: str, until: float) -> None:
        """Find the node for the next attempt, after `url` failed. Takes until loop time `until` at most."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                if failure.leader is None or not await self.discovery.follow_redirect(failure.leader):
                    if failure.busy is not None:  # a busy leader still leads
                        return
                    self.discovery.record_failure(url, connected=failure.connected)
                    await self.discovery.refresh()
                await self.probe_leader()

    async def probe_leader(self) -> None:
        """Look at a leader that has never answered, before a request waits for it: perhaps only nodes can reach its
        api_url."""
        leader = self.discovery.leader
        if leader is None or self.discovery.has_responded(leader):
            return
        await self._probe(leader)
        if not self.discovery.has_responded(leader):
            self.discovery.mark_unreachable(leader)

    async def _probe(self, url: str) -> Cluster | None:
        found = await self._get_cluster(url)
        return found if isinstance(found, Cluster) else None

    async def _get_cluster(self, url: str) -> Cluster | Refused | AttemptFailure:
        if self._loop.is_closed:
            return _CLOSED
        exchange = Exchange("GET", url + "/v1/cluster", self._headers, None, self.patience.look_seconds)
        try:
            response = await self._transport.send(exchange)
            self.discovery.record_response(url, None, leads=False)
            if (corrected := _corrected_url(response, url)) is not None:
                self.discovery.replace_seed(url, corrected)
                return await self._get_cluster(corrected)
            outcome = _classify_response(response, url)
            return outcome if not isinstance(outcome, Response) else msgspec.msgpack.decode(outcome.body, type=Cluster)
        except Distrusted as error:
            return AttemptFailure(str(error), maybe_applied=False, untrusted=True)
        except Exception:  # this may run in the background, where nobody would see the error
            return AttemptFailure(f"{url} does not answer", maybe_applied=False)


def _classify_response(response: Response, url: str) -> Response | Refused | AttemptFailure:
    if response.status < 300:
        return response
    if response.status in (307, 308):
        return AttemptFailure(f"{url} does not lead", maybe_applied=False, leader=_location(response))
    problem = _problem(response) or _foreign_problem(response, url)
    reason = f"{url} answered {response.status}: {problem.get('detail') or problem.get('title') or ''}".rstrip(": ")
    if response.status == 429:
        busy = Busy(response.status, problem)
        return AttemptFailure(
            reason, maybe_applied=False, retry_after_seconds=_retry_after_seconds(response), busy=busy, from_node=True
        )
    if response.status >= 500 and response.status != 507:
        return AttemptFailure(reason, maybe_applied=problem.get("applied") != "no", from_node=True)
    return error_for_refusal(response.status, problem)


def _corrected_url(response: Response, url: str) -> str | None:
    """Return the URL without its path if a node has nothing there. Else the path is that of a proxy."""
    corrected = without_path(url)
    if response.status != 404 or url == corrected or not str(_problem(response).get("type")).endswith("/not-found"):
        return None
    return corrected


def _problem(response: Response) -> dict[str, Any]:
    """Return the problem document. Empty if the answer has none, as that of another program."""
    kind = response.headers.get("Content-Type", "")
    decode = msgspec.msgpack.decode if "msgpack" in kind else msgspec.json.decode
    try:
        document = decode(response.body)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return {}
    return document if isinstance(document, dict) else {}


def _foreign_problem(response: Response, url: str) -> dict[str, Any]:
    """Return a problem document for the answer of another program than raftq."""
    server, to = response.headers.get("Server", "another program"), response.headers.get("Location")
    if response.status in (502, 503, 504):
        did = "refuses requests for now" if response.status == 503 else "got no answer from a node"
        return {"title": f"a proxy ({server}) {did}"}
    if not response.body:  # for example, that of a refused WebSocket
        return {}
    redirects = f" with a redirect to {to}" if to else ""
    return {"title": f"{url} is not a raftq node: {server} answered {response.status}{redirects}. Correct the URL"}


def _location(response: Response) -> str | None:
    location = response.headers.get("Location", "")
    try:
        return node_url(location) if "://" in location else None
    except ValueError:
        return None


def _retry_after_seconds(response: Response) -> float:
    try:
        return float(response.headers.get("Retry-After", 0))
    except ValueError:
        return 0.0


def _now() -> float:
    return asyncio.get_running_loop().time()
