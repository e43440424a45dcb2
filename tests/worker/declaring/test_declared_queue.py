"""A worker takes no job of a queue that lacks a declared setting. It sets the setting, or else waits and says why."""

import asyncio
import logging
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from multidict import CIMultiDict

from raftq import AsyncClient, Client, Forbidden, NewMessage, Refused, Unauthorized, Worker
from raftq.client.connection.http.transport import Response
from raftq.client.errors import NODE_TYPES
from raftq.worker.declaring.declared_queue import REQUESTS_MAX
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.helpers import at_work
from tests.worker.memory_worker import drain, with_memory_node
from tests.worker.virtual_time import now, until

STRICT = {"strict_order": True, "group_by": "account"}


class Ledger:
    """A release of a program. A job with an even number is slower, so unordered jobs overtake each other."""

    def __init__(self, client, **options):
        self.worker = Worker(client)
        self.posted, self.starts, self.mails = [], [], []

        @self.worker.task(queue="ledger", name="post", retries=0, **options)
        async def post(account: str, number: int) -> None:
            self.starts.append(now())
            await asyncio.sleep(0 if number % 2 else 0.5)
            self.posted.append(number)

        @self.worker.task(name="mail")
        async def mail() -> None:
            await asyncio.sleep(3)
            self.mails.append(now())

        self.post, self.mail = post, mail

    async def send(self, count):
        await self.post.aenqueue_many(self.post.message("ada", number) for number in range(count))


class Node(MemoryNode):
    """Counts declarations, and can answer them with a refusal."""

    def __init__(self):
        super().__init__()
        self.refusal = None
        self.count = self.in_flight = self.peak = 0

    async def send(self, exchange, connection=None):
        if not exchange.url.endswith("/declaration"):
            return await super().send(exchange, connection)

        self.count += 1
        self.in_flight += 1
        self.peak = max(self.peak, self.in_flight)
        try:
            await asyncio.sleep(0.01)
            return self.refusal or await super().send(exchange, connection)
        finally:
            self.in_flight -= 1


def refusal(status, detail):
    body = f'{{"type": "{NODE_TYPES}refused", "detail": "{detail}"}}'.encode()
    return Response(status, CIMultiDict({"Content-Type": "application/problem+json"}), body)


@asynccontextmanager
async def connected():
    async with AsyncClient(URL, transport=(node := Node())) as client:
        yield client, node


@pytest.mark.sweep
@with_memory_node
async def test_a_backlog_runs_in_order_on_a_cluster_that_nobody_has_prepared(client):
    ledger = Ledger(client, **STRICT)
    await ledger.send(6)

    await drain(ledger.worker)

    assert ledger.posted == list(range(6))


@pytest.mark.sweep
@with_memory_node
async def test_a_backlog_obeys_a_declared_rate(client):
    ledger = Ledger(client, rate_limit=2, rate_seconds=10)
    await ledger.send(6)

    await drain(ledger.worker)

    assert all(later - earlier > 9.9 for earlier, later in zip(ledger.starts, ledger.starts[2:], strict=False))


@with_memory_node
async def test_a_handler_creates_its_queue_with_the_settings_even_if_it_exits_at_once(client):
    worker = Worker(client)
    worker.handler("crm", max_leased=3, fair=True)(lambda body: None)

    await drain(worker)

    found = await client.queue_settings("crm")
    assert (found["max_leased"], found["fair"]) == (3, True)


@pytest.mark.sweep
@settings(max_examples=8, deadline=None)
@given(st.floats(0, 12), st.floats(0, 7), st.booleans())
def test_a_queue_that_is_created_again_keeps_its_order(idle_seconds, deleted_seconds, takes_lists):
    async def run():
        async with connected() as (client, _):
            posted, running = [], []

            async def post(number: int) -> None:
                await post_list([number])

            async def post_list(numbers: list[int]) -> None:
                running.extend(numbers)
                await asyncio.sleep(0.1)
                posted.append(running.copy())
                running.clear()

            workers = Worker(client), Worker(client)
            for worker in workers:
                if takes_lists:
                    worker.bulk_handler("ledger", size=3, strict_order=True)(post_list)
                else:
                    worker.handler("ledger", strict_order=True)(post)

            async with at_work(workers[0]), at_work(workers[1]):
                await asyncio.sleep(0.5 + idle_seconds)
                await client.delete_queue("ledger")
                await asyncio.sleep(deleted_seconds)
                await client.queue("ledger").enqueue_many([NewMessage(body=n, group="ada") for n in range(6)])
                await until(lambda: sum(map(len, posted)) >= 6)

            assert posted == [[number] for number in range(6)]

    virtual_time.run(run())


