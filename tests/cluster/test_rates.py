"""Rate limits hold for all clients of a cluster together, also while its leader is killed."""

import asyncio
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from raftq import AsyncClient, NewMessage
from raftq.client.errors import OutcomeUnknown, Unavailable
from raftq.node.local import http_probe
from raftq.node.local.local_cluster import LocalCluster
from raftq.queues import message_format
from raftq.queues.machine import Machine
from raftq.queues.replies import Leased
from raftq.storage.environment import Environment
from raftq.storage.memory_transaction import MemoryTxn
from tests.cluster.client import ask
from tests.storage.replay import replay

pytestmark = pytest.mark.slow

RATE, GROUP_RATE, WINDOW_MS, MESSAGES = 20, 6, 500, 300
WAYS = ("lease", "consume", "stream", "take")


async def test_no_window_has_more_leases_than_the_rate_while_the_leader_is_killed(cluster: LocalCluster) -> None:
    """Many clients lease as fast as they can, in every way. The lease times are read from a node's log."""
    settings: dict[str, float] = {"max_leased_per_group": 100, "rate_limit": RATE, "group_rate_limit": GROUP_RATE}
    assert (
        ask("PUT", f"{cluster.url('n1')}/v1/queues/jobs", settings | {"rate_seconds": WINDOW_MS / 1000}).status == 201
    )
    done: Counter[str] = Counter()

    def running(way: str) -> bool:
        """The clients compete for the rate, so one way may get its first message only after the others have stopped."""
        return done.total() < MESSAGES or not done[way]

    async def lease(client: AsyncClient) -> None:
        while running("lease"):
            messages = await client.lease("jobs", max=9, wait_seconds=1)
            await client.ack("jobs", [message.receipt for message in messages])
            done["lease"] += len(messages)

    async def consume(client: AsyncClient) -> None:
        async for delivery in client.queue("jobs").consume(prefetch=5):
            async with delivery:
                done["consume"] += 1

    async def stream(client: AsyncClient) -> None:
        while running("stream"):
            with suppress(Unavailable, OutcomeUnknown):
                async with client.stream() as opened:
                    while running("stream") and (messages := await opened.lease("jobs", max=3, wait_seconds=1)):
                        await opened.ack("jobs", [message.receipt for message in messages])
                        done["stream"] += len(messages)

    async def take(url: str) -> None:
        """These messages are acked at once."""
        while running("take"):
            with suppress(OSError):
                done["take"] += (
                    await asyncio.to_thread(http_probe.request, "POST", f"{url}/q/jobs/take?wait=1")
                ).status == 200

    urls = [cluster.url(node) for node in cluster.running]
    leader = cluster.wait_ready()
    clients = [AsyncClient(url) for url in urls]
    await clients[0].enqueue("jobs", [NewMessage(body=at, group="abcde"[at % 5]) for at in range(2 * MESSAGES)])
    tasks = [asyncio.create_task(way(client)) for client in clients for way in (lease, lease, consume, stream)]
    tasks += [asyncio.create_task(take(url)) for url in urls]
    async with asyncio.timeout(120):
        while done.total() < MESSAGES // 2:
            await asyncio.sleep(0.01)
        cluster.kill(leader)
        while any(running(way) for way in WAYS):
            await asyncio.sleep(0.01)
    for client in clients:
        await client.close()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert all(done[way] for way in WAYS), done
    [node, _] = cluster.running
    folder = next(Path(one.data) for one in cluster.nodes if one.id == node)
    cluster.stop()
    check(leased(folder))


def leased(folder: Path) -> list[tuple[int, str]]:
    """Return (lease time, group key) of each leased message, as the state machine saw it."""
    found = []
    environment, machine = Environment(folder), Machine(MemoryTxn())
    for meta, reply in replay(environment, machine):
        if isinstance(reply, Leased) and not reply.repeated:
            messages = [message_format.unpack_message(one.data) for one in machine.deliveries(reply) if one is not None]
            found += [(meta.lease_ms, message.group) for message in messages]
    environment.close()
    return found


def check(found: list[tuple[int, str]]) -> None:
    assert len(found) >= MESSAGES
    most = 0
    for start_ms, _ in found:
        window = Counter(group for ms, group in found if start_ms <= ms < start_ms + WINDOW_MS)
        assert max(window.values()) <= GROUP_RATE, start_ms
        most = max(most, window.total())
    assert most == RATE
