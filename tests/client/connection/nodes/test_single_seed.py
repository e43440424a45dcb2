"""A client with one URL learns the other nodes before it needs them. All times are virtual."""

import asyncio

import pytest

from raftq import AsyncClient
from tests.client.connection.failure_detector_helpers import HELLO, NODES, A, Nodes, virtual


@pytest.mark.parametrize("uses_stream", [False, True])
@virtual
async def test_a_seed_that_was_slow_at_first_is_left_when_it_freezes(uses_stream):
    nodes = Nodes()
    nodes.routes[A] = 1.5
    client = AsyncClient(A, transport=nodes)
    if uses_stream:
        async with client.stream():
            pass
    else:
        await client.enqueue("jobs", HELLO)
    await asyncio.sleep(0.1)
    nodes.freeze()
    await asyncio.wait_for(client.enqueue("jobs", HELLO), 2.5)


@virtual
async def test_a_seed_that_did_not_know_its_peers_yet_is_asked_again():
    nodes = Nodes()
    nodes.stuck[A] = {"nodes": [{"id": url, "api_url": url if url == A else ""} for url in NODES]}
    client = AsyncClient(A, transport=nodes)
    poll = asyncio.create_task(client.lease("jobs", wait_seconds=20))
    await asyncio.sleep(0.5)
    nodes.stuck.clear()
    await asyncio.sleep(5)
    nodes.freeze()
    await asyncio.wait_for(poll, 2.5)


@pytest.mark.parametrize(("delay", "probes"), [(0.001, 1), (60, 6)])
@virtual
async def test_an_idle_client_stops_asking_a_single_node(delay, probes):
    nodes = Nodes()
    nodes.routes[A], nodes.stuck[A] = delay, {"nodes": [{"id": A, "api_url": A}]}
    client = AsyncClient(A, transport=nodes)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.enqueue("jobs", HELLO), 0.1)
    await asyncio.sleep(100)
    assert len(nodes.probes) == probes
