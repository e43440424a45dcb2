"""A lease belongs to the cluster that gave it, and a consumer leases no more than its link has carried."""

import asyncio
from itertools import cycle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import Ack, AsyncClient, Enqueue, LeaseLost, NewMessage, OutcomeUnknown, Refused, Worker
from raftq.client.connection import environment
from raftq.client.connection.http.traffic import LEASE_BYTES_HEADER, LeaseBudget
from raftq.client.connection.http.transport import Lost
from raftq.client.connection.nodes.cluster_identity import ClusterIdentity
from raftq.client.consuming.delivery import lease_of
from raftq.worker.declaring import schedules
from tests.client.fake_nodes import IMPATIENT
from tests.client.memory_node import URL, MemoryNode
from tests.support.waiting import until


class Address:
    """The transport to one address, at which a test puts one cluster after another."""

    def __init__(self):
        self.clusters = 0
        self.after_response = lambda _exchange: None

    async def start_cluster(self):
        self.clusters += 1
        node = MemoryNode()
        node.sends_identity = True
        node.replica.recent_folders = (str(self.clusters) * 32,)
        self.admin = AsyncClient(URL, transport=node)
        await self.admin.enqueue("jobs", [NewMessage(body=self.clusters)])
        return node

    async def send(self, exchange):
        response = await self.node.send(exchange)
        self.after_response(exchange)
        return response

    async def close(self): ...


@pytest.fixture
async def held():
    """A delivery of the first cluster, and a second cluster that has issued the same receipt."""
    address = Address()
    address.node = await address.start_cluster()
    client = AsyncClient(URL, transport=address, patience=IMPATIENT)
    async with client, client.queue("jobs").consume(prefetch=0, lease_seconds=600) as consumer:
        delivery = await anext(consumer)
        successor = await address.start_cluster()
        [twin] = await address.admin.lease("jobs", lease_seconds=600)
        assert twin.receipt == lease_of(delivery).receipt

        yield address, successor, client, delivery

        assert [result.status for result in await address.admin.ack("jobs", [twin.receipt])] == ["done"]


@pytest.mark.sweep
@pytest.mark.parametrize("has_followed", [False, True])
@pytest.mark.parametrize("verb", ["ack", "nack", "release", "reject", "transact"])
async def test_a_lease_of_a_former_cluster_settles_nothing(held, verb, has_followed):
    address, address.node, client, delivery = held
    if has_followed:
        await client.stats("jobs")
        assert delivery.lost

    with pytest.raises(LeaseLost, match="cluster"):
        await (delivery.transact([]) if verb == "transact" else getattr(delivery, verb)())


@pytest.fixture(params=["lease", "delivery"])
async def own_receipt(request):
    """Like `held`, with a receipt that the program passes itself."""
    address = Address()
    address.node = await address.start_cluster()
    client = AsyncClient(URL, transport=address, patience=IMPATIENT)
    async with client, client.queue("jobs").consume(prefetch=0, lease_seconds=600) as consumer:
        if request.param == "lease":
            [message] = await client.lease("jobs", lease_seconds=600)
        else:
            message = await anext(consumer)
        receipt = message.receipt
        address.node = await address.start_cluster()
        [twin] = await address.admin.lease("jobs", lease_seconds=600)
        assert twin.receipt == receipt

        yield address, client, receipt

        assert [result.status for result in await address.admin.ack("jobs", [receipt])] == ["done"]


@pytest.mark.sweep
@pytest.mark.parametrize("has_followed", [False, True])
@pytest.mark.parametrize("verb", ["ack", "nack", "release", "reject", "extend", "lease", "transact"])
async def test_a_receipt_of_a_former_cluster_is_gone(own_receipt, verb, has_followed):
    _, client, receipt = own_receipt
    if has_followed:
        await client.stats("jobs")

    if verb == "transact":
        with pytest.raises(Refused) as refusal:
            await client.transact([Enqueue("jobs", [NewMessage(body=3)]), Ack("jobs", [receipt])])
        [operation] = refusal.value.fields["operations"]
        assert (operation["operation"], operation["type"], operation["receipts"]) == (1, "gone", [receipt])
    else:
        settling = client.lease("jobs", ack=[receipt]) if verb == "lease" else getattr(client, verb)("jobs", [receipt])
        results = await settling
        assert [result.status for result in getattr(results, "acked", results)] == ["gone"]


