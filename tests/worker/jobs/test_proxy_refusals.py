"""A proxy's refusal is no verdict of the cluster: it rejects no message, drops no result, and ends no worker."""

import math
import pickle

import pytest

from raftq import Delivery, NextMessage, NotFound, Refused, Worker, acheckpoint
from raftq.client.connection.http.transport import Response
from raftq.client.errors import is_foreign
from raftq.worker.jobs.settler import RESULT_RETRY_SECONDS
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node
from tests.worker.virtual_time import now

pytestmark = pytest.mark.sweep


def refuse(client, status, condition, seconds, page=b"<html>"):
    """Let a proxy answer the requests that meet the condition, for this long after the first."""
    node, until = client._caller.transport, []
    send = node.send

    async def through_proxy(exchange):
        if condition(exchange):
            until.append(now() + seconds)
            if now() < until[0]:
                return Response(status, {}, page)
        return await send(exchange)

    node.send = through_proxy


def has_result(exchange):
    return exchange.url.endswith("/ack") and b"results" in exchange.body


@pytest.mark.parametrize("page", [b"", b"<html>", b'{"title": "Not Found", "type": "https://gateway.example/404"}'])
@with_memory_node
async def test_programs_get_the_same_exception_from_a_proxy_as_from_a_node(client, page):
    with pytest.raises(NotFound) as of_node:
        await client.stats("missing")
    refuse(client, 404, lambda _: True, math.inf, page)
    with pytest.raises(NotFound) as of_proxy:
        await client.stats("missing")
    assert (is_foreign(of_node.value), is_foreign(pickle.loads(pickle.dumps(of_proxy.value)))) == (False, True)


@with_memory_node
async def test_a_result_is_stored_after_a_proxy_has_refused_it_for_a_while(client):
    worker, calls = Worker(client), []
    worker.handler(QUEUE, result_seconds=600)(lambda _delivery: calls.append(1) or "answer")
    sent = await client.queue(QUEUE).enqueue(1)
    refuse(client, 400, has_result, RESULT_RETRY_SECONDS / 2)
    await drain(worker)
    assert ((await client.job(QUEUE, sent.id)).result, calls) == ("answer", [1])


@with_memory_node
async def test_results_that_exceed_the_limit_of_a_proxy_only_together_are_stored_at_once(client):
    worker, result = Worker(client), "x" * 60_000

    @worker.handler(QUEUE, result_seconds=600, concurrency=40)
    async def render(_delivery: Delivery) -> str:
        return result

    sent, began = [await client.queue(QUEUE).enqueue(1) for _ in range(40)], now()
    refuse(client, 413, lambda exchange: len(exchange.body or b"") > 1 << 20, math.inf)
    await drain(worker)
    assert all([(await client.job(QUEUE, each.id)).result == result for each in sent])
    assert now() - began < 10


@with_memory_node
async def test_a_step_is_retried_if_a_proxy_keeps_refusing_its_result(client):
    worker = Worker(client, dead_letter_queue="dead", retries=3)

    @worker.handler(QUEUE)
    async def first(_delivery: Delivery) -> str:
        return "answer"

    await client.queue(QUEUE).enqueue(1, then=[NextMessage(queue="next", takes_result=True)])
    refuse(client, 413, has_result, RESULT_RETRY_SECONDS * 2.5)
    await drain(worker)
    assert (await dead_bodies(client), [each.body for each in (await client.peek("next")).messages]) == ([], ["answer"])


@with_memory_node
async def test_a_checkpoint_that_a_proxy_refuses_rejects_no_message(client):
    worker = Worker(client, dead_letter_queue="dead", retries=3)

    async def charge() -> int:
        return 1

    @worker.handler(QUEUE, backoff_seconds=5, lease_seconds=600)
    async def pay(_delivery: Delivery) -> None:
        await acheckpoint("charge", charge)

    await enqueued(client, 1)
    refuse(client, 400, lambda exchange: exchange.url.endswith("/extend"), 40)
    await drain(worker)
    assert (await dead_bodies(client), (await client.stats(QUEUE))["totals"]["acked"]) == ([], 1)


@pytest.mark.parametrize("status", [400, 403, 404])
@with_memory_node
async def test_a_worker_that_has_reached_a_node_outlasts_a_proxy_that_refuses_leases(client, status):
    worker, calls = Worker(client), []
    worker.handler(QUEUE)(lambda _delivery: calls.append(1))
    await enqueued(client, 1)
    refuse(client, status, lambda exchange: exchange.url.endswith("/lease"), 40)
    await drain(worker)
    assert calls == [1]


@pytest.mark.parametrize("status", [400, 404])
@with_memory_node
async def test_a_worker_with_a_wrong_url_fails_instead_of_finding_its_queues_empty(client, status):
    worker = Worker(client)
    worker.handler(QUEUE)(lambda _delivery: None)
    refuse(client, status, lambda _: True, math.inf)
    with pytest.raises(Refused, match="is not a raftq node"):
        await drain(worker)


@with_memory_node
async def test_a_worker_sets_up_its_queue_after_a_proxy_has_refused_that_briefly(client):
    worker = Worker(client)
    worker.handler(QUEUE, result_seconds=600)(lambda _delivery: None)
    refuse(client, 400, lambda _: True, 3)
    await drain(worker)
    assert (await client.queue_settings(QUEUE))["result_seconds"] == 600
