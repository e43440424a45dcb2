"""A client leaves a node that has gone silent, and stays with one that is only slow. All times are virtual."""

import asyncio
import math
import random
from contextlib import suppress

import pytest

from raftq import OutcomeUnknown, RaftqError
from raftq.client.connection.http.transport import Lost, NotSent, Response
from tests.client.connection.failure_detector_helpers import HELLO, NODES, A, B, C, Nodes, virtual
from tests.client.fake_nodes import problem
from tests.worker.virtual_time import now


@pytest.fixture
def nodes(monkeypatch):
    for module in ("nodes.failure_detector", "request_retries"):
        monkeypatch.setattr(f"raftq.client.connection.{module}.random", random.Random(1))
    return Nodes()


async def seconds_until_enqueued(client, cancel_after=None):
    began = now()
    while True:
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(cancel_after):
                await client.enqueue("jobs", HELLO)
            return now() - began
        await asyncio.sleep(0.05)


LIMITS = pytest.mark.parametrize(
    ("timeout", "cancel_after"), [(30, None), (5, None), (2, None), (0.3, None), (0, None), (30, 3), (30, 0.2)]
)


@pytest.mark.sweep
@LIMITS
@pytest.mark.parametrize("fault", [Nodes.freeze, Nodes.isolate, Nodes.hang_disk])
@virtual
async def test_a_client_with_any_timeout_leaves_a_replaced_leader(nodes, fault, timeout, cancel_after):
    client = await nodes.client(timeout_seconds=timeout)
    fault(nodes)
    assert await seconds_until_enqueued(client, cancel_after) < 2.5


@pytest.mark.sweep
@LIMITS
@pytest.mark.parametrize("token", [None, f"rq_{'0' * 12}_{'a' * 43}"], ids=["redirects", "token"])
@pytest.mark.parametrize("route", [math.inf, NotSent("refused"), Lost("reset"), Response(502, {}, b"Bad Gateway")])
@virtual
async def test_followers_forward_while_the_route_to_the_leader_is_broken(nodes, route, token, timeout, cancel_after):
    client = await nodes.client(token, timeout_seconds=timeout)
    nodes.routes[A] = route
    assert await seconds_until_enqueued(client, cancel_after) < 5
    nodes.writes.clear()
    for _ in range(10):
        await asyncio.sleep(7)
        await client.enqueue("jobs", HELLO)
    assert A not in dict(nodes.writes)
    nodes.routes.clear()
    for _ in range(10):
        await asyncio.sleep(7)
        await seconds_until_enqueued(client)
    assert [url for url, _ in nodes.writes[-2:]] == [A, A]


@pytest.mark.sweep
@pytest.mark.parametrize("fault", [Nodes.freeze, Nodes.isolate, Nodes.hang_disk])
@pytest.mark.parametrize("after", [0.1, 0.9, 3.01, 3.1, 3.6])
@virtual
async def test_a_long_poll_moves_to_the_new_leader_with_its_request_id(nodes, fault, after):
    client = await nodes.client()
    poll = asyncio.create_task(client.lease("jobs", wait_seconds=20))
    await asyncio.sleep(after)
    fault(nodes)
    await asyncio.wait_for(poll, 2.5)
    assert [url for url, _ in nodes.writes] == [A, B]
    assert len({body["request_id"] for _, body in nodes.writes}) == 1


@virtual
async def test_an_abandoned_write_without_a_request_id_has_an_unknown_outcome(nodes):
    client = await nodes.client()
    nodes.freeze()
    with pytest.raises(OutcomeUnknown, match="is the leader now"):
        await client.enqueue("jobs", HELLO, request_id=None)
    assert len(nodes.writes) == 1


@virtual
async def test_a_single_cancelled_call_finds_the_leader_for_the_next(nodes):
    client = await nodes.client()
    nodes.freeze()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.enqueue("jobs", HELLO), 0.1)
    await asyncio.sleep(5)
    assert await seconds_until_enqueued(client) < 0.1


@virtual
async def test_a_single_attempt_at_a_node_without_a_leader_is_not_followed_by_another(nodes):
    client = await nodes.client(timeout_seconds=0)
    nodes.routes[A], nodes.leader = problem(503, "no"), B
    await seconds_until_enqueued(client)
    assert [url for url, _ in nodes.writes].count(A) == 1


