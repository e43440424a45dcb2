"""The first attempt of a request, which its caller sends itself, from a thread or a task.

The caller accepts only a prompt and plain success. Otherwise `RequestSender` adopts the attempt, and reads its response
in the event loop. So this module decides nothing about retries or failover, and never sends a request twice.
"""

import asyncio
import threading
import time
from collections.abc import Callable

from raftq.client.connection.api_request import ApiRequest
from raftq.client.connection.http import plain_http
from raftq.client.connection.http.direct_connection import DirectConnection
from raftq.client.connection.http.direct_waits import SocketWait
from raftq.client.connection.http.traffic import Traffic
from raftq.client.connection.http.transport import Lost, Response
from raftq.client.connection.nodes.failure_detector import Abandoned
from raftq.client.connection.request_retries import RequestSender
from raftq.client.connection.response_outcomes import CLUSTER_HEADER, LEADER_HEADER, is_msgpack

#: How long the caller waits by itself. The failure detector starts that much later.
WAIT_SECONDS = 0.05
#: How long the event loop waits for the caller, which may be stuck in a signal handler or a blocked event loop.
HANDOVER_SECONDS = 0.5


class DirectAttempt:
    """Implements `BegunAttempt`. It owns the locked connection until `end` or `finish`."""

    def __init__(self, sender: RequestSender, url: str, connection: DirectConnection, request: ApiRequest) -> None:
        self.request = request
        self.attempt_id, self._headers = sender.begin_direct()
        self.url = url
        self.began_at = time.time()
        #: Set in the event loop once the caller no longer waits on the socket.
        self.handed_over = asyncio.Event()
        self._sender = sender
        self._connection = connection
        #: Held by the caller while it writes or reads, and forever if it is interrupted there, since bytes may be lost.
        #: The event loop takes the lock to adopt the connection. Nobody waits for it.
        self._io_lock = threading.Lock()
        self._io_lock.acquire()

    async def send(self, socket_wait: Callable[[DirectConnection], SocketWait]) -> bytes | None:
        """In the caller: return the body of a plain success, or None if the event loop must continue."""
        connection = self._connection
        connection.send_request(
            self.request.method, self.url + self.request.path, self._headers, self.request.body or b""
        )
        deadline = time.monotonic() + WAIT_SECONDS
        responses = connection.parser.responses
        wait = socket_wait(connection)
        with wait:
            while not responses and connection.awaits_response:
                seconds = deadline - time.monotonic()
                if seconds <= 0:
                    break
                self._io_lock.release()
                has_data = await wait.for_data(seconds)
                if not self._io_lock.acquire(blocking=False):
                    return None
                connection.read_available()  # also after a timeout: a loop that was blocked may run its timers first
                if not has_data:
                    break

        response = responses[0] if responses else None  # it stays there for the event loop, until `end`
        self._io_lock.release()
        if response is None or not self._is_plain_success(response):
            return None
        return response.body

    def _is_plain_success(self, response: plain_http.PlainResponse) -> bool:
        """Return whether the client has nothing to learn from the response, apart from its body."""
        headers = response.headers
        names_other_leader = LEADER_HEADER in headers and headers[LEADER_HEADER] != self.url
        names_other_members = headers.get(CLUSTER_HEADER) != self._headers.get(CLUSTER_HEADER)
        has_news = names_other_leader or (names_other_members and CLUSTER_HEADER in headers)
        is_plain = response.is_reusable and not has_news and not headers.cookies
        return is_plain and response.status in (200, 201) and is_msgpack(response.body)

    def end(self) -> None:
        """In the caller, once the event loop can no longer adopt the attempt."""
        self._sender.end_direct(self.attempt_id)
        del self._connection.parser.responses[:1]  # a further response must keep the connection from being reused
        self._connection.release()

    async def finish(self, traffic: Traffic, seconds: float, on_unusual_response: Callable[[], None]) -> Response:
        """In the event loop: return the response. Raises Lost."""
        try:
            await self._take_over()  # even after the call's timeout, since its response may have arrived
            deadline = asyncio.get_running_loop().time() + seconds
            response = await self._connection.finish(traffic, deadline, on_unusual_response)
        except OSError as error:
            raise Lost(str(error) or type(error).__name__) from error
        return Response(response.status, response.headers, response.body)

    async def _take_over(self) -> None:
        timer = asyncio.get_running_loop().call_later(HANDOVER_SECONDS, self.handed_over.set)
        try:
            await self.handed_over.wait()
        finally:
            timer.cancel()
        if not self._io_lock.acquire(blocking=False):
            self._connection.expire()
            raise Abandoned("the calling thread was interrupted")
