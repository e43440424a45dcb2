"""Prints and acks the messages of a queue, which a node pushes over a WebSocket.

To exit after ten messages: `python -m examples.tail lines --count 10`
"""

import argparse
import asyncio

from raftq import AsyncClient

#: Prefetch limit: the maximum number of pushed messages that are not acked yet.
CREDIT = 100


async def tail(queue: str, count: int | None) -> None:
    """Print `count` messages, or fewer if the connection breaks. Messages that were not acked are redelivered."""
    async with AsyncClient() as client, client.stream() as stream:
        printed = 0
        async for message in await stream.subscribe(queue, credit=min(CREDIT, count or CREDIT)):
            body = message.body
            print(body.decode(errors="replace") if isinstance(body, bytes) else body, flush=True)
            await stream.ack(queue, [message.receipt])
            printed += 1
            if printed == count:
                return


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m examples.tail", description="Messages as they are pushed.")
    parser.add_argument("queue")
    parser.add_argument("--count", type=int, help="end after this number of messages")
    given = parser.parse_args()
    asyncio.run(tail(given.queue, given.count))


if __name__ == "__main__":
    main()
