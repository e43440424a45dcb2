"""Exactly-once processing from queue to queue: texts are split into words, and the words are counted.

    python -m examples.pipeline put 'to be or not to be'
    python -m examples.pipeline run
    python -m examples.pipeline show

Each stage acks its messages and enqueues the results in one transaction, so that both happen or neither does. Run as
many processes as you like, and kill them at any time: no word is lost or counted twice.
"""

import argparse
import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from raftq import Ack, AsyncClient, Enqueue, NewMessage, Refused

#: A pipeline stage: converts the bodies of the leased messages into the bodies for the next queue.
Work = Callable[[list[Any]], Iterable[Any]]


def words(texts: list[str]) -> Iterable[list[str]]:
    """Split texts into words. Each text becomes one message, since a transaction takes at most 1,000 messages."""
    return (text.split() for text in texts)


def count(found: list[list[str]]) -> Iterable[dict[str, int]]:
    yield Counter(word for text in found for word in text)


async def stage(client: AsyncClient, source: str, work: Work, target: str) -> None:
    await client.queue(source).define()
    while True:
        messages = await client.lease(source, max=10, lease_seconds=10, wait_seconds=5)
        if not messages:
            continue
        made = [NewMessage(body=body) for body in work([message.body for message in messages])]
        taken = Ack(source, [message.receipt for message in messages])
        try:
            await client.transact([taken, Enqueue(target, made)] if made else [taken])
        except Refused as error:  # the lease had expired, so nothing happened: another process gets the messages
            print(f"{source}: {error}", flush=True)


async def run() -> None:
    async with AsyncClient() as client:
        await asyncio.gather(stage(client, "texts", words, "words"), stage(client, "words", count, "counts"))


async def put(text: str) -> None:
    async with AsyncClient() as client:
        await client.queue("texts").enqueue(text)


async def show() -> None:
    """Print the sum of all counts. The counts stay in their queue."""
    total: Counter[str] = Counter()
    async with AsyncClient() as client:
        cursor = None
        while True:
            page = await client.queue("counts").peek(cursor=cursor)
            for message in page.messages:
                total.update(message.body)
            if (cursor := page.cursor) is None:
                break
    for word, times in total.most_common():
        print(times, word)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m examples.pipeline", description="Words, counted exactly once.")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("put").add_argument("text")
    commands.add_parser("run")
    commands.add_parser("show")
    given = parser.parse_args()
    asyncio.run({"put": lambda: put(given.text), "run": run, "show": show}[given.command]())


if __name__ == "__main__":
    main()
