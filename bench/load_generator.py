"""The load generator: a separate process with many connections to one node, each running a request script.

Without a rate, a connection starts its next operation when the previous one completes (a closed loop). With a rate,
operations are due on a fixed schedule (an open loop). If no connection is free, the operation waits, and its latency
counts from when it was due. So a pause of the cluster shows in every operation that it delayed.

The process uses sockets and epoll directly to save CPU, since it shares its cores with the cluster.
"""

import gc
import math
import multiprocessing
import random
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

#: Time at the start of a run that is excluded from rates and latencies.
WARMUP_SECONDS = 1.0
#: Source IP addresses. Thousands of connections need several, since each address has its own range of ports.
SOURCES = tuple(f"127.0.0.{number}" for number in range(1, 5))
SPAWN = multiprocessing.get_context("spawn")

#: After opening this many connections, wait until the node has accepted them, since its listen backlog is short.
_OPENING_MAX = 100


class RunningLoad:
    """Handle of a running load generator process whose connections are all open."""

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self.opened_seconds: float = self._receive()

    def stop(self) -> LoadResult:
        """Stop the load generator, and return its result."""
        self._pipe.send(None)
        return self.wait()

    def wait(self) -> LoadResult:
        """Wait until the load generator finishes, and return its result."""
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
    random_arrivals: bool = False,
) -> Iterator[RunningLoad]:
    """Run a load against the node at `url` until the `with` block exits.

    With a `rate` of 0, each connection sends as soon as it has a response. `sources` are the clients' IP addresses.
    With `random_arrivals`, operations are due as in a Poisson process, instead of at even intervals.
    """
    ours, theirs = SPAWN.Pipe()
    arguments = (theirs, url, script, connections, rate, seconds, sources, random_arrivals)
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
    """Run a load for `seconds` after the warm-up, and return its result. `options` are passed to `running`."""
    with running(url, script, connections=connections, seconds=WARMUP_SECONDS + seconds, **options) as load:
        result = load.wait()
    return result.between(result.began + WARMUP_SECONDS, result.ended)


