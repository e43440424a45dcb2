"""Failure reasons of messages are grouped and counted, ignoring the numbers and ids in their texts."""

from __future__ import annotations

from typing import Any

import pytest

from raftq.api.monitoring import failure_reasons
from raftq.api.monitoring.failure_reasons import normalize
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer, guarded

JOBS = "/v1/queues/jobs"


@pytest.fixture
async def client(client: Client) -> Client:
    await client("PUT", JOBS, {"dead_letter_queue": "dead", "max_failures": 1})
    return client


async def fail(client: Client, verb: str, *texts: str | None) -> None:
    for text in texts:
        await client.enqueue("a")
        [leased] = await client.lease()
        given = {} if text is None else {"reason": text}
        assert (await client("POST", f"{JOBS}/{verb}", {"receipts": [leased["receipt"]], **given})).status == 200


async def counted(client: Client, queue: str = "dead") -> Any:
    reply = await client("GET", f"/v1/queues/{queue}/reasons")
    assert reply.status == 200, reply
    return reply.json


@pytest.mark.parametrize(
    "texts",
    [
        ("order 4711 has 3 items", "order 12 has 1,024 items"),
        ("no user 'ada@example.org'", "no user 'bob.7@example.org'"),
        ("job 123e4567-e89b-12d3-a456-426614174000 failed", "job 00000000-E89B-12d3-a456-426614174000 failed"),
        ("commit a1b2c3d is gone", "commit 1234567 is gone"),
        ("<object at 0x7f3ac0d1>", "<object at 0x1>"),
        ("no payment pi_3MtwBwLkdIwHu7ix28a3tqPa", "no payment pi_9KtwBwLkdIwHu7ix28a3tqPb"),
        ("500 " + "long " * 60 + "one", "501 " + "long " * 60 + "other"),
    ],
)
def test_numbers_and_ids_do_not_distinguish_reasons(texts: tuple[str, str]) -> None:
    assert normalize(texts[0]) == normalize(texts[1])


@pytest.mark.parametrize(
    "texts",
    [
        ("KeyError: 'name'", "KeyError: 'email'"),
        ("s3 failed", "ec2 failed"),
        ("customer-4711 is unknown", "invoice-4711 is unknown"),
        ("no mailbox", "no template"),
    ],
)
def test_words_distinguish_reasons(texts: tuple[str, str]) -> None:
    assert normalize(texts[0]) != normalize(texts[1])


async def test_reasons_have_their_counts_and_times_the_most_frequent_first(client: Client) -> None:
    await fail(client, "reject", "template 7 is missing")
    client.replica.later(1)
    began_ms = client.replica.clock_ms
    await fail(client, "nack", "no mailbox 1", "no mailbox 2")
    client.replica.later(5)
    await fail(client, "reject", "no mailbox 3")
    assert await counted(client) == {
        "reasons": [
            {
                "reason": "no mailbox 1",
                "count": 3,
                "first_at_ms": began_ms,
                "last_at_ms": began_ms + 5000,
                "varies": True,
            },
            {
                "reason": "template 7 is missing",
                "count": 1,
                "first_at_ms": began_ms - 1000,
                "last_at_ms": began_ms - 1000,
                "varies": False,
            },
        ],
        "messages": 4,
        "more": False,
    }


async def test_a_dead_letter_without_a_text_counts_by_what_made_it_one(client: Client) -> None:
    await fail(client, "nack", None, None)
    await fail(client, "reject", None)
    assert {one["reason"]: one["count"] for one in (await counted(client))["reasons"]} == {
        "max_failures": 2,
        "rejected": 1,
    }


async def test_messages_that_will_be_retried_count_too_and_others_have_no_reason(client: Client) -> None:
    await client("PATCH", JOBS, {"max_failures": 9, "backoff": {"initial_seconds": 60}})
    await fail(client, "nack", "no mailbox")
    await client.enqueue("new")
    found = await counted(client, "jobs")
    assert [(one["reason"], one["count"]) for one in found["reasons"]] == [("no mailbox", 1)]
    assert (found["messages"], found["more"]) == (2, False)


async def test_the_response_says_if_the_queue_has_more_messages(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_reasons.count_reasons, "__defaults__", (50,))
    await client.enqueue(*range(50))
    assert (await counted(client, "jobs"))["more"] is False
    await client.enqueue("one more")
    found = await counted(client, "jobs")
    assert (found["messages"], found["more"]) == (50, True)


async def test_reasons_need_the_scope_read(serve: Serve) -> None:
    client = await guarded(serve)
    await client("POST", f"{JOBS}/messages", {"body": 1}, headers=bearer(client, "produce:*"))
    for grant, status in (("produce:*", 403), ("read:*", 200)):
        assert (await client("GET", f"{JOBS}/reasons", headers=bearer(client, grant))).status == status


async def test_a_missing_queue_has_no_reasons(client: Client) -> None:
    assert (await client("GET", "/v1/queues/none/reasons")).status == 404


async def test_messages_are_found_by_their_reason(client: Client) -> None:
    await fail(client, "reject", "no mailbox 1", "no template")
    await fail(client, "nack", "no mailbox 2", None)
    path = "/v1/queues/dead/messages?state=any&reason="

    async def found(reason: str) -> list[str]:
        return [one["dead_letter"]["reason"] for one in (await client("GET", path + reason)).json["messages"]]

    assert await found("no%20mailbox%20333") == ["rejected: no mailbox 1", "max_failures"]
    assert await found("max_failures") == ["max_failures"]
    assert await found("no") == []
    texts = (await client("GET", "/v1/queues/dead/messages?text=Mailbox%202")).json["messages"]
    assert [one["nack_reason"] for one in texts] == ["no mailbox 2"]


@pytest.mark.parametrize("reason", ["", "x" * 1025])
async def test_a_search_for_an_invalid_reason_is_refused(client: Client, reason: str) -> None:
    """An empty reason must not match all messages, since a client may delete what it finds."""
    reply = await client("GET", f"{JOBS}/messages?reason={reason}")
    assert (reply.status, reply.json["field"]) == (422, "query.reason")


async def test_a_reason_says_whether_the_texts_of_its_messages_differ(client: Client) -> None:
    await fail(client, "reject", "order 1 has no zip code", "no template", "order 2 has no zip code", "no template")
    found = [(one["reason"], one["count"], one["varies"]) for one in (await counted(client))["reasons"]]
    assert found == [("order 1 has no zip code", 2, True), ("no template", 2, False)]
    [cause] = (await client("GET", "/v1/queues/dead/causes")).json["causes"]
    assert cause["text"].endswith(': 2 like "order 1 has no zip code", 2 "no template".')
