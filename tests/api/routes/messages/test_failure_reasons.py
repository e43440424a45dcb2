"""Failure reasons of messages are grouped and counted, ignoring the numbers and ids in their texts."""

from itertools import count
from typing import Any

import pytest

from raftq.api.inspection import dead_letter_origins
from raftq.api.routes.messages import failure_reasons
from raftq.api.routes.messages.failure_reasons import normalize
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
        ("order 404 has 503 items", "order 410 has 500 items"),
        ("HTTP 503 for order 404 after 410 ms", "HTTP 503 for order 17 after 502 ms"),
        ("KeyError: 404", "KeyError: 503"),
        ("upstream 503 for user_id=404, #410", "upstream 503 for user_id=17, #18"),
        ("late at 01:02:03.404, by 500 ms", "late at 01:02:04.120, by 20 ms"),
        ("widget 477 is unknown", "widget 17 is unknown"),
        ("TimeoutError: 500 ms", "TimeoutError: 450 ms"),
        ("unknown zip code 94107", "unknown zip code 10115"),
        ("GET http://10.0.0.1:8080/a/404", "GET http://10.0.0.2:8081/a/503"),
        ("locked until Tue, 29 Dec 2026 01:02:03 GMT", "locked until Fri, 01 Jan 2027 11:12:13 GMT"),
        ("no user 'ada@example.org'", "no user 'bob.7@example.org'"),
        ("job 123e4567-e89b-12d3-a456-426614174000 failed", "job 00000000-E89B-12d3-a456-426614174000 failed"),
        ("commit a1b2c3d is gone", "commit 1234567 is gone"),
        ("<object at 0x7f3ac0d1>", "<object at 0x1>"),
        ("no payment pi_3MtwBwLkdIwHu7ix28a3tqPa", "no payment pi_9KtwBwLkdIwHu7ix28a3tqPb"),
        ("700 " + "long " * 60 + "one", "701 " + "long " * 60 + "other"),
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


@pytest.mark.sweep
@pytest.mark.parametrize(
    "text",
    [
        "HTTP {}",
        "HTTP Error {}: no",
        "HTTP/1.1 {}",
        "HTTPError: {} Client Error: for url: https://example.org/7",
        "Server error '{} Service Unavailable' for url",
        "ClientResponseError: {}, message=''",
        "ApiError(status_code={})",
        "{{'statusCode': '{}'}}",
        "An error occurred ({}) when calling HeadObject",
        "the partner responded with {}.",
        "OSError: [Errno {}] no",
        "OperationalError: (1{}, 'no')",
        "SQLSTATE 40{}",
        "ORA-00{}: no",
        "exit status {}",
        "convert exited with 1{}",
        "ApiError: {{'code': 131{}}}",
        "IntegrityError: 1{} (23000): no",
        "550 5.7.{} refused",
        "SMTPDataError: (550, b'5.7.{} refused')",
        "x" * 900 + " returned {}",
        "upstream {}",
        "UpstreamError({})",
        "stripe: {} on attempt 3",
        "POST /orders/7 -> {}",
        "gateway={}",
        "fetch user: {}",
        "order 404: webhook failed [{}]",
    ],
    ids=lambda text: text[-40:],
)
def test_status_codes_and_error_codes_distinguish_reasons(text: str) -> None:
    assert normalize(text.format(410)) != normalize(text.format(503))


async def fail_elsewhere(client: Client, queue: str, *texts: str, **settings: Any) -> None:
    await client("PUT", f"/v1/queues/{queue}", {"dead_letter_queue": "dead", **settings})
    for text in texts:
        await client.enqueue("a", queue=queue)
        [leased] = await client.lease(queue)
        await client("POST", f"/v1/queues/{queue}/reject", {"receipts": [leased["receipt"]], "reason": text})


