"""The programs of the workload `transfers`: small bodies and bodies of 1 MiB, through a worker and through streams.

They use the library's default timeouts. `checkers/transfers.py` judges the recorded operations.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

from raftq.chaos.checkers.transfers import QUEUES, STREAMED, WORKED
from raftq.chaos.checkers.workload import unique_keys
from raftq.chaos.programs import Programs
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import NotApplied, OutcomeUnknown
from raftq.client.models import LeasedMessage, NewMessage
from raftq.client.operations.stream import Stream
from raftq.worker.worker import Worker

#: The first word of a producer's name -> the size of its bodies, and its pause between two enqueues.
_BODY_BYTES: Final = {"small": 200, "large": 1 << 20}
_PAUSE_SECONDS: Final = {"small": 0.02, "large": 5.0}
_RECONNECT_SECONDS: Final = 0.2
_CREDIT: Final = 20


class Transfers(Programs):
    async def run(self, drain_seconds: float) -> None:
        async with self._client() as client, asyncio.TaskGroup() as group:
            worker = Worker(client)

            @worker.handler(WORKED)
            async def handle(message: Delivery) -> None:
                await self._record_job("worker", WORKED, message)

            group.create_task(worker.run(signals=False))
            subscriber = group.create_task(self._keep_streaming(self._subscribe))
            await asyncio.gather(*map(self._send_requests, _BODY_BYTES), *map(self._send_on_streams, _BODY_BYTES))

            await asyncio.gather(*(self._wait_until_empty(client, queue, drain_seconds) for queue in QUEUES))
            subscriber.cancel()
            worker.stop()

    async def _send_requests(self, size: str) -> None:
        keys = unique_keys(f"{size}-requests")
        async with self._client() as client:
            while not self._is_stopping():
                await self._send(size, WORKED, keys, client.queue(WORKED).enqueue)

    async def _send_on_streams(self, size: str) -> None:
        await self._keep_streaming(partial(self._send_on_stream, size, unique_keys(f"{size}-stream")))

    async def _send_on_stream(self, size: str, keys: Iterator[str], stream: Stream) -> None:
        while not self._is_stopping():
            if not await self._send(size, STREAMED, keys, lambda body: stream.enqueue(STREAMED, NewMessage(body=body))):
                raise OutcomeUnknown("the enqueue has failed, so the stream may have ended")

    async def _send(
        self, size: str, queue: str, keys: Iterator[str], enqueue: Callable[[bytes], Awaitable[Any]]
    ) -> bool:
        """Enqueue one message, and pause. Return whether the enqueue has succeeded."""
        key = next(keys)
        call = asyncio.ensure_future(enqueue(_body(key)))
        await self._record(f"{size}-{queue}", "submit", queue, call, key=key)

        await asyncio.sleep(_PAUSE_SECONDS[size])
        return call.exception() is None

    async def _subscribe(self, stream: Stream) -> None:
        async with asyncio.TaskGroup() as acks:
            async for message in await stream.subscribe(STREAMED, credit=_CREDIT):
                await self._record_job("subscriber", STREAMED, message)
                acks.create_task(stream.ack(STREAMED, [message.receipt]))

    async def _keep_streaming(self, use: Callable[[Stream], Awaitable[None]]) -> None:
        """Call `use` with a new stream after each failure, until it returns."""
        async with self._client() as client:
            while True:
                try:
                    async with client.stream() as stream:
                        await use(stream)
                        return
                except* NotApplied, OutcomeUnknown:
                    await asyncio.sleep(_RECONNECT_SECONDS)

    async def _record_job(self, name: str, queue: str, message: Delivery | LeasedMessage) -> None:
        key = message.body.partition(b" ")[0].decode(errors="replace")
        if message.body != _body(key):
            key += ", with a changed body"
        await self._record(name, "job", queue, asyncio.sleep(0), key=key, id=message.id, failures=message.failures)


def _body(key: str) -> bytes:
    """Return the key, and a padding that follows from the key and does not compress."""
    size = _BODY_BYTES.get(key.partition("-")[0], 0)
    body = f"{key} ".encode() + random.Random(key).randbytes(size)
    return body[:size]
