"""Operator actions on messages selected by id, and the search for messages."""

import base64
from typing import Any
from urllib.parse import quote

import pytest

from raftq.api.routes.messages import bulk_actions
from tests.api.conftest import Client


async def manage(client: Client, action: str, ids: list[str], queue: str = "jobs", **fields: Any) -> list[str]:
    reply = await client("POST", f"/v1/queues/{queue}/messages/{action}", {"ids": ids, **fields})
    assert reply.status == 200, reply
    assert [one["id"] for one in reply.json["results"]] == ids
    return [one["status"] for one in reply.json["results"]]


async def test_chosen_messages_are_deleted(client: Client) -> None:
    ids = await client.enqueue("a", "b", "c")
    await client.lease()
    assert await manage(client, "delete", [*ids[:2], ids[1]]) == ["leased", "done", "done"]
    assert await manage(client, "delete", ids[1:2]) == ["gone"]
    assert [one["body"] for one in await client.lease()] == ["c"]


async def test_large_messages_are_deleted_in_several_commands(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_actions, "_READ_BYTES_MAX", 2_500)
    ids = [(await client.enqueue("x" * 1_000))[0] for _ in range(5)]
    index = client.replica.status().applied_index
    assert await manage(client, "delete", ids[:4], request_id="a") == ["done"] * 4
    assert client.replica.status().applied_index == index + 2
    # The queue is small now, so the retried request would fit into one command instead of several.
    assert await manage(client, "delete", ids[:4], request_id="a") == ["done"] * 4
    assert await manage(client, "delete", ids) == ["gone"] * 4 + ["done"]


@pytest.mark.sweep
async def test_many_messages_are_deleted_in_several_commands(client: Client) -> None:
    ids = await client.enqueue(*["x"] * 450)
    index = client.replica.status().applied_index
    assert await manage(client, "delete", ids, request_id="a") == ["done"] * 450
    assert client.replica.status().applied_index == index + 3
    assert await manage(client, "delete", ids, request_id="a") == ["done"] * 450


async def test_delayed_messages_are_made_ready(client: Client) -> None:
    reply = await client("POST", "/v1/queues/jobs/messages", {"body": "later", "delay_seconds": 3600})
    assert await manage(client, "ready", [reply.json["messages"][0]["id"]]) == ["done"]
    assert [one["body"] for one in await client.lease()] == ["later"]


async def test_chosen_dead_letters_go_back_or_elsewhere(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"dead_letter_queue": "dead"})
    await client.enqueue("a", "b")
    receipts = [one["receipt"] for one in await client.lease(max=2)]
    await client("POST", "/v1/queues/jobs/reject", {"receipts": receipts})
    first, second = [one["id"] for one in await client.lease("dead", max=2, lease_seconds=0.001)]
    client.replica.later(1.0)
    assert await manage(client, "redrive", [first], "dead") == ["done"]
    await client("PUT", "/v1/queues/other")
    assert await manage(client, "redrive", [second], "dead", to="other") == ["done"]
    assert [len(await client.lease(queue)) for queue in ("jobs", "other")] == [1, 1]


@pytest.mark.parametrize(
    ("fields", "field"), [({"ids": []}, "ids"), ({"ids": ["1.0.7"]}, "ids[0]"), ({"ids": ["1-0-1"] * 1001}, "ids")]
)
async def test_a_wrong_list_of_ids_is_refused(client: Client, fields: Any, field: str) -> None:
    await client.enqueue("a")
    reply = await client("POST", "/v1/queues/jobs/messages/delete", fields)
    assert (reply.status, reply.json["field"]) == (422, field)


async def search(client: Client, queue: str = "jobs", **query: str) -> list[Any]:
    text = "&".join(f"{name}={quote(value)}" for name, value in query.items())
    reply = await client("GET", f"/v1/queues/{queue}/messages?limit=100&{text}")
    assert reply.status == 200, reply
    return [one["body"] for one in reply.json["messages"]]


async def test_messages_are_found_by_a_text_anywhere_in_their_content(client: Client) -> None:
    given = [
        {"body": {"user": "Zoë", "say": 'a "word"'}},
        {"body": "plain", "attributes": {"color": "dark-red"}},
        {"body": "grouped", "group": "customer 7"},
        {"body": base64.b64encode(b"\xff\x00needle").decode(), "encoding": "base64"},
    ]
    await client("POST", "/v1/queues/jobs/messages", {"messages": given})
    await client("POST", "/v1/queues/jobs/messages", data=b'{"body": "Zo\\u00eb again"}')
    assert await search(client, text="zoë") == [given[0]["body"], "Zoë again"]
    assert await search(client, text='"word"') == [given[0]["body"]]
    assert await search(client, text="DARK-") == ["plain"]
    assert await search(client, text="customer 7") == ["grouped"]
    assert await search(client, text="needle") == [given[3]["body"]]
    assert await search(client, text="nowhere") == []
    assert await search(client, filter='{"color":[{"prefix":"dark-"}]}') == ["plain"]
    assert await search(client, filter='{"color":["blue"]}', text="plain") == []
    assert await search(client, text="plain", state="delayed") == []


async def test_dead_letters_are_found_by_their_reason(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"dead_letter_queue": "dead"})
    await client.enqueue("a", "b")
    first, second = [one["receipt"] for one in await client.lease(max=2)]
    await client("POST", "/v1/queues/jobs/reject", {"receipts": [first], "reason": "no such user"})
    await client("POST", "/v1/queues/jobs/reject", {"receipts": [second]})
    assert await search(client, "dead", text="No such") == ["a"]


@pytest.mark.sweep
async def test_a_search_in_many_messages_goes_on_with_the_cursor(client: Client) -> None:
    for _ in range(6):
        await client.enqueue(*["hay"] * 1000)
    await client.enqueue("needle")
    pages, cursor = 0, ""
    while True:
        reply = await client("GET", f"/v1/queues/jobs/messages?limit=25&text=needle{cursor}")
        pages += 1
        if reply.json["cursor"] is None:
            break
        assert reply.json["messages"] == []
        cursor = f"&cursor={reply.json['cursor']}"
    assert [one["body"] for one in reply.json["messages"]] == ["needle"]
    assert pages == 2


@pytest.mark.parametrize(
    ("query", "field"),
    [("text=" + "x" * 201, "query.text"), ("filter=x", "query.filter"), ("filter=[]", "query.filter")],
)
async def test_a_wrong_search_is_refused(client: Client, query: str, field: str) -> None:
    await client.enqueue("a")
    reply = await client("GET", f"/v1/queues/jobs/messages?{query}")
    assert (reply.status, reply.json["field"]) == (422, field)
