"""A new client finds a node that responds, and its warnings name the node that does not. All times are virtual."""

import asyncio
import math
from contextlib import suppress
from itertools import permutations

import pytest

from raftq import AsyncClient, Patience, RaftqError, Unavailable
from raftq.client.connection import request_retries
from raftq.client.connection.http.transport import NotSent
from tests.client.connection.failure_detector_helpers import HELLO, NODES, A, B, C, Nodes, virtual
from tests.client.fake_nodes import problem
from tests.worker.virtual_time import now

ORDERS = pytest.mark.parametrize("seeds", list(permutations(NODES)), ids=lambda seeds: "".join(url[7] for url in seeds))


@pytest.fixture
def nodes(monkeypatch):
    monkeypatch.setattr(request_retries, "SLOW_SECONDS", 2.0)
    return Nodes()


@pytest.mark.sweep
@ORDERS
@pytest.mark.parametrize("silent", [A, B], ids=["leader", "follower"])
@pytest.mark.parametrize("timeout", [30, 1, 0])
@virtual
async def test_a_silent_seed_delays_no_first_write_and_gets_none(nodes, seeds, silent, timeout):
    nodes.routes[silent] = math.inf
    client = AsyncClient(seeds, transport=nodes, patience=Patience(timeout_seconds=timeout, look_seconds=2.5))
    began = now()

    await client.enqueue("jobs", HELLO, request_id=None)

    [(url, _)] = nodes.writes
    assert (url != silent, now() - began < 0.5) == (True, True)


@pytest.mark.sweep
@ORDERS
@virtual
async def test_a_start_costs_one_round_of_reads_and_finds_the_leader(nodes, seeds):
    nodes.routes[A] = 0.1
    client = AsyncClient(seeds, transport=nodes)

    await asyncio.gather(*[client.enqueue("jobs", HELLO) for _ in range(50)])
    await client.enqueue("jobs", HELLO)

    assert sorted(nodes.probes) == list(NODES)
    assert [url for url, _ in nodes.writes] == [A] * 51


@virtual
async def test_a_single_seed_gets_the_first_write_at_once(nodes):
    await AsyncClient(A, transport=nodes).enqueue("jobs", HELLO)
    assert (len(nodes.writes), set(nodes.probes) - {A}) == (1, set())


@virtual
async def test_a_request_that_begins_during_the_start_does_not_go_to_a_silent_leader(nodes):
    nodes.routes[A] = math.inf
    client = AsyncClient(NODES, transport=nodes)
    first = asyncio.create_task(client.enqueue("jobs", HELLO))
    await asyncio.sleep(0.1)

    await asyncio.gather(first, client.enqueue("jobs", HELLO))

    assert A not in dict(nodes.writes)


@virtual
async def test_a_leader_that_was_slow_at_the_start_gets_the_later_requests(nodes):
    nodes.routes[A] = 0.6
    client = AsyncClient(NODES, transport=nodes)
    for _ in range(4):
        await client.enqueue("jobs", HELLO)
        await asyncio.sleep(1)
    assert (nodes.writes[0][0] != A, nodes.writes[-1][0]) == (True, A)


@pytest.mark.sweep
@ORDERS
@pytest.mark.parametrize("view", ["no leader", "refused"])
@virtual
async def test_a_silent_seed_is_not_awaited_although_no_node_names_a_leader(nodes, seeds, view):
    if view == "refused":
        nodes.routes = dict.fromkeys(NODES, problem(401, "no"))
    nodes.stuck = {url: {"leader": None} for url in NODES}
    nodes.routes[B] = math.inf

    with suppress(RaftqError, TimeoutError):
        await asyncio.wait_for(AsyncClient(seeds, transport=nodes).enqueue("jobs", HELLO), 0.5)

    assert nodes.writes[0][0] != B


