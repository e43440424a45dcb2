"""Full dead letters over HTTP: the refusal, who may pass it, and how the API explains it."""

from typing import Any

import pytest

from raftq.replication.replica import MemberProblem
from tests.api.conftest import Client
from tests.api.token_helpers import bearer

QUEUE = "/v1/queues/jobs"
FROM_JOB = {"Rq-From-Job": "1"}
REQUESTS = {
    "enqueue": (f"{QUEUE}/messages", {"body": 1}),
    "enqueue with options": (f"{QUEUE}/messages", {"body": 1, "expires_seconds": 60}),
    "transaction": ("/v1/transactions", {"operations": [{"enqueue": {"queue": "jobs", "messages": [{"body": 1}]}}]}),
}


async def hold_back(client: Client, **settings: Any) -> None:
    """Leave `jobs` empty, with full dead letters."""
    await client("PUT", QUEUE, {"max_bytes": 1_000} | settings)
    for _ in range(2):
        await client("POST", f"{QUEUE}/messages", {"body": "x" * 600})
        [message] = (await client("POST", f"{QUEUE}/lease", {})).json["messages"]
        await client("POST", f"{QUEUE}/reject", {"receipts": [message["receipt"]]})


async def ready(client: Client) -> int:
    return int((await client("GET", f"{QUEUE}/stats")).json["ready"])


@pytest.mark.parametrize("name", REQUESTS)
async def test_the_refusal_names_the_dead_letter_queue_and_advises_nothing_that_harms_a_strict_group(
    client: Client, name: str
) -> None:
    await hold_back(client)
    response = await client("POST", *REQUESTS[name])

    refusal = response.json["operations"][0] if name == "transaction" else response.json
    assert response.status == (409 if name == "transaction" else 429)
    assert (refusal["type"].endswith("queue-full"), refusal["dead_letter_queue"]) == (True, "jobs.dead")

    detail = response.json["detail"].lower()
    assert "give jobs.dead a larger max_bytes" in detail
    assert ("purge" in detail, "redrive" in detail) == (False, False)


@pytest.mark.sweep
@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize(("grant", "passes"), [("admin:jobs", False), ("read:*", False), ("consume:other", True)])
async def test_only_a_token_that_may_consume_can_send_for_a_job(
    client: Client, name: str, grant: str, passes: bool
) -> None:
    await hold_back(client)
    client.node.tokens_required = True
    token = bearer(client, "produce:jobs", grant)

    assert (await client("POST", *REQUESTS[name], headers=token)).status >= 400
    assert ((await client("POST", *REQUESTS[name], headers=token | FROM_JOB)).status < 400) is passes


@pytest.mark.parametrize("attributes", [{"raftq_follows": True}, {"tick_at_ms": 1, "schedule": "a", "tick": 1}])
async def test_no_attribute_lets_a_producer_pass(client: Client, attributes: dict[str, Any]) -> None:
    await hold_back(client)
    assert (await client("POST", f"{QUEUE}/messages", {"body": 1, "attributes": attributes})).status == 429


@pytest.mark.sweep
@pytest.mark.parametrize("name", REQUESTS)
async def test_a_jobs_repeated_request_stores_one_message_even_if_the_queue_has_opened(
    client: Client, name: str
) -> None:
    await hold_back(client)
    path, body = REQUESTS[name]
    for max_bytes in None, None, 100_000:
        await client("PUT", f"{QUEUE}.dead", {"max_bytes": max_bytes})
        assert (await client("POST", path, body | {"request_id": "first"}, headers=FROM_JOB)).status < 400

    assert await ready(client) == 1


@pytest.mark.parametrize("partitions", [None, 2])
async def test_the_cause_is_reported_although_the_queue_is_empty(
    client: Client, partitions: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def causes(path: str) -> list[Any]:
        return [cause for cause in (await client("GET", path)).json["causes"] if cause["type"] == "full-dead-letters"]

    monkeypatch.setattr("raftq.api.diagnosis.cause_finder._CACHE_SECONDS", 0)
    await hold_back(client, partitions=partitions)
    paths = f"{QUEUE}/causes", f"{QUEUE}.dead/causes", "/v1/causes"
    for path in paths:
        [cause] = await causes(path)
        assert (cause["queue"], cause["level"]) == ("jobs", "stuck")
        assert "`jobs.dead` is full" in cause["text"]
        assert "`raftq queues set jobs.dead --max-bytes SIZE`" in cause["help"]
        assert ("purge" in cause["help"], "redrive" in cause["help"]) == (False, False)

    await client("PATCH", QUEUE, {"max_bytes": 100_000})
    assert [await causes(path) for path in paths] == [[], [], []]


@pytest.mark.parametrize("path", ["/v1/causes", f"{QUEUE}.dead/causes"])
async def test_no_cause_advises_to_purge_or_redrive_dead_letters_that_hold_back_a_queue(
    client: Client, path: str
) -> None:
    await hold_back(client)
    await client("PATCH", f"{QUEUE}.dead", {"max_bytes": 1})

    causes = (await client("GET", path)).json["causes"]
    assert [cause["type"] for cause in causes] == ["full-dead-letters", "dead-letters"]
    assert not [word for word in ("purge", "redrive") if word in str(causes).lower()]


@pytest.mark.parametrize("path", ["/v1/causes", "/v1/queues/small/causes"])
async def test_the_cause_disk_names_the_largest_queues_that_the_token_may_see(client: Client, path: str) -> None:
    async def advice(headers: dict[str, str]) -> str:
        [cause] = [item for item in (await client("GET", path, headers=headers)).json["causes"] if "node" in item]
        return str(cause["help"].partition("The most bytes of messages are in ")[2])

    await client("PUT", "/v1/queues/split", {"partitions": 2})
    for name, size in [("small", 100), ("split", 2_000), ("split", 2_000), ("secret", 3_000), ("tiny", 1)]:
        await client("POST", f"/v1/queues/{name}/messages", {"body": "x" * size})
    await client("POST", f"{QUEUE}/messages", {"body": "x" * 5_000}, headers={"Raftq-Namespace": "shop"})
    status = client.replica.status()
    status.troubles = [MemberProblem("disk-low", "n2", 1.0, 0, "9 MiB left")]
    client.replica.status = lambda: status  # type: ignore[method-assign]

    everything = await advice({})
    assert everything.split("`")[1::2] == ["jobs", "shop", "split", "secret"]

    client.node.tokens_required = True
    narrow = await advice(bearer(client, "produce:sm*", "read:split"))
    assert narrow.split("`")[1::2] == ["split", "small"]


async def test_a_full_queue_that_holds_back_nobody_is_said_to_take_dead_letters(client: Client) -> None:
    await client("PUT", "/v1/queues/shared", {"max_messages": 1})
    await hold_back(client, dead_letter_queue="shared")
    assert (await client("POST", "/v1/queues/shared/messages", {"body": 1})).status == 429

    causes = (await client("GET", "/v1/queues/shared/causes")).json["causes"]
    [text] = [cause["text"] for cause in causes if cause["type"] == "full"]
    assert text.endswith("it has 2 of at most 1 message, and refuses producers. It still takes every dead letter.")
