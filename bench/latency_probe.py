"""A client that sends one request at a time to its own queue, to measure how other clients' load affects its latency.

A cycle is a long poll, an enqueue that wakes the poll, and an ack. Each request is timed from when it could be sent;
the poll is timed from the enqueue. A refused request is retried after its Retry-After, and that wait counts as latency.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field

import msgspec

from raftq.bench import request_scripts
from raftq.bench.connection import Access, BenchmarkError, Connection, Request

#: Source IP address that no other client uses.
SOURCE = "127.0.0.9"
WAIT_SECONDS = 20


@dataclass
class QuietClientResult:
    """Latencies and failures of one client."""

    milliseconds: list[float] = field(default_factory=list)
    refusals: int = 0
    #: Number of poll-enqueue-ack cycles that failed, for example because the leader changed.
    failed_cycles: int = 0


class QuietClient:
    """Uses two connections to the leader, one of them for the long poll. Reconnects when the leader changes."""

    def __init__(self, leader: Callable[[], str], queue: str, access: Access | None = None) -> None:
        self._leader = leader
        self._access = access
        self._path = f"/v1/queues/{queue}"
        self.result = QuietClientResult()

    def run(self, seconds: float) -> QuietClientResult:
        """Repeat the poll-enqueue-ack cycle for `seconds`, and until at least one cycle has completed."""
        end = time.monotonic() + seconds
        completed = 0
        while time.monotonic() < end or not completed:
            try:
                with ExitStack() as stack:
                    polling, requesting = (
                        stack.enter_context(Connection(self._leader(), self._access, source=SOURCE)) for _ in range(2)
                    )
                    while time.monotonic() < end or not completed:
                        self._cycle(polling, requesting)
                        completed += 1
            except OSError, BenchmarkError:
                self.result.failed_cycles += 1
        return self.result

    def _cycle(self, polling: Connection, requesting: Connection) -> None:
        lease: Request = ("POST", f"{self._path}/lease", {"wait_seconds": WAIT_SECONDS})
        polling.send(*lease)
        start = time.monotonic()
        self._request(requesting, start, ("POST", f"{self._path}/messages", request_scripts.messages()))
        leased = msgspec.json.decode(self._receive_response(polling, start, lease))
        receipts = [message["receipt"] for message in leased["messages"]]
        self._request(requesting, time.monotonic(), ("POST", f"{self._path}/ack", {"receipts": receipts}))

    def _request(self, connection: Connection, start: float, request: Request) -> None:
        connection.send(*request)
        self._receive_response(connection, start, request)

    def _receive_response(self, connection: Connection, start: float, request: Request) -> bytes:
        """Return the body of the response, resending the request after each 429 and each empty lease."""
        while True:
            response = connection.receive()
            if response.status == 429:
                self.result.refusals += 1
                time.sleep(float(response.header("retry-after") or "nan"))
            elif response.status >= 300:
                raise BenchmarkError(f"the quiet client was answered {response}")
            elif response.body != b'{"messages":[]}':
                self.result.milliseconds.append((time.monotonic() - start) * 1e3)
                return response.body
            connection.send(*request)
