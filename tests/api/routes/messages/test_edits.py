"""A dead letter or a waiting message is replaced by an edited copy, in one step."""

from base64 import b64encode
from typing import Any

import pytest

from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer

JOBS = "/v1/queues/jobs"
SAVED = {"raftq_checkpoints": {"charge": "payment-1"}, "progress": None}


async def send(client: Client, **message: Any) -> str:
    return str((await client("POST", f"{JOBS}/messages", {"body": "old", **message})).json["messages"][0]["id"])


async def listed(client: Client, queue: str = "jobs") -> list[Any]:
    return list((await client("GET", f"/v1/queues/{queue}/messages?state=any")).json["messages"])


async def dead_letter(client: Client, settings: dict[str, Any] | None = None, **message: Any) -> str:
    """Return the id of a dead letter that has passed a checkpoint."""
    await client("PUT", JOBS, {"dead_letter_queue": "dead", **(settings or {})})
    await send(client, **message)
    receipts = [leased["receipt"] for leased in await client.lease()]
    await client("POST", f"{JOBS}/extend", {"receipts": receipts, "progress": SAVED})
    await client("POST", f"{JOBS}/reject", {"receipts": receipts, "reason": "invalid"})
    return str((await listed(client, "dead"))[-1]["id"])


async def edit(client: Client, queue: str, message_id: str, **changes: Any) -> Any:
    return await client("POST", f"/v1/queues/{queue}/messages/{message_id}/edit", changes)


def binary(data: bytes) -> dict[str, str]:
    return {"body": b64encode(data).decode(), "encoding": "base64"}


@pytest.mark.parametrize("drops", [False, True])
async def test_a_corrected_dead_letter_keeps_its_chain_and_if_wanted_its_checkpoints(
    client: Client, drops: bool
) -> None:
    letter = await dead_letter(client, then=[{"queue": "shipments", "body": "ship"}], attributes={"a": 1}, group="ada")
    copy = (await edit(client, "dead", letter, body="new", drop_checkpoints=drops)).json
    [leased] = await client.lease()
    assert copy == {"queue": "jobs", "id": leased["id"]}
    assert (leased["body"], leased["attributes"], leased["group"], leased["dead_letter"]) == (
        "new",
        {"a": 1},
        "ada",
        None,
    )
    assert leased.get("progress") == (None if drops else SAVED)
    story = (await client("GET", f"/v1/messages/{letter}/story")).json
    assert "edited, and sent to jobs" in [event["text"] for event in story["events"]]
    await client("POST", f"{JOBS}/ack", {"receipts": [leased["receipt"]]})
    assert ([one["body"] for one in await listed(client, "shipments")], await listed(client, "dead")) == (["ship"], [])


async def test_a_repeated_edit_sends_no_second_copy(client: Client) -> None:
    letter = await dead_letter(client)
    first, second = [await edit(client, "dead", letter, body="new", request_id="r") for _ in range(2)]
    assert (second.status, second.json) == (200, first.json)
    for request in ({}, {"request_id": "another"}):
        assert (await edit(client, "dead", letter, body="new", **request)).status == 404
    assert len(await listed(client)) == 1


async def test_a_waiting_message_keeps_its_delay_its_expiry_and_its_replace_key(client: Client) -> None:
    old = await send(client, delay_seconds=60, expires_seconds=90, replace_key="k", attributes={"a": 1}, group="ada")
    [before] = await listed(client)
    client.replica.later(5)
    assert (await edit(client, "jobs", old, attributes={"b": 2}, group=None, priority=7)).status == 200
    [after] = await listed(client)
    assert [after[name] for name in ("body", "attributes", "group", "priority")] == ["old", {"b": 2}, None, 7]
    assert (after["due_ms"], after["expires_at_ms"]) == (before["due_ms"], before["expires_at_ms"])
    await send(client, replace_key="k", body="newer")
    assert [one["body"] for one in await listed(client)] == ["newer"]


async def test_a_leased_message_is_not_edited(client: Client) -> None:
    old = await send(client)
    await client.lease()
    refused = await edit(client, "jobs", old, body="new")
    assert (refused.status, refused.json["reason"]) == (409, "leased")


async def test_an_ordered_group_is_reordered_only_on_request(client: Client) -> None:
    await client("PUT", JOBS, {"max_leased_per_group": 1})
    first, _ = await send(client, group="ada"), await send(client, group="ada", body="second")
    assert (await edit(client, "jobs", first, body="new")).json["reason"] == "ordered_group"
    assert (await edit(client, "jobs", first, body="new", reorder=True)).status == 200
    assert [one["body"] for one in await client.lease(max=9)] == ["second"]


