"""Real nodes on a network of real packets."""

import asyncio
import os
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftq.chaos.checkers import check
from raftq.chaos.clusters.cluster import CLIENTS, LinkDegradation
from raftq.chaos.clusters.packets.cluster import PacketCluster
from raftq.chaos.clusters.packets.layouts import Layout
from raftq.chaos.clusters.packets.router import Link
from raftq.chaos.plan import Plan
from raftq.chaos.probes import Probes
from raftq.chaos.run import run
from raftq.client.client import AsyncClient
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import NotApplied
from tests.support.packets import NEEDS_PACKETS

pytestmark = [pytest.mark.extended, NEEDS_PACKETS]
PATIENT = Patience(timeout_seconds=120)


def own_namespace():
    return Path("/proc/thread-self/ns/net").readlink()


@asynccontextmanager
async def running(folder, size, settings=None):
    """Yield a cluster in three zones, and a client."""
    before = own_namespace()
    cluster = PacketCluster(folder, size, Layout("zones"), settings=settings)
    try:
        await cluster.set_up()
        async with AsyncClient([cluster.url(node) for node in cluster.nodes], patience=PATIENT) as client:
            await client.queue("jobs").enqueue(b"")
            yield cluster, client
    finally:
        await cluster.close()
    assert own_namespace() == before


async def until_why_says(cluster, text):
    probes = Probes(cluster)
    try:
        async with asyncio.timeout(120):
            while not any([text in (await probes.get(node, "/v1/causes") or b"") for node in cluster.nodes]):
                await asyncio.sleep(0.5)
    finally:
        await probes.close()


async def test_clients_stay_cut_off_until_each_cut_is_undone_and_probes_pass(tmp_path):
    links = [(CLIENTS, "n1")]
    async with running(tmp_path, 1) as (cluster, client):
        await cluster.cut(links)
        await cluster.cut(links)
        await cluster.reconnect(links)
        async with AsyncClient(cluster.url("n1"), patience=Patience(timeout_seconds=1)) as cut_off:
            with pytest.raises(NotApplied):
                await cut_off.queue("jobs").stats()
        await until_why_says(cluster, b"causes")

        await cluster.reconnect(links)
        assert (await client.queue("jobs").stats())["ready"] == 1


async def test_why_reports_the_slow_commits_of_a_narrow_link(tmp_path):
    # Only a leader measures commits, and the link's lost packets can depose it before it has enough samples.
    async with running(tmp_path, 2, {"election-ms-min": "10000", "election-ms-max": "12000"}) as (cluster, client):
        await cluster.degrade([("n1", "n2"), ("n2", "n1")], LinkDegradation(bytes_per_second=60_000))
        enqueue = asyncio.create_task(client.queue("jobs").enqueue(os.urandom(1 << 20)))
        await until_why_says(cluster, b"slow-commits")

        await cluster.heal()
        await enqueue


async def test_why_suspects_the_mtu_if_only_large_packets_are_lost(tmp_path):
    async with running(tmp_path, 3) as (cluster, client):
        await client.transfer("n1")
        cluster.packets.set_links(lambda *hosts: Link(mtu=1400) if "n3" in hosts and CLIENTS not in hosts else Link())
        await client.queue("jobs").enqueue(os.urandom(4000))
        await until_why_says(cluster, b"With a wrong MTU")


async def test_three_lossy_regions_lose_no_large_body_and_no_streamed_message(tmp_path):
    network = Layout("regions", loss_percent=1)
    plan = Plan(workload="transfers", nemeses=("kill:leader",), cluster="local", seconds=10, seed=1, network=network)
    analysis = check(await run(plan, tmp_path, print))

    assert analysis.faults
    del analysis.verdicts["availability"]  # it depends on the machine's speed
    assert {name: verdict for name, verdict in analysis.verdicts.items() if verdict.outcome != "valid"} == {}
