"""Makes the load: connections to one node, each of which has a conversation, in a process of its own.

Without a rate, a connection begins the next piece of work once the last one is complete (a closed loop). With a rate,
pieces are due whether or not others are complete (an open loop). If no connection is free then, the piece waits, and
its latency counts from when it was due. So a pause of the cluster shows in every piece that it delayed.

The process uses sockets and epoll directly, since it shares its cores with the cluster.
"""

from __future__ import annotations

import gc
import math
import multiprocessing
import resource
import select
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection as Pipe
from typing import Any
from urllib.parse import urlsplit

from raftq.bench.connection import RESPONSE_SECONDS_MAX, BenchmarkError, complete_length, encode_request
from raftq.bench.load_result import LoadResult
from raftq.bench.request_scripts import Done, Script

#: Time at the beginning that rates and latencies leave out.
WARMUP_SECONDS = 1.0
#: Addresses for thousands of connections, each of which has its own ports.
SOURCES = tuple(f"127.0.0.{number}" for number in range(1, 5))
SPAWN = multiprocessing.get_context("spawn")

#: Connections that are opened before the node must have accepted them, since its backlog is short.
_OPENING_MAX = 100


class RunningLoad:
    """A load that runs, with all its connections open."""

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self.opened_seconds: float = self._receive()

    def stop(self) -> LoadResult:
        """Stop the load, and return what it saw."""
        self._pipe.send(None)
        return self.wait()

    def wait(self) -> LoadResult:
        """Wait until the load ends by itself, and return what it saw."""
        result: LoadResult = self._receive()
        return result

    def _receive(self) -> Any:
        try:
            received = self._pipe.recv()
        except EOFError:
            raise BenchmarkError("the load died") from None
        if isinstance(received, BenchmarkError):
            raise received
        return received


@contextmanager
def running(
    url: str,
    script: Script,
    *,
    connections: int,
    rate: float = 0.0,
    seconds: float = math.inf,
    sources: Sequence[str] = SOURCES[:1],
) -> Iterator[RunningLoad]:
    """Run a load on the node at `url` until the end of the block. With a `rate` of 0, it sends as fast as requests are
    answered. `sources` are the addresses of the clients."""
    ours, theirs = SPAWN.Pipe()
    arguments = (theirs, url, script, connections, rate, seconds, sources)
    process = SPAWN.Process(target=_serve, args=arguments, daemon=True)
    process.start()
    theirs.close()
    try:
        yield RunningLoad(ours)
    finally:
        process.kill()
        process.join()
        ours.close()


def run_load(url: str, script: Script, *, connections: int, seconds: float, **options: Any) -> LoadResult:
    """Run a load for `seconds` after the warm-up. The options are those of `running`."""
    with running(url, script, connections=connections, seconds=WARMUP_SECONDS + seconds, **options) as load:
        result = load.wait()
    return result.between(result.began + WARMUP_SECONDS, result.ended)


