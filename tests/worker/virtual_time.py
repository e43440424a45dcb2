"""Runs real workers in virtual time: an event loop that jumps to its next timer, and a client with a queue in memory.

Handlers must be async, since the loop does not wait for threads.
"""

import asyncio
import heapq
import math
import selectors
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import Mock, patch

from raftq.client.client import AsyncClient
from raftq.client.models import LeasedMessage, QueueCancellations, Settled
from raftq.worker import failed_frames

#: Duration of each request.
LATENCY_SECONDS = 0.002


class _JumpingSelector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "all tasks wait for each other"
        self.now += timeout
        assert self.now < 3600, "the test does not end"
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        return self._jumping.now

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        return super().call_at(when, self._run_timer, when, callback, *args, context=context)

    def _run_timer(self, when: float, callback: Callable[..., object], *args: Any) -> None:
        """asyncio runs a timer up to a nanosecond early. Unlike a real clock, this one stands still in a busy loop."""
        self._jumping.now = max(self._jumping.now, when)
        callback(*args)


def run(test: Coroutine[Any, Any, None]) -> None:
    # The budget of garbage collections follows the real clock, so their timers would differ from run to run.
    with (
        patch.object(failed_frames, "collector", Mock(paused_seconds=lambda: 0.0)),
        asyncio.Runner(loop_factory=_VirtualLoop, debug=False) as runner,
    ):
        runner.run(test)


def now() -> float:
    return asyncio.get_running_loop().time()


@dataclass
class Stored:
    body: Any
    attributes: dict[str, Any] = field(default_factory=dict)
    state: str = "ready"
    deliveries: int = 0
    failures: int = 0
    #: When the message was acked or rejected.
    ended_at: float = math.inf


class MemoryClient(AsyncClient):
    """A client of one queue with a dead-letter queue. As on a node, a returned message takes its old position."""

    def __init__(self) -> None:
        super().__init__("http://127.0.0.1:1")
        self.messages: list[Stored] = []
        self._ready: list[int] = []
        self._has_ready = asyncio.Event()

    def add(self, *bodies: Any, **attributes: Any) -> None:
        for body in bodies:
            self.messages.append(Stored(body, attributes))
            self._make_ready(len(self.messages) - 1)

    def having(self, state: str) -> list[Stored]:
        return [message for message in self.messages if message.state == state]

    def _make_ready(self, number: int) -> None:
        self.messages[number].state = "ready"
        heapq.heappush(self._ready, number)
        self._has_ready.set()

    async def lease(self, queue: str, **options: Any) -> list[LeasedMessage]:
        await asyncio.sleep(LATENCY_SECONDS)
        try:
            async with asyncio.timeout(options["wait_seconds"]):
                while not self._ready:
                    self._has_ready.clear()
                    await self._has_ready.wait()
        except TimeoutError:
            return []
        return [self._lease(heapq.heappop(self._ready)) for _ in range(min(options["max"], len(self._ready)))]

    async def _lease_with_ack(
        self, queue: str, receipts: Sequence[str], on_acked: Any, **options: Any
    ) -> list[LeasedMessage]:
        on_acked(await self._settle(queue, "ack", receipts))
        return [self._lease(heapq.heappop(self._ready)) for _ in range(min(options["max"], len(self._ready)))]

    async def _cancellations(self, cursors: Mapping[str, int], wait_seconds: float) -> list[QueueCancellations]:
        await asyncio.sleep(wait_seconds)
        return []

    def _lease(self, number: int) -> LeasedMessage:
        stored = self.messages[number]
        stored.state, stored.deliveries = "leased", stored.deliveries + 1
        fields = {name: getattr(stored, name) for name in ("body", "attributes", "deliveries", "failures")}
        return LeasedMessage(id=f"1-0-{number}", receipt=str(number), fence=1, priority=0, enqueued_at_ms=0, **fields)

    async def _settle(
        self, queue: str, verb: str, receipts: Sequence[str], options: Mapping[str, Any] | None = None, **_: Any
    ) -> list[Settled]:
        await asyncio.sleep(LATENCY_SECONDS)
        for number in map(int, receipts):
            stored = self.messages[number]
            if verb in ("ack", "reject"):
                stored.state, stored.ended_at = "acked" if verb == "ack" else "dead", now()
            elif verb != "extend":
                stored.state, stored.failures = "delayed", stored.failures + (verb == "nack")
                delay = (options or {}).get("delay_seconds") or 0
                asyncio.get_running_loop().call_later(delay, self._make_ready, number)
        return [Settled(receipt=receipt, status="done") for receipt in receipts]

    async def _queue_details(self, queue: str, *_: Any, **__: Any) -> Any:
        return {"name": queue, "dead_letter_queue": "dead", "max_failures": None}

    async def stats(self, *_: Any, **__: Any) -> Any:
        states = [message.state for message in self.messages]
        return {state: states.count(state) for state in ("ready", "delayed", "leased")} | {"totals": {"expired": 0}}

    async def causes(self, *_: Any, **__: Any) -> Any:
        return []


async def until(condition: Callable[[], Any]) -> None:
    while not condition():
        await asyncio.sleep(0.1)
