"""Producers and consumers of the Python client while leaders are killed, with a store that checks fences."""

import asyncio
from collections import Counter
from itertools import count

import pytest

from raftq import AsyncClient, Consumer, Delivery, OutcomeUnknown, Queue
from raftq.node.local.local_cluster import LocalCluster

pytestmark = pytest.mark.slow

TASKS = 16
#: Messages acked between two kills of a leader.
BETWEEN = 300
KILLS = 3


class Store:
    """A user's database, which accepts a write only from the latest lease of a message."""

    def __init__(self) -> None:
        #: Body -> the id and the fence of its last write.
        self._effects: dict[int, tuple[str, int]] = {}

    def write(self, delivery: Delivery) -> None:
        body, fence = delivery.body, delivery.fence
        found = self._effects.get(body)
        if found is not None:
            assert found[0] == delivery.id, f"{body} was enqueued twice, as {found[0]} and {delivery.id}"
            assert found[1] < fence, f"a worker went on with {body} after its lease had expired"
        self._effects[body] = delivery.id, fence

    def bodies(self) -> set[int]:
        return set(self._effects)


class Work:
    def __init__(self) -> None:
        self.store = Store()
        self.numbers = count()
        self.enqueued: set[int] = set()
        self.acked: Counter[int] = Counter()
        #: Numbers whose enqueue, or whose ack, raised OutcomeUnknown.
        self.maybe_enqueued: set[int] = set()
        self.maybe_acked: set[int] = set()
        self.over = False

    async def produce(self, queue: Queue) -> None:
        while not self.over:
            number = next(self.numbers)
            try:
                await queue.enqueue(number)
                self.enqueued.add(number)
            except OutcomeUnknown:
                self.maybe_enqueued.add(number)

    async def consume(self, consumer: Consumer) -> None:
        async for delivery in consumer:
            try:
                async with delivery:
                    self.store.write(delivery)
                self.acked[delivery.body] += 1
            except OutcomeUnknown:
                self.maybe_acked.add(delivery.body)


async def test_consumers_lose_and_repeat_nothing_while_leaders_are_killed(cluster: LocalCluster) -> None:
    work = Work()
    async with AsyncClient([node.api_url for node in cluster.nodes]) as client:
        queue = client.queue("jobs")
        await queue.define()
        consumer = queue.consume()
        async with asyncio.TaskGroup() as consuming:
            for _ in range(TASKS):
                consuming.create_task(work.consume(consumer))
            async with asyncio.TaskGroup() as producing:
                for _ in range(TASKS):
                    producing.create_task(work.produce(queue))
                for _ in range(KILLS):
                    wanted = work.acked.total() + BETWEEN
                    while work.acked.total() < wanted:
                        await asyncio.sleep(0.01)
                    leader = await asyncio.to_thread(cluster.wait_ready)
                    await asyncio.to_thread(cluster.kill, leader)
                    await asyncio.to_thread(cluster.start, leader)
                work.over = True
            stats = await queue.stats()
            while stats["ready"] or stats["leased"] or stats["delayed"]:
                await asyncio.sleep(0.1)
                stats = await queue.stats()
            await consumer.close()
    effects = work.store.bodies()
    assert work.enqueued <= effects, "messages are lost"
    assert effects <= work.enqueued | work.maybe_enqueued
    assert max(work.acked.values()) == 1, "two leases acked one message"
    assert effects - work.acked.keys() <= work.maybe_acked
    assert (stats["totals"]["enqueued"], stats["totals"]["acked"]) == (len(effects), len(effects))
