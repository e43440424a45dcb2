"""When the client leaves an address at which another server responds, or at which attempts time out."""

import asyncio
import math
import time

import pytest

from raftq import NotFound, OutcomeUnknown, Refused
from raftq.client.connection.api_request import ApiRequest, AttemptFailure
from raftq.client.connection.http.transport import Lost, NotSent, Response
from raftq.client.connection.nodes.discovery import Discovery
from raftq.client.connection.retry_state import RetryState
from raftq.client.errors import is_foreign
from tests.client.connection.failure_detector_helpers import HELLO, NODES, A, B, C, Nodes, virtual


def page(status):
    return Response(status, {}, b"<html>")


def written_to(nodes):
    return [url for url, _ in nodes.writes]


@pytest.mark.parametrize("others", [page(404), NotSent("refused"), math.inf])
@virtual
async def test_a_foreign_refusal_is_raised_if_no_other_address_serves(others):
    nodes = Nodes()
    async with await nodes.client(timeout_seconds=3) as client:
        nodes.routes = {A: page(404), B: others, C: others}
        with pytest.raises(NotFound) as caught:
            await client.enqueue("jobs", HELLO)
    assert is_foreign(caught.value)
    assert written_to(nodes) == [A]


@pytest.mark.parametrize("status", [403, 404, 413])
@virtual
async def test_a_refusal_from_an_address_that_still_serves_is_raised(status):
    async def refuse(url, exchange):
        return page(status)

    nodes = Nodes()
    async with await nodes.client() as client:
        nodes._write = refuse
        with pytest.raises(Refused):
            await client.enqueue("jobs", HELLO)
    assert set(written_to(nodes)) == {A}


@pytest.mark.parametrize("status", [413, 429])
@virtual
async def test_the_limit_of_a_proxy_is_not_evaded(status):
    nodes = Nodes()
    async with await nodes.client() as client:
        nodes.routes[A] = page(status)
        with pytest.raises(Refused) as caught:
            await client.enqueue("jobs", HELLO)
    assert caught.value.status == status
    assert set(written_to(nodes)) == {A}


@virtual
async def test_a_write_without_a_request_id_is_not_repeated_after_a_foreign_success():
    nodes = Nodes()
    async with await nodes.client() as client:
        nodes.routes[A] = page(200)
        with pytest.raises(OutcomeUnknown):
            await client._caller.call(ApiRequest("POST", "/v1/tokens", b"\x80"))
    assert written_to(nodes) == [A]


@virtual
async def test_a_client_without_retries_leaves_a_foreign_address_with_its_next_call():
    nodes = Nodes()
    async with await nodes.client(timeout_seconds=0) as client:
        nodes.routes[A] = page(404)
        with pytest.raises(OutcomeUnknown):  # a proxy may have passed it on
            await client.enqueue("jobs", HELLO)
        await client.enqueue("jobs", HELLO)
    assert written_to(nodes).count(A) == 1


@pytest.mark.parametrize("foreign", NODES)
@virtual
async def test_a_new_client_waits_for_slow_nodes_although_another_server_has_responded(foreign):
    nodes = Nodes()
    nodes.routes = dict.fromkeys(NODES, 0.6) | {foreign: page(404)}
    writes = nodes.writes
    async with await nodes.client():
        assert writes
        assert foreign not in [url for url, _ in writes]


@virtual
async def test_proxies_that_refuse_only_probes_still_lead_to_the_leader():
    nodes = Nodes()
    nodes._view = lambda _: page(403)
    async with await nodes.client() as client:
        await client.enqueue("jobs", HELLO)
    assert written_to(nodes) == [A]


async def after_timeouts(*, are_concurrent):
    """Return a `Discovery` ten seconds after two timeouts at its leader A."""
    discovery = Discovery(NODES, probe=None)
    for url in NODES:
        discovery.record_response(url, A, leads=False)

    now = asyncio.get_running_loop().time
    first_began_at = now()
    for _ in range(2):
        await asyncio.sleep(1)
        discovery.record_timeout(A, first_began_at if are_concurrent else now())
    await asyncio.sleep(10)
    return discovery


@virtual
async def test_timeouts_of_concurrent_attempts_count_as_one():
    assert (await after_timeouts(are_concurrent=True)).choose() == A


@virtual
async def test_a_bypassed_leader_gets_the_requests_once_the_other_nodes_have_failed():
    discovery = await after_timeouts(are_concurrent=False)
    discovery.record_failure(B)
    assert {discovery.choose() for _ in range(3)} == {C}

    discovery.record_failure(C)
    assert discovery.choose() == A


@virtual
async def test_a_new_leader_is_not_bypassed():
    discovery = await after_timeouts(are_concurrent=False)
    discovery.record_response(C, B, leads=True)
    assert {discovery.choose() for _ in range(3)} == {B}


@virtual
async def test_moving_bytes_do_not_prolong_a_retry_until_its_request_id_is_forgotten():
    attempts = RetryState(ApiRequest("POST", "/", reply_cache_seconds=60), timeout=600)
    assert attempts.transfer_timeout() == pytest.approx(600)

    attempts.record_failure(AttemptFailure("lost", maybe_applied=True), time.time() - 50)
    assert attempts.transfer_timeout() < 10


@virtual
async def test_a_callers_short_timeout_does_not_turn_others_away_from_a_healthy_leader():
    async def slow_once(url, exchange):
        if len(nodes.writes) == 1:
            await asyncio.sleep(exchange.timeout_seconds - 0.01)
            raise Lost("TimeoutError") from TimeoutError()
        return await Nodes._write(nodes, url, exchange)

    nodes = Nodes()
    async with await nodes.client(timeout_seconds=0.8) as client:
        nodes._write = slow_once
        await asyncio.gather(*(client.enqueue(queue, HELLO) for queue in ("slow", "quick")), return_exceptions=True)
        await client.enqueue("jobs", HELLO)
    assert written_to(nodes)[-1] == A
