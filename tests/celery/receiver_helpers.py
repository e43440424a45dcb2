"""A receiver in virtual time, for tests that play the part of Celery."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

from raftq.celery.broadcasts import Broadcasts
from raftq.celery.receiver import Receiver
from raftq.client.connection.http.transport import NotSent
from tests.celery.helpers import packed
from tests.worker.virtual_time import now

LEASE_SECONDS = 90
TIMEOUT_SECONDS = 10


class FakeCelery:
    def __init__(self, client):
        self.received, self.tags, self.wakes = [], [], []
        broker = SimpleNamespace(client=client, broadcasts=Broadcasts(client))
        self.receiver = Receiver(broker, LEASE_SECONDS, self._take, lambda: self.wakes.append(now()))

    def _take(self, tag, received):
        self.tags.append(tag)
        self.received.append(received)

    @property
    def names(self):
        return "".join(each["headers"]["task"] for each in self.received)

    async def start(self, index):
        """Like `Channel.record_start`."""
        receipt = self.received[index]["delivery_tag"]
        if self.receiver.claim_start(receipt):
            return True
        await self.receiver.record_start(receipt, TIMEOUT_SECONDS)
        return self.receiver.claim_start(receipt)

    async def settle(self, index, verb="ack", reason=None):
        self.receiver.settle(self.received[index]["delivery_tag"], verb, reason)
        await asyncio.sleep(1)

    async def consume(self, queue):
        await self.receiver.start(queue, queue)
        await asyncio.sleep(1)


@asynccontextmanager
async def consuming(client, queue="jobs", limit=0):
    celery = FakeCelery(client)
    celery.receiver.set_limit(limit)
    await celery.consume(queue)
    try:
        yield celery
    finally:
        await celery.receiver.close(5)


async def send(client, names, queue="jobs", max_failures=20):
    """Enqueue a task for each letter."""
    await client.define_queue(queue, {"dead_letter_queue": "dead", "max_failures": max_failures})
    await client.enqueue(queue, [packed(task=name) for name in names])


async def tasks(client, state, queue="jobs"):
    """Return the name and the failures of each task."""
    return {each.attributes.get("task"): each.failures for each in (await client.peek(queue, state=state)).messages}


async def crash(client, count):
    await client.lease("jobs", max=count, lease_seconds=1)
    await asyncio.sleep(2)


async def refuse(*_):
    raise NotSent("refused")