def _serve(
    pipe: Pipe,
    url: str,
    script: Script,
    connections: int,
    rate: float,
    seconds: float,
    sources: Sequence[str],
    random_arrivals: bool,
) -> None:
    """Main function of the load generator process.

    Sends the parent the time taken to connect, and later the result. Keeps the connections open until the parent says
    stop.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    gc.disable()  # this process lives only for seconds
    start = time.monotonic()
    try:
        generator = LoadGenerator(url, script, connections, sources)
        pipe.send(time.monotonic() - start)
        pipe.send(generator.run(rate, seconds, pipe, random_arrivals=random_arrivals))
        pipe.recv()
    except (OSError, EOFError, BenchmarkError) as error:
        pipe.send(BenchmarkError(str(error) or type(error).__name__))


class Connection:
    """State of one connection, which runs at most one operation at a time."""

    __slots__ = ("conversation", "due", "index", "received", "sent", "socket", "unsent")

    def __init__(self, connection_index: int, script: Script) -> None:
        self.index = connection_index
        self.conversation = script(connection_index)
        self.socket: socket.socket
        #: When the current operation was due. None while the connection is free.
        self.due: float | None = None
        #: When the current operation was sent. It is later than `due` if no connection was free.
        self.sent = 0.0
        #: Unsent bytes of the request, and received bytes of the response.
        self.unsent = memoryview(b"")
        self.received = b""


class LoadGenerator:
    def __init__(self, url: str, script: Script, connections: int, sources: Sequence[str]) -> None:
        # Create the epoll object first, so that its descriptor is below 1024 and `select` can wait for it. The timeout
        # of `select` is more precise than that of epoll.
        self._poller = select.epoll()
        parts = urlsplit(url)
        self._address = (parts.hostname or "", parts.port or 80)
        self._script = script
        self._sources = sources
        self._open: dict[int, Connection] = {}
        self._free: list[Connection] = []
        self._finished = 0  # number of connections whose script has finished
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

    def run(self, rate: float, seconds: float, stop: Pipe, *, random_arrivals: bool = False) -> LoadResult:
        """Send requests until all scripts have finished or `seconds` have passed.

        With infinite `seconds`, run until a message arrives on the pipe `stop`, and still send the operations that were
        due before it.
        """
        self._poller.register(stop, select.EPOLLIN)
        result = self._result
        endless = seconds == math.inf
        interval = 1 / rate if rate else 0.0
        rand = random.Random(0)
        cpu = time.process_time()
        now = time.monotonic()
        result.closed = not rate
        result.began = now
        due = now
        self._end = now + seconds
        while (now < self._end or (endless and rate and due < self._end)) and self._finished < len(self._open):
            while self._free and due <= now:
                self._begin(self._free.pop(), due if rate else now)
                due += interval * rand.expovariate(1) if random_arrivals else interval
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
        source = self._sources[connection.index % len(self._sources)]
        connection.socket = socket.create_connection(self._address, RESPONSE_SECONDS_MAX, (source, 0))
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.socket.setblocking(False)
        connection.unsent = memoryview(b"")
        connection.received = b""
        self._open[connection.socket.fileno()] = connection
        self._poller.register(connection.socket, select.EPOLLIN)

    def _reconnect(self, connection: Connection) -> None:
        del self._open[connection.socket.fileno()]
        connection.socket.close()
        self._connect(connection)

    def _begin(self, connection: Connection, due: float) -> None:
        for data in connection.conversation:
            if isinstance(data, bytes):
                connection.due = due
                connection.sent = time.monotonic()
                self._send(connection, data)
                return
            self._reconnect(connection)
        self._finished += 1

    def _send(self, connection: Connection, data: bytes) -> None:
        try:
            sent = connection.socket.send(data)
        except OSError:
            return  # the connection was closed; the next read reports that
        if sent < len(data):
            connection.unsent = memoryview(data)[sent:]
            self._poller.modify(connection.socket, select.EPOLLIN | select.EPOLLOUT)

    def _receive(self, timeout_seconds: float, *, exact: bool = False) -> None:
        if exact and timeout_seconds > 0:
            select.select([self._poller], [], [], timeout_seconds)
        for number, event in self._poller.poll(0 if exact else max(timeout_seconds, 0)):
            connection = self._open.get(number)
            if connection is None:  # the event is from the stop pipe
                self._poller.unregister(number)
                self._end = time.monotonic()
                continue
            try:
                if event & select.EPOLLOUT:
                    connection.unsent = connection.unsent[connection.socket.send(connection.unsent) :]
                    if not connection.unsent:
                        self._poller.modify(connection.socket, select.EPOLLIN)
                if event & ~select.EPOLLOUT:
                    self._on_data(connection, connection.socket.recv(1 << 16))
            except OSError as error:
                self._on_connection_lost(connection, type(error).__name__)

    def _on_data(self, connection: Connection, data: bytes) -> None:
        if not data:
            self._on_connection_lost(connection, "closed")
            return
        connection.received += data
        while size := complete_length(connection.received):
            response = connection.received[:size]
            connection.received = connection.received[size:]
            if connection.due is None or connection.unsent:
                self._on_connection_lost(connection, f"{response[9:12].decode()} too early")
            else:
                self._on_response(connection, connection.due, response)

    def _on_response(self, connection: Connection, due: float, response: bytes) -> None:
        status = response[9:12] if response.startswith(b"HTTP") else b"200"
        if status[0] in b"12":
            step = connection.conversation.send(response)
            if isinstance(step, bytes):
                if step:
                    self._send(connection, step)
                return
            done = step or Done()
        else:
            connection.conversation = self._script(connection.index)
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
        """Reconnect after a connection broke.

        It counts as an error only during an operation, since the node may close idle connections.
        """
        if connection.due is not None:
            self._result.errors[why] += 1
            connection.due = None
            self._free.append(connection)
        connection.conversation = self._script(connection.index)
        self._reconnect(connection)
