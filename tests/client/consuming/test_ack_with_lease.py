"""One request acks a job and leases the next: `lease(ack=...)`, consumers and workers, in virtual time."""

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest

from raftq import AsyncClient, Busy, LeaseLost, NewMessage, NotFound, OutcomeUnknown, Refused, Unavailable, Worker
from raftq.client.connection.http.transport import Exchange, Lost, NotSent, Response
from tests.client.fake_nodes import carried_acks, problem
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.virtual_time import now, until

JOBS = 6
Fault = Callable[["Network", Exchange], Awaitable[Response]]


class Network:
    """A transport to a node in memory. The next requests that both ack and lease meet the `faults`, one each."""

    def __init__(self) -> None:
        self.node, self.faults = MemoryNode(), list[Fault]()
        self.is_down = False
        #: The verb and the body of each lease and ack. The verb of a lease with `ack` is "both".
        self.requests: list[tuple[str, dict[str, Any]]] = []

    @property
    def verbs(self) -> list[str]:
        return [verb for verb, _ in self.requests]

    async def send(self, exchange: Exchange) -> Response:
        await asyncio.sleep(0.002)
        verb = "both" if carried_acks(exchange) else exchange.url.rpartition("/")[2]
        if self.is_down:
            raise NotSent("refused")
        if verb not in ("lease", "ack", "both"):
            return await self.node.send(exchange)
        self.requests.append((verb, msgspec.msgpack.decode(exchange.body or b"")))
        return await (
            self.faults.pop(0)(self, exchange) if verb == "both" and self.faults else self.node.send(exchange)
        )

    async def close(self) -> None: ...


async def lost(network: Network, exchange: Exchange) -> Response:
    await network.node.send(exchange)
    raise Lost("reset")


async def lost_before_outage(network: Network, exchange: Exchange) -> Response:
    network.is_down = True
    return await lost(network, exchange)


async def unanswered(network: Network, exchange: Exchange) -> Response:
    await network.node.send(exchange)
    return await asyncio.Future[Response]()


def only_acked(status: int) -> Fault:
    """The node commits the ack, and fails the lease with this status."""

    async def fault(network: Network, exchange: Exchange) -> Response:
        body = msgspec.msgpack.encode({"receipts": carried_acks(exchange)})
        acked = await network.node.send(exchange._replace(url=exchange.url.replace("/lease", "/ack"), body=body))
        document = {"applied": "no", "acked": msgspec.msgpack.decode(acked.body)["results"]}
        return Response(status, {"Content-Type": "application/problem+json"}, msgspec.json.encode(document))

    return fault


