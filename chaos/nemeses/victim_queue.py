"""A queue that a nemesis creates in order to harm it. Its messages are in the history, so the checkers cover them."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from raftq.chaos.checkers.workload import VICTIM, Op, unique_keys
from raftq.chaos.clients import Client, drain_queue
from raftq.chaos.nemeses.nemesis import NemesisContext
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import NotApplied, OutcomeUnknown

#: Timeout for each step of a fault and of the recovery from it.
STEP_SECONDS: Final = 180.0
#: One attempt may take longer than the workload's, so that a fault also gets ahead on a slow machine.
_PATIENCE: Final = Patience(timeout_seconds=5.0, attempt_seconds=5.0, look_seconds=0.5, max_delay_seconds=0.2)


async def retry_until(what: str, done: Callable[[], Awaitable[object]]) -> None:
    """Call `done` until it returns a true value. Raises TimeoutError with the last error of a request."""
    failure: object = "no request failed"
    with suppress(TimeoutError):
        async with asyncio.timeout(STEP_SECONDS):
            while True:
                try:
                    if await done():
                        return
                except (NotApplied, OutcomeUnknown) as error:
                    failure = error
                await asyncio.sleep(0.1)
    raise TimeoutError(f"not within {STEP_SECONDS:.0f} s: {what}; {failure}")


class VictimQueue:
    def __init__(self, name: str, client: Client) -> None:
        self.name = name
        self._client = client
        #: For requests that the history does not record.
        self.api = client.client
        #: The bodies of the messages whose enqueue has succeeded.
        self.acknowledged: list[str] = []
        self._keys = unique_keys(name)

    async def enqueue(self, count: int, **options: Any) -> bool:
        """Try once to enqueue messages, and return whether that has succeeded."""
        keys = [f"{next(self._keys)}." for _ in range(count)]  # with the dot, no key is a part of another
        result = await self._client.invoke(Op("enqueue", self.name, {"messages": [{"key": k} | options for k in keys]}))
        self.acknowledged += keys if result.outcome == "ok" else []
        return result.outcome == "ok"

    async def lease(self, count: int, seconds: float, *, then: str | None = None) -> None:
        """Try once to lease messages, and to settle them with the operation `then`."""
        leased = await self._client.invoke(Op("lease", self.name, {"max": count, "lease_seconds": seconds}))
        if then and (receipts := [message["receipt"] for message in leased.messages]):
            await self._client.invoke(Op(then, self.name, {"receipts": receipts}))

    async def drain(self) -> None:
        async def is_empty() -> bool:
            return not await drain_queue(self._client, self.name)

        await retry_until(f"{self.name} is empty", is_empty)


@asynccontextmanager
async def victim_queue(context: NemesisContext, name: str) -> AsyncIterator[VictimQueue]:
    """Create a queue with 200 messages, and ack all its messages after the `with` block. Raises TimeoutError."""
    client = context.new_client(VICTIM, _PATIENCE)
    try:
        victim = VictimQueue(name, client)
        await retry_until(f"{name} has messages", lambda: victim.enqueue(200))
        yield victim
        await victim.drain()
    finally:
        await client.close()