@with_memory_node
async def test_a_running_worker_leaves_a_deleted_queue_deleted(client):
    async with at_work(Ledger(client, max_leased=3).worker):
        await asyncio.sleep(1)
        await client.delete_queue("ledger")
        await asyncio.sleep(30)

        assert "ledger" not in [queue["name"] for queue in await client.queues()]


@with_memory_node
async def test_a_purge_costs_no_lease_of_a_rate(client):
    ledger = Ledger(client, rate_limit=4, rate_seconds=600)
    async with at_work(ledger.worker):
        await asyncio.sleep(1)
        await client.purge_queue("ledger")
        await ledger.send(4)
        await asyncio.sleep(5)

        assert len(ledger.posted) == 4


@pytest.mark.sweep
@with_memory_node
async def test_a_worker_waits_for_the_leases_of_an_older_release_and_serves_its_other_queues(client, caplog):
    caplog.set_level(logging.INFO, "raftq.worker")
    ledger = Ledger(client, **STRICT)
    await ledger.send(4)
    await ledger.mail.aenqueue()
    [held] = await client.lease("ledger", max=1, lease_seconds=100)

    running = asyncio.create_task(drain(ledger.worker))
    await asyncio.sleep(8)
    assert (len(ledger.mails), ledger.starts, ledger.worker._health_problem()) == (1, [], None)
    assert caplog.text.count("ledger, which lacks the declared strict_order") == 1

    await client.release("ledger", [held.receipt])
    await running
    assert ledger.posted == [0, 1, 2, 3]
    assert "so its jobs run" in caplog.text


@pytest.mark.sweep
@with_memory_node
async def test_until_empty_finishes_the_other_queues_and_then_fails_for_a_conflict(client):
    await client.queue("ledger").define(partitions=2)
    ledger = Ledger(client, rate_limit=5)
    await drain(ledger.worker)  # no job waits yet

    await ledger.send(1)
    await ledger.mail.aenqueue()
    with pytest.raises(Refused, match=r"ledger, which lacks the declared rate_limit.*partitions"):
        await drain(ledger.worker)

    assert (len(ledger.mails), ledger.starts) == (1, [])


def test_the_log_names_the_order_that_keeps_a_higher_limit_per_group_at_one(caplog):
    async def run():
        async with connected() as (client, _):
            await client.define_queue("ledger", {"strict_order": True})
            await drain(Ledger(client, max_leased_per_group=4, group_by="account").worker)

    virtual_time.run(run())
    assert "still has strict_order. To end that: raftq queues set ledger --strict-order no" in caplog.text


@pytest.fixture
def without_admin(monkeypatch):
    monkeypatch.setattr("raftq.api.routes.declarations._may_declare", lambda _ctx: False)


@pytest.mark.usefixtures("without_admin")
def test_a_worker_without_admin_waits_until_an_operator_sets_the_limit(caplog):
    async def run():
        async with connected() as (client, _):
            ledger = Ledger(client, rate_limit=5, rate_seconds=60)
            await ledger.send(2)

            async with at_work(ledger.worker):
                await asyncio.sleep(5)
                assert ledger.starts == []
                assert "raftq queues set ledger --rate-limit 5 --rate-seconds 60" in caplog.text

                await client.change_queue("ledger", {"rate_limit": 9})
                await until(lambda: len(ledger.posted) == 2)
            assert "is 9 in 1 s, and not the declared 5 in 60 s" in caplog.text

    virtual_time.run(run())


@with_memory_node
async def test_the_log_names_no_limit_that_strict_order_only_implies(client, caplog):
    await client.queue("ledger").define()
    obstacle = {"reason": "forbidden", "detail": "grant admin", "needs_person": True}
    state = {"settings": {}, "missing": ["strict_order", "max_leased_per_group"], "obstacle": obstacle}

    with patch.object(client, "_declare_settings", return_value=state):
        await drain(Ledger(client, **STRICT).worker)

    assert "strict_order: grant admin. By hand: raftq queues set ledger --strict-order yes\n" in caplog.text


