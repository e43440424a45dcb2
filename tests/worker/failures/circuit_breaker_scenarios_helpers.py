import asyncio
import functools
import random
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from raftq import Worker
from tests.worker import virtual_time
from tests.worker.helpers import QUEUE, at_work
from tests.worker.virtual_time import MemoryClient, now, until

CALL_SECONDS = 0.02


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    def run(**arguments: Any) -> None:
        state = random.getstate()
        random.seed(1)  # for the jitter of retries
        try:
            virtual_time.run(test(**arguments))
        finally:
            random.setstate(state)

    return functools.update_wrapper(run, test)


class Scenario:
    """A queue whose jobs fail if their body is `poison`, their worker is sick, or they end within `outage`."""

    def __init__(self, outage: tuple[float, float] = (0, 0)) -> None:
        self.queue, self.outage = MemoryClient(), outage
        self.failed_at: list[float] = []

    def worker(self, *, is_sick: bool = False, **options: Any) -> Worker:
        worker = Worker(self.queue, retries=3, circuit_breaker_seconds=30)

        @worker.handler(QUEUE, **options)
        async def sync(body: str) -> None:
            await asyncio.sleep(CALL_SECONDS)
            if is_sick or body == "poison" or self.outage[0] <= now() < self.outage[1]:
                self.failed_at.append(now())
                raise ConnectionError("503")

        return worker

    @asynccontextmanager
    async def running(self, *workers: Worker) -> AsyncIterator[None]:
        """Run the workers during the block, and then until the queue is empty."""
        async with self.queue, AsyncExitStack() as stack:
            for worker in workers:
                await stack.enter_async_context(at_work(worker))
            yield
            await until(lambda: all(message.state in ("acked", "dead") for message in self.queue.messages))

    async def trickle(self, messages: int, interval_seconds: float) -> None:
        for _ in range(messages):
            self.queue.add("good")
            await asyncio.sleep(interval_seconds)

    @property
    def dead(self) -> list[str]:
        return [message.body for message in self.queue.having("dead")]

    def ended_at(self, body: str) -> float:
        return max(message.ended_at for message in self.queue.messages if message.body == body)
