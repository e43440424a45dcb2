"""The Python client at clusters of real processes whose nodes die, lead and leave: what it was told is true."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import pytest

from raftq import AsyncClient, Client
from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.up import READY, Up, run

pytestmark = pytest.mark.slow

#: Messages that are enqueued between two changes of the cluster.
SOME = 200


@contextmanager
def producing(client: Client, threads: int = 8) -> Iterator[list[int]]:
    """Threads that enqueue numbers; the list has those that were acknowledged."""
    numbers, done, going = count(), list[int](), [True]

    def produce() -> None:
        while going:
            number = next(numbers)
            client.queue("jobs").enqueue(number)
            done.append(number)

    with ThreadPoolExecutor(threads) as pool:
        producers = [pool.submit(produce) for _ in range(threads)]
        try:
            yield done
        finally:
            going.clear()
    for producer in producers:
        producer.result()


def drained(client: Client) -> list[int]:
    found: list[int] = []
    while messages := client.lease("jobs", max=1000):
        found += [message.body for message in messages]
        client.ack("jobs", [message.receipt for message in messages])
    return found


def test_a_client_given_one_node_survives_the_replacement_of_all_nodes(up: Callable[..., Up]) -> None:
    running = up()
    running.wait_for(READY)
    with Client(running.nodes()[0].api_url) as client:
        with producing(client) as done:
            for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
                so_far = len(done)
                wait_until(lambda least=so_far + SOME: len(done) > least, 60, "messages between two changes")
                code, said = run("cluster", "replace", old, new, "--data", str(running.data))
                assert code == 0, said
                assert client.stats("jobs", consistency="stale")["ready"] > 0
            so_far = len(done)
            wait_until(lambda: len(done) > so_far + SOME, 60, "messages after the last change")
        assert [node.id for node in running.nodes()] == ["n4", "n5", "n6"]
        assert sorted(drained(client)) == sorted(done)


async def test_a_thousand_tasks_enqueue_without_errors_while_the_leader_is_killed(cluster: LocalCluster) -> None:
    async with AsyncClient(cluster.url("n1")) as client:
        jobs, numbers, done = client.queue("jobs"), count(), list[int]()

        async def produce() -> None:
            for _ in range(20):
                number = next(numbers)
                await jobs.enqueue(number)
                done.append(number)

        producers = [asyncio.create_task(produce()) for _ in range(1000)]
        while len(done) < 2000:
            await asyncio.sleep(0.001)
        leader = cluster.wait_ready()
        cluster.kill(leader)
        assert len(done) < 20_000, "the load was over before the leader was killed"
        await asyncio.gather(*producers)
        found = [message.body for _ in range(20) for message in await client.lease("jobs", max=1000)]
        assert sorted(found) == list(range(20_000))
        cluster.start(leader)