def test_a_node_that_cannot_store_the_declaration_still_gets_its_prepared_queue_drained():
    async def run():
        async with connected() as (client, node):
            node.refusal = refusal(507, "the disk is full")
            await client.queue("ledger").define(strict_order=True)
            ledger = Ledger(client, **STRICT)
            await ledger.send(4)

            await drain(ledger.worker)

            assert ledger.posted == [0, 1, 2, 3]

    virtual_time.run(run())


@pytest.mark.sweep
@pytest.mark.parametrize(("status", "error"), [(401, Unauthorized), (403, Forbidden)])
def test_a_token_that_cannot_lease_ends_the_worker_as_without_a_declaration(status, error):
    async def run():
        async with connected() as (client, node):
            node.refusal = refusal(status, "no")
            with pytest.raises(error):
                await Ledger(client, **STRICT).worker.run(signals=False)

    virtual_time.run(run())


@pytest.mark.sweep
def test_no_job_runs_after_a_definition_has_removed_a_declaration_that_had_lapsed():
    async def run():
        async with connected() as (client, node):
            ledger = Ledger(client, max_leased=1)
            async with at_work(ledger.worker):
                await ledger.send(1)
                await until(lambda: ledger.posted)
                node.refusal = refusal(503, "no leader")
                with patch.object(client, "_queue_details", lambda *_: asyncio.sleep(3600)):
                    await asyncio.sleep(45)

                await client.queue("ledger").define()
                await ledger.send(4)
                await asyncio.sleep(20)
                assert ledger.posted == [0]

                node.refusal = None
                await until(lambda: len(ledger.posted) == 5)
                assert ledger.posted == [0, 0, 1, 2, 3]

    virtual_time.run(run())


@pytest.mark.sweep
@with_memory_node
async def test_the_stricter_release_wins_while_it_runs(client):
    async with at_work(Ledger(client, max_leased=9).worker):
        async with at_work(Ledger(client, max_leased=2).worker):
            await asyncio.sleep(1)
            for _ in range(25):
                assert (await client.queue_settings("ledger"))["max_leased"] == 2
                await asyncio.sleep(3)

        await asyncio.sleep(36)
        assert (await client.queue_settings("ledger"))["max_leased"] == 9


@pytest.mark.sweep
def test_many_queues_share_a_few_connections_and_a_worker_without_declarations_sends_none():
    async def run():
        async with connected() as (client, node):
            await drain(Ledger(client).worker)
            assert node.count == 0

            worker = Worker(client)
            for number in range(30):
                worker.handler(f"queue-{number}", max_leased=1)(lambda body: None)
            await drain(worker)
            assert node.peak == REQUESTS_MAX
            assert all(queue["max_leased"] == 1 for queue in await client.queues(prefix="queue-"))

    virtual_time.run(run())


def test_the_recorder_stops_a_declared_group_at_a_failure(raftq_recorder):
    worker, posted = Worker(), []

    @worker.task(queue="ledger", retries=0, **STRICT)
    def post(account: str, cents: int) -> None:
        posted.append((account, 100 // cents))

    for account, cents in ("ada", 1), ("ada", 0), ("ada", 2), ("bob", 4):
        post.enqueue(account, cents)
    raftq_recorder.work(worker, follow_failures=True)

    assert posted == [("ada", 100), ("bob", 25)]
    assert len(raftq_recorder.enqueued("ledger.dead")) == 1


def test_the_recorder_prefers_the_number_of_the_test(raftq_recorder):
    worker, sizes = Worker(), []

    @worker.bulk_handler("rows", size=10, max_leased=2)
    def store(rows: list[int]) -> None:
        sizes.append(len(rows))

    store.enqueue_many(range(4))
    raftq_recorder.work(worker)
    with Client() as client:
        client.change_queue("rows", {"max_leased": 3})
    store.enqueue_many(range(4))
    raftq_recorder.work(worker)

    assert sizes == [2, 2, 3, 1]


@pytest.mark.usefixtures("without_admin")
def test_a_strict_worker_survives_a_wait_for_an_operator_and_prints_the_command(caplog):
    async def scenario():
        async with connected() as (client, _):
            ledger = Ledger(client, **STRICT)
            await ledger.send(1)
            async with at_work(ledger.worker):
                await asyncio.sleep(3)
            assert ledger.posted == []

    virtual_time.run(scenario())
    assert "By hand: raftq queues set ledger --strict-order yes\n" in caplog.text
