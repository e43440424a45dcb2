"""Commands and the outbox stay with the cluster of their URL, although its leader's `api_url` leads to another one."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from raftq import AsyncClient, Client, outbox
from raftq.outbox import table_discovery
from raftq.outbox.relay_thread import Relay
from tests.client.paths.network_helpers import Network


@pytest.fixture
async def network():
    network = Network()
    await network.start()
    for route in network.routes:
        network.give_to_stranger(route)
    yield network
    await network.stop()


async def bodies_at(node):
    async with AsyncClient(node.url) as client:
        return [message.body for message in await client.lease("jobs", max=10, wait_for_queue=True)]


async def test_a_command_behind_a_tunnel_avoids_the_cluster_at_the_advertised_addresses(raftq, network):
    raftq.environment["RAFTQ_URL"] = network.tunnel.url

    assert (await raftq("enqueue", "jobs", "mail")).code == 0

    assert await bodies_at(network.stranger) == []
    assert len(await bodies_at(network.leader.node)) == 1


@pytest.mark.sweep
async def test_a_relay_behind_a_tunnel_avoids_the_cluster_at_the_advertised_addresses(network, tmp_path):
    def relay_rows():
        file = tmp_path / "app.db"
        with closing(sqlite3.connect(file)) as db, Client(network.tunnel.url) as client:
            for statement in outbox.statements("sqlite"):
                db.execute(statement)

            with closing(table_discovery.open_outbox(f"sqlite:///{file}")) as tables:
                relay = Relay(tables, client)
                for number in range(3):
                    outbox.enqueue(db, "jobs", number)
                    db.commit()
                    relay.send_waiting()

    await asyncio.to_thread(relay_rows)

    assert await bodies_at(network.stranger) == []
    assert await bodies_at(network.leader.node) == [0, 1, 2]
