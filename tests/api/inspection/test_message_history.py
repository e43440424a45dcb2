"""The history of one message: its sender, attempts, dead letters, redrives and final outcome."""

from typing import Any

import pytest

from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer, guarded

JOBS, DEAD = "/v1/queues/jobs", "/v1/queues/dead"


@pytest.fixture
async def client(serve: Serve) -> Client:
    return await guarded(serve)


class Someone:
    """A client with a token of its own."""

    def __init__(self, client: Client, *grants: str, name: str = "") -> None:
        self._client, self._headers = client, bearer(client, *(grants or ("admin:*", "consume:*", "produce:*")))
        self._headers |= {"Raftq-Worker": name} if name else {}

    async def __call__(self, method: str, path: str, json: Any = None) -> Any:
        reply = await self._client(method, path, json, headers=self._headers)
        assert reply.status < 300, reply
        return reply.json if reply.data else None

    async def work(self, end: str, queue: str = "jobs", **fields: Any) -> None:
        """Lease a message, and settle it with the operation `end`."""
        [message] = (await self("POST", f"/v1/queues/{queue}/lease", {"max": 1}))["messages"]
        [done] = (await self("POST", f"/v1/queues/{queue}/{end}", {"receipts": [message["receipt"]], **fields}))[
            "results"
        ]
        assert done["status"] == "done"

    async def story(self, message: str) -> Any:
        return await self("GET", f"/v1/messages/{message}/story")


def texts(story: Any) -> list[str]:
    return [f"{one['queue']}: {one['text']}" for one in story["events"]]


async def test_a_message_that_failed_and_was_redriven_tells_its_whole_history(client: Client) -> None:
    ops, ada, bob = Someone(client), Someone(client, name="ada"), Someone(client, name="bob")
    await ops("PUT", JOBS, {"dead_letter_queue": "dead", "max_failures": 2})
    sent = await ops("POST", f"{JOBS}/messages", {"body": 1})
    first = sent["messages"][0]["id"]
    await ada.work("nack", reason="no zip code")
    await bob.work("nack", reason="no zip code")
    letter = await ops.story(first)
    assert (letter["state"], letter["queue"], letter["id"]) == ("ready", "dead", first)
    assert letter["text"] == "It is a dead letter in dead: it failed 2 times, last with no zip code."
    await ops("POST", f"{DEAD}/messages/redrive", {"ids": [letter["now_id"]]})
    await ada.work("release")
    story = await ops.story(first)
    assert texts(story) == [
        "jobs: enqueued by tests",
        "jobs: failed by ada after 0 ms: no zip code",
        "jobs: failed by bob after 0 ms: no zip code",
        "jobs: became a dead letter in dead: it failed 2 times",
        "dead: redriven to jobs",
        "jobs: released by ada after 0 ms",
    ]
    assert story["text"] == "It waits in jobs for a worker."
    for other in (letter["now_id"], story["now_id"]):
        assert await ops.story(other) == story | {"id": other}


async def test_a_queue_that_keeps_results_keeps_the_message_history_too(client: Client) -> None:
    ops, ada = Someone(client), Someone(client, name="ada")
    await ops("PUT", JOBS, {"result_seconds": 60})
    sent = await ops("POST", f"{JOBS}/messages", {"messages": [{"body": 1}, {"body": 2}, {"body": 3}]})
    first, second, third = [one["id"] for one in sent["messages"]]
    await ada.work("ack")
    await ada.work("nack", reason="busy")
    await ada.work("ack")
    assert texts(await ops.story(first)) == ["jobs: enqueued by tests", "jobs: acked by ada after 0 ms"]
    story = await ops.story(second)
    assert story["text"] == "Done by ada, at attempt 2."
    assert texts(story)[1:] == ["jobs: failed by ada after 0 ms: busy", "jobs: acked by ada after 0 ms"]
    await ops("POST", f"{JOBS}/messages/{third}/cancel", {})
    cancelled = await ops.story(third)
    assert (cancelled["state"], cancelled["text"]) == ("dead", "It was cancelled by tests.")
    assert texts(cancelled) == ["jobs: enqueued by tests", "jobs: cancelled by tests"]


async def test_the_history_of_a_leased_message_says_who_cancelled_it(client: Client) -> None:
    ops, ada = Someone(client), Someone(client, name="ada")
    sent = await ops("POST", f"{JOBS}/messages", {"body": 1})
    await ada("POST", f"{JOBS}/lease", {"max": 1})
    for _ in range(2):
        await ops("POST", f"{JOBS}/messages/{sent['messages'][0]['id']}/cancel", {})
    story = await ops.story(sent["messages"][0]["id"])
    assert story["text"] == "It is leased by ada, and was cancelled by tests."
    assert [one.partition(",")[0] for one in texts(story)] == [
        "jobs: enqueued by tests",
        "jobs: cancelled by tests",
        "jobs: leased by ada",
        "jobs: its lease expires",
    ]