@pytest.mark.sweep
async def test_a_receipt_of_another_client_is_acked_beside_a_former_one(own_receipt):
    address, client, receipt = own_receipt
    await address.admin.change_queue("jobs", {"result_seconds": 60})
    await address.admin.enqueue("jobs", [NewMessage(body=3)])
    [other] = await address.admin.lease("jobs")

    results = await client.ack("jobs", [receipt, other.receipt], results=["former", "other"])

    assert [(result.receipt, result.status) for result in results] == [(receipt, "gone"), (other.receipt, "done")]
    assert (await address.admin.job("jobs", other.id)).result == "other"


async def test_a_receipt_that_the_new_cluster_issues_again_is_valid():
    address = Address()
    async with AsyncClient(URL, transport=address, patience=IMPATIENT) as client:
        for _ in range(2):
            address.node = await address.start_cluster()
            [message] = await client.lease("jobs")

        assert [result.status for result in await client.ack("jobs", [message.receipt])] == ["done"]


async def test_an_ack_that_the_former_cluster_may_have_applied_stays_unknown(held):
    def vanish(exchange):
        if exchange.url.endswith("/ack") and address.node is not successor:
            address.node = successor
            raise Lost("reset")

    address, successor, _, delivery = held
    address.after_response = vanish

    with pytest.raises(OutcomeUnknown):
        await delivery.ack()


async def test_the_lease_guard_names_the_cluster_and_forgets_the_leases_of_a_former_one(held):
    address, successor, client, delivery = held
    assert client._caller.access(None).headers["Rq-Cluster"] == "11111111"

    address.node = successor
    await client.stats("jobs")

    assert client._caller.access(None).headers["Rq-Cluster"] == "22222222"
    assert not client.leases.is_pending(lease_of(delivery))


async def test_equal_receipts_of_two_clusters_give_celery_two_delivery_tags():
    address = Address()
    deliveries = []
    client = AsyncClient(URL, transport=address, patience=IMPATIENT)
    async with client, client.queue("jobs").consume(prefetch=0) as consumer:
        for _ in range(2):
            address.node = await address.start_cluster()
            deliveries.append(await anext(consumer))
        old, new = deliveries

        assert old.receipt == new.receipt
        assert lease_of(old).key != lease_of(new).key


@pytest.mark.sweep
@pytest.mark.parametrize("strangers", [1, 2, 3, 4])
async def test_a_round_robin_over_two_clusters_leads_to_the_right_one(strangers):
    address = Address()
    other = await address.start_cluster()
    address.node = await address.start_cluster()
    async with AsyncClient(URL, transport=address) as client:
        await client.cluster()
        turns = cycle([address.node, *[other] * strangers])
        address.send = lambda exchange: next(turns).send(exchange)
        for number in range(10):
            await client.enqueue("jobs", [NewMessage(body=number)])

    assert (await address.admin.stats("jobs"))["ready"] == 11


@pytest.mark.sweep
@given(st.lists(st.integers(0, 2), max_size=20))
def test_a_cluster_is_recognized_while_its_members_are_replaced_one_by_one(positions):
    members = ["a", "b", "c"]
    cluster = ClusterIdentity(".".join(members))
    for number, position in enumerate(positions):
        members[position] = f"new{number}"
        assert cluster.recognize(".".join(members))
        assert not any(map(cluster.recognize, ["x.y.z", "none.x", f"none.{members[0]}"]))


def test_a_provisional_identity_keeps_other_clusters_out_except_at_a_seed():
    cluster = ClusterIdentity()
    assert cluster.recognize("none.a.b")
    assert not any(map(cluster.recognize, ["x.y.z", "none.x.y.z"]))
    assert cluster.recognize("b.c")

    cluster = ClusterIdentity("none.a")
    assert cluster.recognize("b.c", is_from_seed=True)
    assert not cluster.recognize("x.y.z", is_from_seed=True)


async def test_a_new_consumer_starts_with_one_large_message():
    address = Address()
    address.node = await address.start_cluster()
    await address.admin.enqueue("scans", [NewMessage(body=bytes(100_000))] * 4)

    async with AsyncClient(URL, transport=address) as client, client.queue("scans").consume() as consumer:
        deliveries = await asyncio.gather(*(anext(consumer) for _ in range(4)))
        for delivery in deliveries:
            await delivery.ack()

    first, second, *_ = sorted(delivery.fence for delivery in deliveries)
    assert first != second