@pytest.mark.parametrize("follower", [B, C])
@virtual
async def test_one_reachable_follower_is_enough(nodes, follower):
    client = await nodes.client()
    nodes.routes = dict.fromkeys((A, follower), math.inf)
    assert await seconds_until_enqueued(client) < 5


@pytest.mark.parametrize(("leader", "asked"), [(A, [A]), (B, [A, B])])
@virtual
async def test_a_node_that_stays_unready_is_left_unless_it_leads(nodes, leader, asked):
    client = await nodes.client()
    poll = asyncio.create_task(client.lease("jobs", wait_seconds=20))
    await asyncio.sleep(0.1)
    nodes.leader, nodes.stuck[A] = leader, {"ready": False}
    await asyncio.wait([poll], timeout=5)
    assert [url for url, _ in nodes.writes] == asked


@pytest.mark.parametrize(("delay", "commit_seconds"), [(0.001, 4.5), (2.0, 2.5)])
@virtual
async def test_a_slow_leader_gets_each_request_once_and_shared_probes(nodes, delay, commit_seconds):
    client = await nodes.client()
    nodes.routes[A], nodes.commit_seconds = delay, commit_seconds
    await asyncio.gather(*[client.enqueue("jobs", HELLO) for _ in range(16)])
    assert [url for url, _ in nodes.writes] == [A] * 16
    assert nodes.probes.count(A) <= 2


@virtual
async def test_a_write_with_a_timeout_of_five_seconds_survives_a_broken_route(nodes):
    client = await nodes.client(timeout_seconds=5)
    await client.lease("jobs", wait_seconds=1.5)
    nodes.routes[A] = math.inf
    await client.enqueue("jobs", HELLO)
    assert nodes.writes[-1][0] != A


@virtual
async def test_followers_get_half_of_an_idle_clients_probes(nodes):
    client = await nodes.client()
    await client.lease("jobs", wait_seconds=10.5)
    assert [url == A for url in nodes.probes] == [True, False] * 5


@pytest.mark.parametrize("after", [0.1, 1.1, 2.1, 2.9])
@virtual
async def test_a_long_poll_leaves_a_broken_route_although_followers_vouch_for_the_leader(nodes, after):
    client = await nodes.client()
    poll = asyncio.create_task(client.lease("jobs", wait_seconds=20))
    await asyncio.sleep(after)
    nodes.routes[A] = math.inf
    await asyncio.wait_for(poll, 5)


@virtual
async def test_no_probe_is_sent_while_the_leader_responds_or_nothing_waits(nodes):
    client = await nodes.client()
    poll = asyncio.create_task(client.lease("jobs", wait_seconds=10))
    while not poll.done():
        await client.enqueue("jobs", HELLO)
        await asyncio.sleep(0.8)
    await asyncio.sleep(60)
    assert nodes.probes == []


@virtual
async def test_missed_probes_alone_abandon_nothing(nodes):
    client = await nodes.client()
    poll = asyncio.create_task(client.lease("jobs", wait_seconds=20))
    await asyncio.sleep(0.1)
    nodes.routes = dict.fromkeys(NODES, math.inf)
    await poll
    assert len(nodes.writes) == 1
    await asyncio.sleep(10)
    assert asyncio.all_tasks() == {asyncio.current_task()}


@virtual
async def test_a_stream_ends_when_its_node_is_replaced_and_not_while_it_is_idle(nodes):
    client = await nodes.client()
    async with client.stream() as stream:
        poll = asyncio.create_task(stream.lease("jobs", wait_seconds=20))
        await asyncio.sleep(15)
        assert not poll.done()
        nodes.freeze()
        with pytest.raises(OutcomeUnknown, match="is the leader now"):
            await asyncio.wait_for(poll, 2.5)


@virtual
async def test_a_stream_opens_although_followers_still_name_a_frozen_leader(nodes):
    client = await nodes.client()
    nodes.freeze()
    async with asyncio.timeout(2.5), client.stream():
        assert nodes.leader == B


@virtual
async def test_closing_the_client_ends_its_checks(nodes):
    client = await nodes.client()
    nodes.routes = dict.fromkeys(NODES, math.inf)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.enqueue("jobs", HELLO), 2)
    await client.close()
    await asyncio.sleep(0.01)
    assert asyncio.all_tasks() == {asyncio.current_task()}
