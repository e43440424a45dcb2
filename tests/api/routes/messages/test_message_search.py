"""`GET /v1/messages` searches for messages in all queues."""

from typing import Any

import pytest

from raftq.api.routes.messages import message_search as search_module
from raftq.queues.views import text_search
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer, guarded

Found = list[tuple[str, Any]]


async def search(client: Client, text: str = "", **options: Any) -> Any:
    reply = await client("GET", "/v1/messages", params={"text": text} | options.pop("query", {}), **options)
    assert reply.status == 200, reply
    return reply.json


def bodies(page: Any) -> Found:
    return [(one["queue"], message["body"]) for one in page["queues"] for message in one["messages"]]


async def everything(client: Client, text: str, **query: Any) -> Found:
    """Read all pages, and then the rest of each large queue."""
    found: Found = []
    rest: list[tuple[str, str]] = []
    cursor: dict[str, str] = {}
    while True:
        page = await search(client, text, query=query | cursor)
        found += bodies(page)
        rest += [(one["queue"], one["cursor"]) for one in page["queues"] if one["cursor"] is not None]
        if page["cursor"] is None:
            break
        cursor = {"cursor": page["cursor"]}
    for queue, before in rest:
        while True:
            params = {"state": "any", "text": text, "cursor": before}
            more = (await client("GET", f"/v1/queues/{queue}/messages", params=params)).json
            found += [(queue, message["body"]) for message in more["messages"]]
            if more["cursor"] == before:
                break
            before = more["cursor"]
    return found


async def test_messages_are_found_in_all_queues_and_states(client: Client) -> None:
    for queue in ("billing", "mail", "parcels"):
        await client.enqueue({"customer": 4711}, {"customer": 12}, queue=queue)
    await client.lease("mail")
    await client("POST", "/v1/queues/parcels/messages", {"body": "for 4711", "delay_seconds": 60})
    found = await search(client, "4711")
    assert bodies(found) == [
        ("billing", {"customer": 4711}),
        ("mail", {"customer": 4711}),
        ("parcels", {"customer": 4711}),
        ("parcels", "for 4711"),
    ]
    assert [one["messages"][0]["state"] for one in found["queues"]] == ["ready", "leased", "ready"]
    assert (found["searched"], found["cursor"]) == (3, None)


async def test_a_message_is_found_by_its_id_alone(client: Client) -> None:
    [first] = await client.enqueue("a", queue="billing")
    [second] = await client.enqueue(f"not {first}", queue="mail")
    assert bodies(await search(client, first)) == [("billing", "a")]
    assert bodies(await search(client, second)) == [("mail", f"not {first}")]


async def test_a_dead_letter_is_found_by_the_id_that_it_had(client: Client) -> None:
    await client("PUT", "/v1/queues/mail", {"dead_letter_queue": "letters"})
    [message_id] = await client.enqueue("a", queue="mail")
    [leased] = await client.lease("mail")
    await client("POST", "/v1/queues/mail/reject", {"receipts": [leased["receipt"]]})
    assert bodies(await search(client, message_id)) == [("letters", "a")]


@pytest.mark.sweep
@pytest.mark.parametrize("limit", [1, 2, 500])
async def test_large_queues_are_searched_after_the_others(
    client: Client, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(search_module, "_MESSAGES_PER_QUEUE_MAX", 30)
    await client.enqueue(*(f"{at} of 4711" if at % 20 == 0 else at for at in range(100)), queue="a-large")
    for at in range(60):
        await client("PUT", f"/v1/queues/empty-{at}", {})
    await client.enqueue("for 4711", queue="small")
    found = await everything(client, "4711", limit=limit)
    assert sorted(found) == sorted([*(("a-large", f"{at} of 4711") for at in range(0, 100, 20)), ("small", "for 4711")])
    assert found.index(("small", "for 4711")) < found.index(("a-large", "80 of 4711"))


@pytest.mark.sweep
async def test_a_page_ends_after_some_records_and_loses_nothing(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search_module, "_NAMESPACE_PAGE_RECORDS_MAX", 10)
    for at in range(70):
        await client.enqueue(*range(at % 5), "for 4711", queue=f"queue-{at:02}")
    assert (await search(client, "4711"))["cursor"] is not None
    assert await everything(client, "4711") == [(f"queue-{at:02}", "for 4711") for at in range(70)]


async def test_a_page_of_large_messages_ends_after_some_bytes(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search_module, "_QUEUE_PAGE_RECORDS_MAX", 100)
    for body in ("x" * 300_000, "for 4711"):
        await client.enqueue(body)
    first = (await client("GET", "/v1/queues/jobs/messages", params={"text": "4711"})).json
    assert first["messages"] == []
    second = await client("GET", "/v1/queues/jobs/messages", params={"text": "4711", "cursor": first["cursor"]})
    assert [message["body"] for message in second.json["messages"]] == ["for 4711"]


@pytest.mark.parametrize("text", ["Sträuße", "STRäUßE", "r"])
async def test_a_text_is_found_anywhere_in_a_message_that_takes_several_steps(
    client: Client, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setattr(text_search, "STEP_BYTES", 8)
    texts = [f"{'-' * at}sträuße" for at in range(20)]
    await client.enqueue(*texts, "-" * 40, "sträu-ße")
    found = [one for _, one in bodies(await search(client, text))]
    assert found == (texts if len(text) > 1 else [*texts, "sträu-ße"])


async def test_a_token_finds_only_messages_that_it_may_read(serve: Serve) -> None:
    client = await guarded(serve)
    everywhere = bearer(client, "produce:*", "consume:*")
    elsewhere = bearer(client, "produce:*", "consume:*", namespace="team")
    ids = []
    for queue, headers in (("mail.in", everywhere), ("secret", everywhere), ("mail.out", elsewhere)):
        reply = await client("POST", f"/v1/queues/{queue}/messages", {"body": "for 4711"}, headers=headers)
        ids.append(reply.json["messages"][0]["id"])
    reader = bearer(client, "read:mail.*", "admin:secret")
    assert bodies(await search(client, "4711", headers=reader)) == [("mail.in", "for 4711")]
    assert [bodies(await search(client, one, headers=reader)) for one in ids] == [[("mail.in", "for 4711")], [], []]


async def test_the_partitions_of_a_queue_are_searched(client: Client) -> None:
    await client("PUT", "/v1/queues/whole", {"partitions": 3})
    for group in "abcdef":
        await client("POST", "/v1/queues/whole/messages", {"body": f"{group} 4711", "group": group})
    assert sorted(body for _, body in bodies(await search(client, "4711"))) == [f"{group} 4711" for group in "abcdef"]