async def test_dead_letters_are_counted_and_found_by_their_origin(client: Client) -> None:
    await fail(client, "reject", "HTTP 503")
    await fail_elsewhere(client, "mails", "HTTP 503", "HTTP 410", partitions=2)
    await client.enqueue("not dead", queue="dead")
    first, _ = (await counted(client))["reasons"]
    assert first["origins"] == {"jobs": 1, "mails.0": 1}
    assert len((await client("GET", "/v1/queues/dead/reasons?origin=jobs")).json["reasons"]) == 1
    for origin, number in (("jobs", 1), ("mails", 2), ("mails.1", 1), ("job", 0)):
        assert len((await client("GET", f"/v1/queues/dead/messages?origin={origin}")).json["messages"]) == number
    [found] = (await client("GET", "/v1/messages?origin=jobs")).json["queues"]
    assert (found["queue"], len(found["messages"])) == ("dead", 1)
    assert (await client("GET", "/v1/queues/dead/messages?origin=")).status == 422
    expected = {"origins": {"jobs": 1, "mails.0": 1, "mails.1": 1}, "estimated": False}
    assert (await client("GET", "/v1/queues/dead/origins")).json == expected


async def test_a_queue_that_is_only_named_like_a_partition_is_another_origin(client: Client) -> None:
    await fail_elsewhere(client, "mails", "a", partitions=2)
    await fail_elsewhere(client, "mails.2024", "a")
    [found] = (await client("GET", "/v1/queues/dead/messages?origin=mails")).json["messages"]
    assert found["dead_letter"]["queue"] == "mails.0"


async def test_an_encrypted_reason_selects_no_other_encrypted_reason(client: Client) -> None:
    await fail(client, "reject", "raftq-codec:67410a", "raftq-codec:67503b")
    [found] = (await client("GET", "/v1/queues/dead/messages?reason=raftq-codec:67410a")).json["messages"]
    assert found["dead_letter"]["reason"].endswith("67410a")


async def test_origins_are_scanned_again_only_after_a_change_and_a_pause(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letter_origins, "SMALL_MESSAGES", 0)
    clock = count()  # each reading takes a second
    monkeypatch.setattr(dead_letter_origins, "monotonic", lambda: next(clock))
    await fail(client, "reject", "a")
    assert (await client("GET", "/v1/queues/dead/origins")).json == {"origins": {"jobs": 1}, "estimated": False}
    await client("GET", "/v1/queues/dead/origins")
    assert next(clock) == 2
    await fail_elsewhere(client, "mails", "b")
    assert (await client("GET", "/v1/queues/dead/origins")).json == {"origins": {"jobs": 2}, "estimated": True}
    clock = count(1_000)
    expected = {"origins": {"jobs": 1, "mails": 1}, "estimated": False}
    assert (await client("GET", "/v1/queues/dead/origins")).json == expected


async def test_the_origins_of_a_large_queue_are_estimated_from_all_its_parts(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letter_origins, "STEPS_MAX", 4)
    for queue in ("jobs", "mails"):
        await client("PUT", f"/v1/queues/{queue}", {"dead_letter_queue": "dead"})
        await client.enqueue(*range(200), queue=queue)
        receipts = [message["receipt"] for message in await client.lease(queue, max=200)]
        await client("POST", f"/v1/queues/{queue}/reject", {"receipts": receipts})
    counts = (await client("GET", "/v1/queues/dead/origins")).json
    assert counts["estimated"]
    assert counts["origins"] == pytest.approx({"jobs": 200, "mails": 200}, abs=50)