def _serve(
    pipe: Pipe, url: str, script: Script, connections: int, rate: float, seconds: float, sources: Sequence[str]
) -> None:
    """Tell the parent how long it took to connect, and then what the load saw. Keep the connections until it says
    stop."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    gc.disable()  # it lives for seconds
    start = time.monotonic()
    try:
        generator = LoadGenerator(url, script, connections, sources)
        pipe.send(time.monotonic() - start)
        pipe.send(generator.run(rate, seconds, pipe))
        pipe.recv()
    except (OSError, EOFError, BenchmarkError) as error:
        pipe.send(BenchmarkError(str(error) or type(error).__name__))


class Connection:
    """A connection with at most one piece of work at a time."""

    __slots__ = ("answer", "due", "left", "place", "sent", "socket", "talk")

    def __init__(self, connection_index: int, script: Script) -> None:
        self.place, self.talk = connection_index, script(connection_index)
        self.socket: socket.socket
        #: When the current piece was due. None while there is none.
        self.due: float | None = None
        #: When it was sent: later than `due` if no connection was free.
        self.sent = 0.0
        #: Unsent bytes of the request, and received bytes of the answer.
        self.left, self.answer = memoryview(b""), b""


class LoadGenerator:
    def __init__(self, url: str, script: Script, connections: int, sources: Sequence[str]) -> None:
        # Created first to get a low descriptor: `select` can wait for it only below 1024, and is more exact than epoll.
        self._poller = select.epoll()
        parts = urlsplit(url)
        self._address, self._script, self._sources = (parts.hostname or "", parts.port or 80), script, sources
        self._open: dict[int, Connection] = {}
        self._free: list[Connection] = []
        self._finished = 0  # connections whose conversation has ended
        self._end = math.inf
        self._result = LoadResult()
        for connection_index in range(connections):
            connection = Connection(connection_index, script)
            self._connect(connection)
            self._free.append(connection)
            if connection_index % _OPENING_MAX == _OPENING_MAX - 1:
                connection.socket.setblocking(True)
                connection.socket.sendall(encode_request("GET", "/healthz"))
                connection.socket.recv(1 << 16)
                connection.socket.setblocking(False)

    def run(self, rate: float, seconds: float, stop: Pipe) -> LoadResult:
        """Send until all conversations have ended or `seconds` have passed. An endless load runs until something
        arrives at `stop`, and sends what was due until then."""
        self._poller.register(stop, select.EPOLLIN)
        result, endless, interval = self._result, seconds == math.inf, 1 / rate if rate else 0.0
        cpu, now = time.process_time(), time.monotonic()
        result.closed, result.began, due = not rate, now, now
        self._end = now + seconds
        while (now < self._end or (endless and rate and due < self._end)) and self._finished < len(self._open):
            while self._free and due <= now:
                self._begin(self._free.pop(), due if rate else now)
                due += interval
            next_due = due if self._free else math.inf
            self._receive(min(next_due, self._end, now + 1) - time.monotonic(), exact=bool(rate))
            now = time.monotonic()
        result.ended = min(self._end, now)
        result.unsent = max(round((self._end - due) * rate), 0) if rate else 0
        while (busy := len(self._open) - len(self._free) - self._finished) and now < self._end + RESPONSE_SECONDS_MAX:
            self._receive(1.0)
            now = time.monotonic()
        if busy:
            result.errors["no answer"] += busy
        result.cores = (time.process_time() - cpu) / (now - result.began)
        return result

    def _connect(self, connection: Connection) -> None:
        source = self._sources[connection.place % len(self._sources)]
        connection.socket = socket.create_connection(self._address, RESPONSE_SECONDS_MAX, (source, 0))
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.socket.setblocking(False)
        connection.left, connection.answer = memoryview(b""), b""
        self._open[connection.socket.fileno()] = connection
        self._poller.register(connection.socket, select.EPOLLIN)

    def _reconnect(self, connection: Connection) -> None:
        del self._open[connection.socket.fileno()]
        connection.socket.close()
        self._connect(connection)

    def _begin(self, connection: Connection, due: float) -> None:
        for data in connection.talk:
            if isinstance(data, bytes):
                connection.due, connection.sent = due, time.monotonic()
                self._send(connection, data)
                return
            self._reconnect(connection)
        self._finished += 1

    def _send(self, connection: Connection, data: bytes) -> None:
        try:
            sent = connection.socket.send(data)
        except OSError:
            return  # it was closed, which is read as such
        if sent < len(data):
            connection.left = memoryview(data)[sent:]
            self._poller.modify(connection.socket, select.EPOLLIN | select.EPOLLOUT)

    def _receive(self, timeout_seconds: float, *, exact: bool = False) -> None:
        if exact and timeout_seconds > 0:
            select.select([self._poller], [], [], timeout_seconds)
        for number, event in self._poller.poll(0 if exact else max(timeout_seconds, 0)):
            connection = self._open.get(number)
            if connection is None:  # the parent says stop
                self._poller.unregister(number)
                self._end = time.monotonic()
                continue
            try:
                if event & select.EPOLLOUT:
                    connection.left = connection.left[connection.socket.send(connection.left) :]
                    if not connection.left:
                        self._poller.modify(connection.socket, select.EPOLLIN)
                if event & ~select.EPOLLOUT:
                    self._on_data(connection, connection.socket.recv(1 << 16))
            except OSError as error:
                self._on_connection_lost(connection, type(error).__name__)

    def _on_data(self, connection: Connection, data: bytes) -> None:
        if not data:
            self._on_connection_lost(connection, "closed")
            return
        connection.answer += data
        while size := complete_length(connection.answer):
            response, connection.answer = connection.answer[:size], connection.answer[size:]
            if connection.due is None or connection.left:
                self._on_connection_lost(connection, f"{response[9:12].decode()} too early")
            else:
                self._on_response(connection, connection.due, response)

    def _on_response(self, connection: Connection, due: float, response: bytes) -> None:
        status = response[9:12] if response.startswith(b"HTTP") else b"200"
        if status[0] in b"12":
            step = connection.talk.send(response)
            if isinstance(step, bytes):
                if step:
                    self._send(connection, step)
                return
            done = step or Done()
        else:
            connection.talk = self._script(connection.place)
            is_refused = status == b"429" and b"\r\nRetry-After: " in response
            if not is_refused:
                self._result.errors[status.decode()] += 1
            done = Done(0, int(is_refused))
        now = time.monotonic()
        if done.messages:
            self._result.done.append((due, connection.sent, now, done.messages))
        if done.refused:
            self._result.refused.append((due, connection.sent, now, done.refused))
        if done.steps:
            self._result.steps.append(done.steps)
        connection.due = None
        self._free.append(connection)

    def _on_connection_lost(self, connection: Connection, why: str) -> None:
        """Replace a broken connection. A free one may be closed by the node."""
        if connection.due is not None:
            self._result.errors[why] += 1
            connection.due = None
            self._free.append(connection)
        connection.talk = self._script(connection.place)
        self._reconnect(connection)