@pytest.mark.sweep
@given(st.integers(1, 2**23), st.floats(0.001, 100), st.floats(1, 600))
def test_a_budget_grows_to_what_arrives_in_less_than_half_of_a_lease(size_bytes, seconds, lease_seconds):
    budget = LeaseBudget(lease_seconds)
    first = int(budget.headers()[LEASE_BYTES_HEADER])

    budget.record_response(size_bytes, seconds)

    carried = size_bytes / seconds * lease_seconds
    limit = int(budget.headers().get(LEASE_BYTES_HEADER, 2**24))
    assert min(carried / 6, 2**24) <= limit <= max(first, carried / 2)


@pytest.mark.sweep
@pytest.mark.parametrize("is_bulk", [False, True])
async def test_a_worker_sets_up_its_schedules_and_its_queue_in_the_next_cluster(monkeypatch, caplog, is_bulk):
    monkeypatch.setattr(schedules, "CLUSTER_CHECK_SECONDS", 0.01)
    caplog.set_level("INFO", "raftq.worker")
    address = Address()
    address.node = await address.start_cluster()
    seen = []

    async with AsyncClient(URL, transport=address, patience=IMPATIENT) as client:
        worker = Worker(client)

        @worker.schedule("nightly", cron="0 3 1 1 *", body=0)
        @worker.handler("reports")
        async def report(number: int): ...

        async def one(number: int):
            seen.append(number)

        async def many(numbers: list[int]):
            seen.extend(numbers)

        if is_bulk:
            worker.bulk_handler("jobs", size=1, result_seconds=60)(many)
        else:
            worker.handler("jobs", result_seconds=60)(one)

        working = asyncio.create_task(worker.run(signals=False))
        await until(lambda: seen == [1])

        former = address.node
        address.node = await address.start_cluster()
        await client.stats("jobs")
        await AsyncClient(URL, transport=former).enqueue("jobs", [NewMessage(body=9)])  # ends the long poll
        await until(lambda: 2 in seen and caplog.text.count("defined the schedule nightly") == 2)

        worker.stop()
        await working

    assert [each["name"] for each in await address.admin.schedules()] == ["nightly"]
    assert (await address.admin.queue_settings("jobs"))["result_seconds"] == 60


async def test_a_url_that_reaches_two_working_clusters_is_warned_of(caplog):
    address = Address()
    own = address.node = await address.start_cluster()
    other = await address.start_cluster()

    async with AsyncClient(URL, transport=address, patience=IMPATIENT) as client:
        await client.enqueue("jobs", [NewMessage(body=3)])
        assert "also reaches a cluster" not in caplog.text

        address.node = other
        address.after_response = lambda _exchange: setattr(address, "node", own)
        await client.enqueue("jobs", [NewMessage(body=4)])

        assert (await client.stats("jobs"))["ready"] == 3
    assert "also reaches a cluster" in caplog.text


@pytest.fixture
async def client_of_environment(monkeypatch):
    monkeypatch.setenv("RAFTQ_URL", URL)
    address = Address()
    address.node = await address.start_cluster()
    async with AsyncClient(transport=address, patience=IMPATIENT) as client:
        yield address, client


@pytest.mark.parametrize("reloads", [1, 2])
async def test_an_open_long_poll_keeps_its_job_when_the_environment_is_read_again(client_of_environment, reloads):
    address, client = client_of_environment
    polls = []
    send = address.send
    address.send = lambda exchange: polls.append(exchange.url.endswith("/mails/lease")) or send(exchange)
    await client.queue("mails").define()

    async with client.queue("mails").consume(prefetch=0, lease_seconds=600) as consumer:
        receiving = asyncio.ensure_future(anext(consumer))
        await until(lambda: any(polls))
        for _ in range(reloads):
            environment.reload()
        await client.queue("mails").enqueue("next")

        await until(lambda: receiving.done() or sum(polls) > 1)
        assert receiving.done(), "the consumer has dropped the response, and polls again"
        delivery = receiving.result()
        assert (delivery.body, delivery.deliveries) == ("next", 1)
        await delivery.ack()


async def test_leases_are_still_lost_with_their_cluster_after_the_environment_was_read_again(client_of_environment):
    address, client = client_of_environment
    async with client.queue("jobs").consume(prefetch=0, lease_seconds=600) as consumer:
        delivery = await anext(consumer)
        environment.reload()

        address.node = await address.start_cluster()
        await client.stats("jobs")

        assert delivery.lost


async def test_another_url_in_the_environment_is_used_without_a_warning(client_of_environment, monkeypatch, caplog):
    address, client = client_of_environment
    await client.stats("jobs")

    address.node = await address.start_cluster()
    monkeypatch.setenv("RAFTQ_URL", "http://y")
    environment.reload()

    assert [message.body for message in await client.lease("jobs")] == [2]
    assert "another cluster" not in caplog.text
