"""Every operation, against the real front end and state machine."""

import asyncio
import os
from datetime import UTC, datetime

import pydantic
import pytest

from raftq.cli.workers.environ_fallbacks import environ_fallbacks
from raftq.client.client import AsyncClient
from raftq.client.connection import environment
from raftq.client.errors import NotFound
from raftq.client.models import NewMessage
from raftq.client.sync import Client
from tests.client.fake_nodes import Node, client_of

TOKEN = f"rq_{'0' * 12}_{'a' * 43}"


async def test_enqueue_lease_ack(client: AsyncClient) -> None:
    bodies = [b"\x00\xff", "text", {"a": [1, None]}, b""]
    enqueued = await client.enqueue("jobs", [NewMessage(body=body) for body in bodies])
    leased = await client.lease("jobs", max=10, lease_seconds=30)
    assert [message.body for message in leased] == bodies
    assert [message.id for message in leased] == [message.id for message in enqueued.messages]
    assert {message.deliveries for message in leased} == {1}
    results = await client.ack("jobs", [message.receipt for message in leased])
    assert {result.status for result in results} == {"done"}
    assert (await client.stats("jobs"))["ready"] == 0


async def test_without_urls_the_client_uses_the_environment(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTQ_URL", f"http://127.0.0.1:1,{node.url}")
    monkeypatch.setenv("RAFTQ_TOKEN", "no token")
    with pytest.raises(ValueError, match="token"):
        await AsyncClient().queues()
    made_before = AsyncClient()  # as at the top of a module that a test imports
    monkeypatch.delenv("RAFTQ_TOKEN")
    monkeypatch.setenv("RAFTQ_NAMESPACE", '"billing"\r')  # from an .env file
    async with made_before as client, AsyncClient(node.url, namespace="default") as other:
        await client.define_queue("jobs")
        assert (len(await client.queues()), await other.queues()) == (1, [])


async def test_attributes_priority_and_dedup(client: AsyncClient) -> None:
    first = NewMessage(body=1, attributes={"a": "x", "n": 2, "b": True}, priority=3, dedup_id="d")
    [one] = (await client.enqueue("jobs", [first])).messages
    [two] = (await client.enqueue("jobs", [first])).messages
    assert (two.id, two.duplicate) == (one.id, True)
    [leased] = await client.lease("jobs")
    assert (leased.attributes, leased.priority) == ({"a": "x", "n": 2, "b": True}, 3)


async def test_a_lease_of_some_groups(client: AsyncClient) -> None:
    await client.define_queue("jobs", {"max_leased_per_group": 1})
    await client.enqueue("jobs", [NewMessage(body=at, group=group) for at, group in enumerate(["a", "b", "a", None])])
    [one] = await client.lease("jobs", max=9, groups=["a", "c"])
    assert (one.body, one.group) == (0, "a")
    async with client.stream() as stream:
        assert await stream.lease("jobs", groups=["a"]) == []
        await stream.ack("jobs", [one.receipt])
        assert [message.body for message in await stream.lease("jobs", max=9, groups=["b", "a"])] == [1, 2]
    assert [message.group for message in await client.lease("jobs", max=9)] == [None]


async def test_nack_release_extend(client: AsyncClient) -> None:
    await client.enqueue("jobs", [NewMessage(body=1)])
    [first] = await client.lease("jobs")
    assert (await client.nack("jobs", [first.receipt]))[0].status == "done"
    [second] = await client.lease("jobs")
    assert (second.failures, second.fence > first.fence) == (1, True)
    assert (await client.extend("jobs", [second.receipt], lease_seconds=60))[0].status == "done"
    assert (await client.release("jobs", [second.receipt]))[0].status == "done"
    [third] = await client.lease("jobs")
    assert (third.failures, third.deliveries) == (1, 3)
    assert (await client.ack("jobs", [first.receipt]))[0].status == "gone"


async def test_a_nack_with_a_delay_comes_back_later(node: Node, client: AsyncClient) -> None:
    await client.enqueue("jobs", [NewMessage(body=1)])
    [leased] = await client.lease("jobs")
    await client.nack("jobs", [leased.receipt], delay_seconds=10)
    assert await client.lease("jobs") == []
    node.replica.later(11)
    assert len(await client.lease("jobs")) == 1


async def test_rejected_messages_are_found_in_the_dead_letter_queue(client: AsyncClient) -> None:
    settings = await client.define_queue("jobs", {"dead_letter_queue": "dead"})
    assert (settings["dead_letter_queue"], settings["max_failures"]) == ("dead", 20)
    await client.enqueue("jobs", [NewMessage(body=1), NewMessage(body=2)])
    first, second = await client.lease("jobs", max=2)
    assert (await client.reject("jobs", [first.receipt], reason="no user"))[0].status == "done"
    assert (await client.reject("jobs", [second.receipt]))[0].status == "done"
    letters = (await client.peek("dead")).messages
    assert [letter.dead_letter and letter.dead_letter.reason for letter in letters] == ["rejected: no user", "rejected"]
    assert [letter.dead_letter and letter.dead_letter.id for letter in letters] == [first.id, second.id]
    assert first.dead_letter is None
    changed = await client.change_queue("jobs", {"dead_letter_queue": None, "max_messages": 1})
    assert changed == settings | {"dead_letter_queue": None, "max_failures": None, "max_messages": 1}
    with pytest.raises(NotFound):
        await client.change_queue("none", {})


@pytest.mark.sweep
async def test_an_enqueue_waits_for_room_in_a_full_queue(node: Node) -> None:
    sent: list[str] = []
    async with client_of(node, lambda exchange: sent.append(exchange.url)) as client:
        await client.define_queue("jobs", {"max_messages": 1})
        await client.enqueue("jobs", [NewMessage(body=1)])
        [leased] = await client.lease("jobs")
        sent.clear()
        waiting = asyncio.ensure_future(client.enqueue("jobs", [NewMessage(body=2)]))
        while sum(url.endswith("/messages") for url in sent) < 2:  # the node refused the first attempt
            await asyncio.sleep(0.001)
        assert not waiting.done()
        await client.ack("jobs", [leased.receipt])
        await waiting


async def test_a_lease_waits_for_the_enqueue(node: Node, client: AsyncClient) -> None:
    await client.define_queue("jobs")
    async with client_of(node) as other:
        waiting = asyncio.ensure_future(client.lease("jobs", wait_seconds=30))
        await other.enqueue("jobs", [NewMessage(body=1)])
        assert len(await waiting) == 1


async def test_peek_and_message(client: AsyncClient) -> None:
    enqueued = await client.enqueue("jobs", [NewMessage(body=number) for number in range(5)])
    page = await client.peek("jobs", limit=3)
    rest = await client.peek("jobs", limit=3, cursor=page.cursor)
    assert [message.body for message in page.messages + rest.messages] == list(range(5))
    assert rest.cursor is None
    assert (await client.message("jobs", enqueued.messages[2].id)).body == 2
    with pytest.raises(NotFound):
        await client.message("jobs", "1-0-999")


async def test_queues_are_defined_and_deleted(client: AsyncClient) -> None:
    assert (await client.define_queue("jobs", {"lease_seconds": 5}))["lease_seconds"] == 5
    await client.delete_queue("jobs")
    with pytest.raises(NotFound):
        await client.stats("jobs")
    assert (await client.stats())["queues"] == 0


async def test_the_cluster_is_described(node: Node, client: AsyncClient) -> None:
    cluster = await client.cluster()
    assert (cluster.cluster_id, cluster.leader, cluster.nodes[0].api_url) == ("c1", "n1", node.url)


class Order(pydantic.BaseModel):
    item: str
    at: datetime


async def test_a_body_may_contain_a_pydantic_model(client: AsyncClient) -> None:
    order = Order(item="lamp", at=datetime(2026, 1, 1, tzinfo=UTC))
    orders = client.queue("orders")
    await orders.enqueue(order)
    await orders.enqueue_many([NewMessage(body=[order])])
    async with client.stream() as stream:
        await stream.enqueue("orders", NewMessage(body={"order": order}))
    sent = {"item": "lamp", "at": "2026-01-01T00:00:00Z"}
    assert [message.body for message in (await orders.peek()).messages] == [sent, [sent], {"order": sent}]
    with pytest.raises(TypeError, match="a body cannot contain object"):
        await orders.enqueue(object())


async def test_define_warns_of_the_settings_that_it_resets_without_being_told(client, caplog):
    queue = client.queue("redefined")
    await queue.define(max_messages=5)
    await queue.define(max_messages=None, dead_letter_queue="dead", dedup_window_seconds=0)
    await queue.define(if_missing=True)
    assert "define()" not in caplog.text
    await queue.define(max_failures=1)
    assert "not given: dedup_window_seconds (was 0.0), dead_letter_queue (was 'dead'). To keep" in caplog.text


@pytest.mark.parametrize("named", ["", "http://localhost:7701/", "b:1,https://shop:secret@127.0.0.1:7701"])
@pytest.mark.parametrize("kind", [AsyncClient, Client])
def test_a_client_with_a_url_refuses_to_miss_the_namespace_of_its_workers(monkeypatch, kind, named):
    monkeypatch.setenv("RAFTQ_NAMESPACE", "staging")
    monkeypatch.setenv("RAFTQ_URL", named)
    with pytest.raises(ValueError, match="pass namespace='staging' or namespace='default'"):
        kind("http://127.0.0.1:7701")

    assert AsyncClient().namespace == "staging"
    assert AsyncClient("http://127.0.0.1:7701", namespace="default").namespace == "default"
    monkeypatch.setenv("RAFTQ_NAMESPACE", "default")
    assert AsyncClient("http://127.0.0.1:7701").namespace is None


@pytest.mark.parametrize(("named", "token"), [("http://y", None), ("no URL", None), ("http://x", TOKEN)])
def test_a_client_with_a_token_or_of_other_nodes_only_warns_of_the_namespace(monkeypatch, caplog, named, token):
    monkeypatch.setattr(environment._log, "_warned", set())
    monkeypatch.setenv("RAFTQ_NAMESPACE", "staging")
    monkeypatch.setenv("RAFTQ_URL", named)
    assert [AsyncClient("http://x", token=token).namespace for _ in range(2)] == [None, None]
    assert caplog.text.count("ignores RAFTQ_NAMESPACE=staging") == 1


def test_the_check_of_the_namespace_leaves_the_choice_of_the_cluster_to_a_later_env_file(monkeypatch):
    monkeypatch.setenv("RAFTQ_NAMESPACE", "staging")
    monkeypatch.delenv("RAFTQ_URL", raising=False)
    with environ_fallbacks({"RAFTQ_URL": "http://local"}):
        AsyncClient("http://x", token=TOKEN)
        with pytest.raises(ValueError, match="RAFTQ_NAMESPACE"):
            AsyncClient("http://x")
    assert "RAFTQ_URL" not in os.environ
