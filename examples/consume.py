"""Three kinds of consumers: their work succeeds, fails permanently, or fails temporarily.

    python -m examples.consume succeed --workers 4
    python -m examples.consume reject
    python -m examples.consume retry

Each consumer prints what it does with every message. After SIGTERM or Ctrl-C it finishes its leased messages.
"""

import argparse
import asyncio
import signal
import time
from collections.abc import Awaitable, Callable, Sequence

from examples.queues import define
from raftq import AsyncClient, LeasedMessage, OutcomeUnknown, Settled, Unavailable

Work = Callable[[LeasedMessage], Awaitable[None]]

#: How long a lease request waits for a message. An idle worker takes up to this long to stop.
WAIT_SECONDS = 1.0


class PermanentError(Exception):
    """The work can never succeed. The message is dead-lettered at once, with this text as the reason."""


async def succeed(_message: LeasedMessage) -> None: ...


async def reject(message: LeasedMessage) -> None:
    raise PermanentError(f"nobody knows what to do with {message.body!r}")


async def retry(_message: LeasedMessage) -> None:
    raise ConnectionError("the other side does not answer")


class Consumer:
    """Leases messages, and settles each by the result of its work: it acks after a return, rejects after a
    PermanentError, and nacks after any other error. An ack shares its request with the next lease. For several
    workers, call `run` concurrently."""

    def __init__(self, client: AsyncClient, queue: str, work: Work) -> None:
        self._client = client
        self._queue = queue
        self._work = work
        self._stopping = False
        #: Message id -> time of its last failure.
        self._seen: dict[str, float] = {}

    async def run(self, *, until_empty: bool) -> None:
        finished: list[LeasedMessage] = []
        while finished or not self._stopping:
            to_ack = finished
            finished = []
            try:
                messages = await self._ack_and_lease(to_ack)
                finished = [message for message in messages if await self._handle(message)]
                if not messages and until_empty and await self._is_empty():
                    return
            except (Unavailable, OutcomeUnknown) as error:
                # If the lease or the ack failed, the message is delivered again.
                print(f"continuing after an error: {error}", flush=True)

    def stop(self) -> None:
        self._stopping = True

    async def _ack_and_lease(self, finished: list[LeasedMessage]) -> list[LeasedMessage]:
        receipts = [message.receipt for message in finished]
        if self._stopping:
            self._report(finished, await self._client.ack(self._queue, receipts))
            return []
        messages = await self._client.lease(self._queue, wait_seconds=WAIT_SECONDS, ack=receipts)
        self._report(finished, messages.acked)
        return messages

    async def _handle(self, message: LeasedMessage) -> bool:
        """Return whether the work has succeeded, so that the message must be acked."""
        try:
            await self._work(message)
        except PermanentError as error:
            self._print(message, f"rejected: {error}")
            settled = await self._client.reject(self._queue, [message.receipt], reason=str(error))
        except Exception as error:
            self._print(message, f"failure {message.failures + 1}{self._gap(message)}, nacked: {error}")
            settled = await self._client.nack(self._queue, [message.receipt])
        else:
            self._print(message, "acked")
            return True
        self._report([message], settled)
        return False

    def _report(self, messages: list[LeasedMessage], results: Sequence[Settled]) -> None:
        for message, result in zip(messages, results, strict=True):
            if result.status == "gone":
                self._print(message, "too late: its lease has expired")

    def _gap(self, message: LeasedMessage) -> str:
        now = time.monotonic()
        last = self._seen.get(message.id)
        self._seen[message.id] = now
        return "" if last is None else f" after {now - last:.2f} s"

    async def _is_empty(self) -> bool:
        stats = await self._client.stats(self._queue)
        return not (stats["ready"] or stats["leased"] or stats["delayed"])

    def _print(self, message: LeasedMessage, what: str) -> None:
        print(f"{self._queue} {message.id} {what}", flush=True)


async def consume(kind: str, *, workers: int, seconds: float, until_empty: bool) -> None:
    async def work(message: LeasedMessage) -> None:
        await asyncio.sleep(seconds)
        await WORK[kind](message)

    async with AsyncClient() as client:
        await define(client)
        consumer = Consumer(client, kind, work)
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, consumer.stop)
        await asyncio.gather(*[consumer.run(until_empty=until_empty) for _ in range(workers)])


WORK: dict[str, Work] = {"succeed": succeed, "reject": reject, "retry": retry}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m examples.consume", description="A consumer of one kind.")
    parser.add_argument("kind", choices=WORK, help="result of the work, and name of the queue")
    parser.add_argument("--workers", type=int, default=1, help="number of messages at once (1)")
    parser.add_argument("--seconds", type=float, default=0.0, help="duration of the work for one message (0)")
    parser.add_argument("--until-empty", action="store_true", help="end when the queue is empty")
    given = parser.parse_args()
    asyncio.run(consume(given.kind, workers=given.workers, seconds=given.seconds, until_empty=given.until_empty))


if __name__ == "__main__":
    main()