async def test_a_copy_with_a_new_group_goes_to_the_partition_of_that_group(client: Client) -> None:
    letter = await dead_letter(client, {"partitions": 8}, group="ada")
    origin = (await listed(client, "dead"))[0]["dead_letter"]["queue"]
    await send(client, group="eve")
    partition = (await edit(client, "dead", letter, group="eve")).json["queue"]
    assert (partition != origin, len(await listed(client, partition))) == (True, 2)


async def test_a_full_queue_takes_no_dead_letter_but_its_own_messages_can_be_edited(client: Client) -> None:
    letter = await dead_letter(client, {"max_messages": 1, "max_bytes": 100})
    waiting = await send(client)
    refused = await edit(client, "dead", letter, body="new")
    assert (refused.status, refused.json["queue"], len(await listed(client, "dead"))) == (429, "jobs", 1)
    assert (await edit(client, "jobs", waiting, body="x" * 100)).status == 429
    assert (await edit(client, "jobs", waiting, body="x" * 90)).status == 200


async def test_a_dead_letter_stays_if_its_queue_is_gone(client: Client) -> None:
    letter = await dead_letter(client)
    await client("DELETE", JOBS)
    refused = await edit(client, "dead", letter, body="new")
    assert (refused.status, refused.json["queue"], len(await listed(client, "dead"))) == (404, "jobs", 1)


@pytest.mark.parametrize(
    "attributes",
    [
        {"file": "corrected", "AWS.sqs": '{"types":{"file":"Binary"}}'},
        {"file": "geändert", "AWS.sqs": '{"types":{"file":"Binary"}}'},
        {"file": "corrected", "AWS.sqs": '{"types":'},
        {"file": "corrected", "AWS.sqs": 1, "AWS.sns": "{}"},
    ],
)
async def test_sqs_delivers_a_message_whose_edited_attributes_contradict_their_types(
    client: Client, attributes: dict[str, Any]
) -> None:
    assert (await edit(client, "jobs", await send(client), attributes=attributes)).status == 200
    await send(client, body="next")
    request = {"QueueUrl": "jobs", "MaxNumberOfMessages": 2, "MessageAttributeNames": ["All"]}
    headers = {"X-Amz-Target": "AmazonSQS.ReceiveMessage", "Content-Type": "application/x-amz-json-1.0"}
    async with client.session.post(client.node.url, json=request, headers=headers) as response:
        assert response.status == 200
        edited, following = (await response.json(content_type=None))["Messages"]
    file = edited["MessageAttributes"]["file"]
    assert (file["DataType"], file["StringValue"], following["Body"]) == ("String", attributes["file"], "next")


async def test_the_body_is_checked_as_in_an_enqueue(client: Client) -> None:
    old = await send(client)
    for changes, status in (
        (binary(bytes(2**20 + 1)), 413),
        ({"body": "!", "encoding": "base64"}, 422),
        ({"encoding": "base64"}, 422),
        ({"attributes": {"a": []}}, 422),
        ({"group": ""}, 422),
        ({"priority": 10}, 422),
    ):
        assert (await edit(client, "jobs", old, **changes)).status == status, str(changes)[:40]
    assert (await edit(client, "jobs", old, **binary(bytes(2**20)))).status == 200
    assert [one["body"] for one in await listed(client)] == [binary(bytes(2**20))["body"]]


@pytest.mark.parametrize(
    "old", [binary(b"raftq-codec:1"), {"body": "raftq-codec:MQ=="}, {"body": ["raftq-codec:MQ=="]}]
)
async def test_plain_text_never_replaces_an_encrypted_body(client: Client, old: dict[str, Any]) -> None:
    message_id = await send(client, attributes={"raftq_needs_codec": True}, **old)
    for changes in ({"body": "secret"}, binary(b"secret"), {"attributes": {}}):
        assert (await edit(client, "jobs", message_id, **changes)).status == 422
    message_id = (await edit(client, "jobs", message_id, priority=1)).json["id"]
    assert (await edit(client, "jobs", message_id, **binary(b"raftq-codec:2"))).status == 200


@pytest.mark.parametrize(
    ("grants", "status"),
    [(["admin:dead"], 403), (["produce:*", "consume:*"], 403), (["admin:dead", "produce:jobs"], 200)],
)
async def test_an_edit_needs_admin_here_and_produce_on_the_target(serve: Serve, grants: list[str], status: int) -> None:
    client = await serve()
    letter = await dead_letter(client)
    client.node.tokens_required = True
    reply = await client("POST", f"/v1/queues/dead/messages/{letter}/edit", {}, headers=bearer(client, *grants))
    assert reply.status == status