def with_jobs(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run the test in virtual time. It gets a client and its network, and the queue `jobs` has JOBS messages."""

    async def scenario(**arguments: Any) -> None:
        network = Network()
        async with AsyncClient(URL, transport=network) as client:
            await client.enqueue("jobs", [NewMessage(body=number) for number in range(JOBS)])
            await test(client, network, **arguments)

    @functools.wraps(functools.partial(test, None, None))  # pytest sees only the further parameters
    def run(**arguments: Any) -> None:
        virtual_time.run(scenario(**arguments))

    return run


async def counts(client: AsyncClient) -> tuple[int, int, int]:
    stats = await client.stats("jobs")
    return stats["ready"], stats["leased"], stats["totals"]["acked"]


async def one_receipt(client: AsyncClient, seconds: float = 600) -> list[str]:
    return [message.receipt for message in await client.lease("jobs", lease_seconds=seconds)]


@pytest.mark.parametrize("faults", [[], [lost], [only_acked(429)], [only_acked(503)]])
@with_jobs
async def test_lease_reports_the_ack_and_the_next_message(client, network, faults) -> None:
    expired = await one_receipt(client, 1)
    await asyncio.sleep(2)
    receipts, network.faults = await one_receipt(client), list(faults)
    messages = await client.lease("jobs", ack=receipts + expired)
    assert [message.body for message in messages] == [1]
    statuses = [(each.receipt, each.status) for each in messages.acked]
    assert statuses == [(receipts[0], "done"), *((each, "gone") for each in expired)]
    assert await counts(client) == (JOBS - 2, 1, 1)
    assert len({body["request_id"] for _, body in network.requests[network.verbs.index("both") :]}) == 1


@pytest.mark.sweep
@pytest.mark.parametrize(("status", "kind"), [(404, NotFound), (429, Busy), (503, Unavailable)])
@with_jobs
async def test_the_error_of_a_failed_lease_has_the_results_of_the_ack(client, network, status, kind) -> None:
    receipts, network.faults = await one_receipt(client), [only_acked(status)] * 1000
    with pytest.raises(kind) as raised:
        await client.lease("jobs", ack=receipts)
    assert [each.status for each in raised.value.acked] == ["done"]


@with_jobs
async def test_a_problem_that_does_not_report_on_the_ack_leaves_its_outcome_unknown(client, network) -> None:
    async def no_leader(_network: Network, _exchange: Exchange) -> Response:
        return problem(503, "no")

    receipts, network.faults = await one_receipt(client), [no_leader] * 1000
    with pytest.raises(OutcomeUnknown) as raised:
        await client.lease("jobs", ack=receipts)
    assert not raised.value.acked


@with_jobs
async def test_a_malformed_receipt_is_refused(client, network) -> None:
    with pytest.raises(Refused, match=r"ack\[0\]"):
        await client.lease("jobs", ack=["no receipt"])
    with pytest.raises(TypeError, match="ack"):
        await client.lease("jobs", ack="1.7.0")
    assert network.verbs == ["both"]


async def work(client: AsyncClient, stop_after: int = JOBS, **options: Any) -> None:
    worker = Worker(client)

    @worker.handler("jobs", concurrency=1, **options)
    async def job(number: int) -> int:
        await asyncio.sleep(1)
        if number == stop_after - 1:
            worker.stop()
        return number

    await worker.run(signals=False)


@pytest.mark.sweep
@pytest.mark.parametrize("faults", [[], [lost, lost], [only_acked(429)], [only_acked(409)]])
@with_jobs
async def test_a_worker_acks_each_job_with_its_next_lease_and_the_last_one_alone(client, network, faults) -> None:
    network.faults = list(faults)
    await work(client)
    assert await counts(client) == (0, 0, JOBS)
    assert all(not body["wait_seconds"] for verb, body in network.requests if verb == "both")
    if not faults:
        assert network.verbs == ["lease", *["both"] * (JOBS - 1), "ack"]


@with_jobs
async def test_a_worker_sends_an_ack_with_a_result_alone(client, network) -> None:
    await work(client, result_seconds=60)
    assert (network.verbs.count("both"), network.verbs.count("ack")) == (0, JOBS)


@with_jobs
async def test_a_worker_that_stops_during_the_request_confirms_the_ack_and_releases_the_message(
    client, network
) -> None:
    worker, network.faults = Worker(client), [unanswered]

    @worker.handler("jobs", concurrency=1)
    async def job(_number: int) -> None:
        await asyncio.sleep(1)

    running = asyncio.create_task(worker.run(signals=False))
    await until(lambda: "both" in network.verbs)
    worker.stop()
    await running
    await asyncio.sleep(0.1)
    assert now() < 2
    assert sorted(network.verbs) == ["ack", "both", "lease", "lease"]
    assert await counts(client) == (JOBS - 1, 0, 1)


@pytest.mark.sweep
@pytest.mark.parametrize("queues", [("limited.0", "limited.1"), ("limited", "limited")])
@with_jobs
async def test_workers_take_turns_under_max_leased(client, network, queues) -> None:
    await client.queue("limited").define(partitions=2, max_leased=1)
    workers, turns = [Worker(client), Worker(client)], list[int]()
    for number, (worker, queue) in enumerate(zip(workers, queues, strict=True)):
        await client.enqueue(queue, [NewMessage(body=0)] * JOBS)

        @worker.handler(queue, concurrency=1)
        async def job(_body: int, number: int = number) -> None:
            turns.append(number)
            await asyncio.sleep(0.1)

    running = asyncio.gather(*(worker.run(signals=False) for worker in workers))
    await until(lambda: len(turns) >= JOBS)
    for worker in workers:
        worker.stop()
    await running
    assert turns[:JOBS].count(0) == JOBS // 2, turns


@with_jobs
async def test_a_loop_over_long_jobs_holds_no_message_that_it_has_not_asked_for(client, network) -> None:
    async with client.queue("jobs").consume() as consumer:
        for _ in range(JOBS):
            async with await anext(consumer):
                await asyncio.sleep(1)
    assert network.verbs == ["lease", "ack"] * JOBS


async def second_delivery(client: AsyncClient) -> tuple[Any, Any]:
    consumer = client.queue("jobs").consume(lease_seconds=600)
    async with await anext(consumer):
        await asyncio.sleep(1)
    delivery = await anext(consumer)
    await asyncio.sleep(1)
    return consumer, delivery


async def ask_for_next(consumer: Any) -> asyncio.Future[Any]:
    """Let another task ask for a message. Its lease request carries an ack that follows at once."""
    following = asyncio.ensure_future(anext(consumer, None))
    await asyncio.sleep(0)
    return following


@with_jobs
async def test_an_ack_returns_while_its_lease_is_still_being_retried(client, network) -> None:
    consumer, delivery = await second_delivery(client)
    began, network.faults = now(), [only_acked(429)] * 1000
    following = await ask_for_next(consumer)
    await delivery.ack()
    following.cancel()
    assert now() - began < 0.01
    assert network.verbs[-1] == "both"


@with_jobs
async def test_a_carried_ack_that_is_too_late_raises_lease_lost(client, network) -> None:
    consumer, delivery = await second_delivery(client)
    await client.end_leases("jobs", ids=[delivery.id])
    following = await ask_for_next(consumer)
    with pytest.raises(LeaseLost):
        await delivery.ack()
    assert (await following).id == delivery.id
    assert network.verbs[-1] == "both"


@pytest.mark.parametrize(("faults", "kind"), [([], Unavailable), ([lost_before_outage], OutcomeUnknown)])
@with_jobs
async def test_a_carried_ack_fails_in_an_outage_and_the_iteration_continues(client, network, faults, kind) -> None:
    consumer, delivery = await second_delivery(client)
    began, network.faults, network.is_down = now(), list(faults), not faults
    following = await ask_for_next(consumer)
    with pytest.raises(kind):
        await delivery.ack()
    assert now() - began < 31
    network.is_down = False
    assert (await following).body == 2
    assert (await counts(client))[0] == JOBS - 3  # the message of the lost response is not left behind


@with_jobs
async def test_an_ack_that_a_closing_consumer_cannot_repeat_has_an_unknown_outcome(client, network) -> None:
    consumer, delivery = await second_delivery(client)
    network.faults = [unanswered]
    following = asyncio.ensure_future(anext(consumer, None))
    acking = asyncio.create_task(delivery.ack())
    await until(lambda: "both" in network.verbs)
    network.is_down = True
    await consumer.close()
    with pytest.raises(OutcomeUnknown):
        await acking
    assert await following is None
    network.is_down = False


@with_jobs
async def test_a_refused_request_fails_neither_the_ack_nor_the_iteration(client, network) -> None:
    async def too_many_receipts(_network: Network, _exchange: Exchange) -> Response:
        return problem(413, "no")

    consumer, delivery = await second_delivery(client)
    network.faults = [too_many_receipts]
    following = await ask_for_next(consumer)
    await delivery.ack()
    assert "both" in network.verbs
    assert (await following).body == 2
    assert await counts(client) == (JOBS - 3, 1, 2)