@pytest.mark.parametrize("seeds", [(A, B), (B, A)])
@virtual
async def test_a_start_finds_a_restarting_seed_while_the_other_is_silent(nodes, seeds):
    nodes.routes[A] = NotSent("connection refused")
    nodes.routes[B] = math.inf
    asyncio.get_running_loop().call_later(0.4, nodes.routes.update, {A: 0})
    began = now()

    await AsyncClient(seeds, transport=nodes).enqueue("jobs", HELLO)

    assert [url for url, _ in nodes.writes] == [A]
    assert now() - began < 1


@virtual
async def test_no_tasks_pile_up_while_all_seeds_are_silent(nodes):
    nodes.routes = dict.fromkeys(NODES, 3)
    enqueue = asyncio.create_task(AsyncClient(NODES, transport=nodes).enqueue("jobs", HELLO))
    await asyncio.sleep(0.1)
    tasks = len(asyncio.all_tasks())

    await asyncio.sleep(1.5)

    assert len(asyncio.all_tasks()) == tasks
    nodes.routes = {}
    await enqueue


@virtual
async def test_a_start_ends_with_the_timeout_of_its_operation(nodes):
    nodes.routes = dict.fromkeys(NODES, math.inf)
    client = AsyncClient(NODES, transport=nodes, patience=Patience(timeout_seconds=0.4, look_seconds=10))
    began = now()
    with pytest.raises(Unavailable, match=f"no answer yet from {A}"):
        await client.enqueue("jobs", HELLO)
    assert (now() - began < 0.41, nodes.writes) == (True, [])


@pytest.mark.parametrize(("handshake_seconds", "timeout"), [(1.1, 2), (0.8, 1), (0.4, 0.5), (1.1, 30), (1.1, 0)])
@virtual
async def test_the_first_write_uses_the_connection_of_a_slow_handshake(nodes, handshake_seconds, timeout):
    send = nodes.send
    connected = set()

    async def connect_and_send(exchange):
        url = exchange.url.partition("/v1/")[0]
        if url not in connected:
            await asyncio.sleep(min(handshake_seconds, exchange.timeout_seconds))
            if exchange.timeout_seconds < handshake_seconds:
                raise NotSent("TimeoutError")
            connected.add(url)
        return await send(exchange)

    nodes.send = connect_and_send
    began = now()
    await AsyncClient(NODES, transport=nodes, patience=Patience(timeout_seconds=timeout)).enqueue("jobs", HELLO)
    assert now() - began < handshake_seconds + 0.1


@virtual
async def test_a_start_without_any_node_explains_the_failure(nodes):
    nodes.routes = dict.fromkeys(NODES, NotSent("connection refused"))
    with pytest.raises(Unavailable, match="connection refused"):
        await AsyncClient(NODES, transport=nodes).enqueue("jobs", HELLO)


async def warning_of(client, caplog):
    caplog.clear()
    with suppress(TimeoutError):
        await asyncio.wait_for(client.enqueue("jobs", HELLO), 2.1)
    [message] = [message for message in caplog.messages if message.startswith("waiting for the cluster")]
    return message.partition(": ")[2]


@virtual
async def test_the_warning_names_the_node_of_the_running_attempt(nodes, caplog):
    nodes.routes = {A: NotSent("refused"), B: NotSent("refused")}
    nodes.commit_seconds = 4
    assert await warning_of(AsyncClient(NODES, transport=nodes), caplog) == f"{C} has not answered yet"


@virtual
async def test_the_warning_names_the_silent_leader_to_which_a_follower_has_redirected(nodes, caplog):
    nodes.routes[A] = math.inf
    client = AsyncClient(B, transport=nodes, patience=Patience(look_seconds=2.5))
    assert (await warning_of(client, caplog)).startswith(f"{A} has not answered yet")


@virtual
async def test_the_warning_names_all_seeds_while_none_has_responded(nodes, caplog):
    nodes.routes = dict.fromkeys(NODES, math.inf)
    client = AsyncClient(NODES, transport=nodes, patience=Patience(look_seconds=2.5))
    assert await warning_of(client, caplog) == f"no answer yet from {A}, {B}, {C}"