async def test_a_history_needs_the_right_to_read_the_queue_that_has_the_message(client: Client) -> None:
    ops, reader = Someone(client), bearer(client, "read:jobs")
    await ops("PUT", JOBS, {"dead_letter_queue": "dead"})
    sent = await ops("POST", f"{JOBS}/messages", {"body": 1})
    path = f"/v1/messages/{sent['messages'][0]['id']}/story"
    assert (await client("GET", path, headers=reader)).status == 200
    await ops.work("reject", reason="secret of the other team")
    assert (await client("GET", path, headers=reader)).status == 403
    assert (await client("GET", path, headers=bearer(client, "read:jobs", "read:dead"))).status == 200
    for other in (bearer(client, "produce:jobs"), bearer(client, "read:*", namespace="team")):
        assert (await client("GET", path, headers=other)).status == 404


async def test_an_unknown_message_has_no_history(client: Client) -> None:
    ops = Someone(client)
    await ops("PUT", JOBS, {})
    await ops("POST", f"{JOBS}/messages", {"body": 1})
    await ops.work("ack")
    for message in ("1-0-1", "1-0-99", "7-0-1", "x"):
        reply = await client("GET", f"/v1/messages/{message}/story", headers=bearer(client, "read:*"))
        assert reply.status == 404, reply


@pytest.mark.parametrize("body", ['"text"', "7", '{"a":[1]}'])
async def test_a_signed_message_is_leased_like_any_other(client: Client, body: str) -> None:
    ops = Someone(client)
    headers = bearer(client, "produce:*") | {"Content-Type": "application/json"}
    await client("POST", f"{JOBS}/messages", data=b'{"body":%b}' % body.encode(), headers=headers)
    await client("POST", "/q/jobs", data=body.encode(), headers=headers)
    await ops(
        "POST",
        "/v1/transactions",
        {"operations": [{"enqueue": {"queue": "jobs", "messages": [{"body": 1, "group": "g"}]}}]},
    )
    reply = await client("POST", f"{JOBS}/lease", {"max": 3}, headers=bearer(client, "consume:*"))
    assert reply.data.count(b'"body":%b,' % body.encode()) == 2
    assert [one["group"] for one in reply.json["messages"]] == [None, None, "g"]


async def test_holds_and_next_steps_name_only_what_the_token_may_see(client: Client) -> None:
    ops = Someone(client)
    await ops("PUT", JOBS, {"max_leased_per_group": 1})
    await ops("PUT", "/v1/batches/import", {})
    message = {"body": 1, "group": "acme", "batch": "import", "then": [{"queue": "payroll", "body": 2}]}
    [sent] = (await ops("POST", f"{JOBS}/messages", message))["messages"]
    await ops("POST", f"{JOBS}/pause", {"group": "acme"})
    [part] = (await Someone(client, "produce:*")("GET", "/v1/batches/import/pending"))["parts"]
    assert part["holds"] == [{"type": "paused-group", "text": "its group is paused", "until_ms": None}]
    [step] = (await Someone(client, "consume:jobs").story(sent["id"]))["next_steps"]
    assert (step["queue"], step["text"]) == (None, "if it succeeds: a job in another queue")


async def test_the_leased_messages_of_one_worker_can_be_listed(client: Client) -> None:
    ada, bob = Someone(client, name="ada"), Someone(client, name="bob")
    for body, worker in enumerate([ada, bob]):
        await worker("POST", f"{JOBS}/messages", {"body": body})
        await worker("POST", f"{JOBS}/lease", {})
    [found] = (await ada("GET", f"{JOBS}/messages?state=leased&worker=bob"))["messages"]
    assert found["body"] == 1
    assert (await client("GET", f"{JOBS}/messages?worker=bob", headers=bearer(client, "consume:*"))).status == 422


async def test_the_holds_in_a_dead_letter_queue_need_a_scope_on_that_queue(client: Client) -> None:
    ops = Someone(client)
    await ops("PUT", JOBS, {"dead_letter_queue": "dead", "result_seconds": 60})
    [sent] = (await ops("POST", f"{JOBS}/messages", {"body": 1}))["messages"]
    await ops.work("reject")
    await ops("POST", f"{DEAD}/pause", {})
    assert [hold["type"] for hold in (await ops.story(sent["id"]))["holds"]] == ["paused"]
    assert (await Someone(client, "consume:jobs").story(sent["id"]))["holds"] == []


async def test_a_short_attempt_is_reported_in_milliseconds(client: Client) -> None:
    ada = Someone(client, name="ada")
    await ada("POST", f"{JOBS}/messages", {"body": 1})
    [leased] = (await ada("POST", f"{JOBS}/lease", {}))["messages"]
    client.node.replica.clock_ms += 12
    await ada("POST", f"{JOBS}/nack", {"receipts": [leased["receipt"]]})
    assert "jobs: failed by ada after 12 ms" in texts(await ada.story(leased["id"]))
