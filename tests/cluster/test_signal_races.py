"""Signals race with timeouts while leaders are killed and partitioned. `make chaos NAME=signals` runs more rounds."""

import asyncio
import os
from collections import Counter, defaultdict
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest

from raftq import AsyncClient, Delivery, RaftqError, Worker
from raftq.chaos.clusters.local import LocalCluster

pytestmark = pytest.mark.slow

ROUNDS = int(os.environ.get("SIGNAL_ROUNDS", "2"))
JOBS_PER_ROUND = 60
#: Most signals are sent within this time of their message's timeout.
SPREAD_SECONDS = 0.3


@asynccontextmanager
async def three_nodes(folder):
    cluster = LocalCluster(folder, 3)
    try:
        await cluster.set_up()
        yield cluster
    finally:
        await cluster.close()


async def until_done(call):
    """Repeat a call that is safe to repeat, whatever its outcome was."""
    while True:
        with suppress(RaftqError):
            return await call()
        await asyncio.sleep(0.1)


@pytest.mark.timeout(120 * ROUNDS)
async def test_each_job_sees_one_outcome_and_a_delivered_signal_is_never_followed_by_a_timeout(tmp_path) -> None:
    random, seen, results, done = Random(1), defaultdict(list), {}, set()
    async with three_nodes(tmp_path) as cluster, AsyncClient(list(map(cluster.url, cluster.nodes))) as client:
        worker, queue = Worker(client), client.queue("waits")

        @worker.handler("waits", lease_seconds=3)
        async def handle(name: str, delivery: Delivery) -> None:
            seen[name].append(delivery.signal)
            if len(seen[name]) == 1:
                await delivery.nack(delay_seconds=0)
            else:
                done.add(name)

        async def send(name: str, value: str, after_seconds: float) -> None:
            await asyncio.sleep(after_seconds)
            request_id = f"{name}-{value}"
            results[name, value] = await until_done(lambda: client.signal("waits", name, value, request_id=request_id))

        async def race(name: str, timeout: float) -> None:
            await asyncio.sleep(2 * random.random())
            options = {"wait_for": name, "delay_seconds": timeout, "dedup_id": name}
            await until_done(lambda: queue.enqueue(name, **options))
            late = [min(timeout, 1) + SPREAD_SECONDS * random.uniform(-1, 1) for _ in "ab"]
            await asyncio.gather(send(name, "a", late[0]), send(name, "b", late[1]))

        async def fault(number: int) -> None:
            await asyncio.sleep(1.5)
            leader = (await until_done(lambda: client.cluster(of_leader=True))).leader or "n1"
            others = [node for node in cluster.nodes if node != leader]
            links = frozenset([*((leader, node) for node in others), *((node, leader) for node in others)])
            await (cluster.cut(links) if number % 2 else cluster.kill(leader))
            await asyncio.sleep(1.5)
            await (cluster.reconnect(links) if number % 2 else cluster.start(leader))

        await until_done(lambda: queue.define(dedup_window_seconds=3600))
        running = asyncio.create_task(worker.run(signals=False))
        for number in range(ROUNDS):
            # The first job of a round cannot time out, so at least that signal is delivered on any machine.
            races = [race(f"{number}-{index}", 1 if index else 3600) for index in range(JOBS_PER_ROUND)]
            await asyncio.gather(fault(number), *races)
        while len(done) < ROUNDS * JOBS_PER_ROUND:
            assert not running.done()
            await asyncio.sleep(0.1)
        worker.stop()
        await running
        assert await cluster.poll_exits() == []
    for name, values in seen.items():
        [(winner, result)] = [(value, results[name, value]) for value in "ab" if results[name, value] != "duplicate"]
        assert set(values) == {winner if result == "delivered" else None}, (name, result, values)
    print(Counter(results.values()))
    assert "delivered" in results.values()