async def test_reasons_have_their_counts_and_times_the_most_frequent_first(client: Client) -> None:
    await fail(client, "reject", "template 7 is missing")
    client.replica.later(1)
    began_ms = client.replica.clock_ms
    await fail(client, "nack", "no mailbox 1", "no mailbox 2")
    client.replica.later(5)
    await fail(client, "reject", "no mailbox 3")
    assert await counted(client) == {
        "unlisted": 0,
        "reasons": [
            {
                "reason": "no mailbox 1",
                "count": 3,
                "first_at_ms": began_ms,
                "last_at_ms": began_ms + 5000,
                "varies": True,
                "texts": ["no mailbox 1", "no mailbox 2", "no mailbox 3"],
                "origins": {"jobs": 3},
                "retries": 0,
            },
            {
                "reason": "template 7 is missing",
                "count": 1,
                "first_at_ms": began_ms - 1000,
                "last_at_ms": began_ms - 1000,
                "varies": False,
                "texts": ["template 7 is missing"],
                "origins": {"jobs": 1},
                "retries": 0,
            },
        ],
        "messages": 4,
        "more": False,
        "newest": True,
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


async def bury_old_letters(client: Client, number: int) -> None:
    await client("PUT", "/v1/queues/old", {"dead_letter_queue": "dead"})
    await client.enqueue(*range(number), queue="old")
    receipts = [message["receipt"] for message in await client.lease("old", max=number)]
    await client("POST", "/v1/queues/old/reject", {"receipts": receipts, "reason": "an old error"})


async def test_lists_and_summaries_find_the_newest_dead_letter_behind_many_old_ones(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_reasons.count_reasons, "__defaults__", (50,))
    monkeypatch.setattr(dead_letter_origins, "STEPS_MAX", 4)
    await bury_old_letters(client, 300)
    await fail(client, "reject", "the new error")
    assert [item["reason"] for item in (await counted(client))["reasons"]] == ["an old error", "the new error"]
    assert (await client("GET", "/v1/queues/dead/reasons?origin=jobs")).json["reasons"][0]["count"] == 1
    assert (await client("GET", "/v1/queues/dead/origins")).json["origins"] == {"old": 300, "jobs": 1}
    assert (await client("GET", "/v1/jobs?status=dead")).json["jobs"][0]["error"] == "the new error"
    [newest] = (await client("GET", "/v1/queues/dead/messages?newest=true&limit=1")).json["messages"]
    assert newest["dead_letter"]["queue"] == "jobs"


async def test_the_origins_of_a_small_queue_are_exact_after_each_change(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letter_origins, "monotonic", count().__next__)
    await bury_old_letters(client, 26)
    await client("GET", "/v1/queues/dead/origins")
    await fail(client, "reject", "a")
    expected = {"origins": {"old": 26, "jobs": 1}, "estimated": False}
    assert (await client("GET", "/v1/queues/dead/origins")).json == expected


@pytest.mark.sweep
@pytest.mark.parametrize("limit", [1, 7, 100])
@pytest.mark.parametrize("state", ["any", "ready"])
async def test_the_newest_messages_are_the_same_list_in_reverse(client: Client, state: str, limit: int) -> None:
    messages = [{"body": at, "priority": at // 5 % 3, "delay_seconds": 60 * (at % 11 == 0)} for at in range(40)]
    await client("POST", f"{JOBS}/messages", {"messages": messages})
    receipts = [message["receipt"] for message in await client.lease(max=15)]
    await client("POST", f"{JOBS}/ack", {"receipts": receipts[::3]})
    await client("POST", f"{JOBS}/release", {"receipts": receipts[1::3]})
    forward = (await client("GET", f"{JOBS}/messages?state=any&limit=100")).json["messages"]
    path = f"{JOBS}/messages?state={state}&newest=true&limit={limit}"
    pages = [(await client("GET", path)).json]
    while cursor := pages[-1]["cursor"]:
        pages.append((await client("GET", f"{path}&cursor={cursor}")).json)
    assert len(forward) == 35
    expected = [message for message in reversed(forward) if state in ("any", message["state"])]
    assert [message for page in pages for message in page["messages"]] == expected
    assert (await client("GET", f"{JOBS}/messages?state=leased&newest=true")).status == 422


async def test_the_most_frequent_reason_is_listed_among_too_many(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_reasons, "REASONS_MAX", 2)
    await fail(client, "nack", "g", "h", "common", "common", "common", "i", "j")
    found = await counted(client)
    assert ([item["count"] for item in found["reasons"]], found["unlisted"]) == ([3, 1], 3)
