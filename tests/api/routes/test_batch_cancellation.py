"""Cancelling a batch over HTTP, and the scope `cancel`."""

from typing import Any

import pytest

from raftq.api.route_table import ROUTES
from raftq.api.routes import batch_cancellation
from raftq.queues.commands import CancelBatch
from tests.api.conftest import Client, Serve
from tests.api.diagnosis.helpers import causes
from tests.api.routes.helpers import LIFT, quarantine
from tests.api.token_helpers import ALL, bearer, guarded

BATCH = "/v1/batches/import-7"
JOBS = "/v1/queues/jobs"


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_cancellation, "PAGE_PARTS", 2)
    monkeypatch.setattr(batch_cancellation, "PAGES_MAX", 1)


async def fill(client: Client, parts: int, **options: Any) -> list[str]:
    then = [{"queue": "next", "body": when, "when": when} for when in ("succeeded", "failed")]
    await client("PUT", BATCH, {"then": then}, **options)
    messages = [{"body": number, "batch": "import-7"} for number in range(parts)]
    reply = await client("POST", f"{JOBS}/messages", {"messages": messages}, **options)
    return [message["id"] for message in reply.json["messages"]]


async def cancel(client: Client, cursor: str | None = None) -> Any:
    while True:
        reply = await client("POST", f"{BATCH}/cancel" + (f"?cursor={cursor}" if cursor else ""))
        assert reply.status == 200, reply.json
        if (cursor := reply.json["cursor"]) is None:
            return reply.json["batch"]


async def bodies(client: Client, queue: str) -> list[Any]:
    return [message["body"] for message in (await client("GET", f"/v1/queues/{queue}/messages")).json["messages"]]


@pytest.mark.usefixtures("small_steps")
async def test_waiting_parts_and_dead_letters_of_all_partitions_are_removed(client: Client) -> None:
    await client("PUT", JOBS, {"partitions": 3, "dead_letter_queue": "dead"})
    for _ in range(3):
        await fill(client, 3)
    await client("POST", f"{JOBS}/reject", {"receipts": [message["receipt"] for message in await client.lease(max=1)]})
    await client("POST", f"{JOBS}/messages", {"body": "delayed", "batch": "import-7", "delay_seconds": 60})
    await client.enqueue("of no batch")
    batch = await cancel(client)
    assert (batch["state"], batch["cancelled"], batch["left"], batch["cancelled_by"]) == ("done", 10, 0, "")
    assert [await bodies(client, queue) for queue in ("dead", "next")] == [[], ["failed"]]
    assert [message["body"] for message in await client.lease(max=10)] == ["of no batch"]


async def test_a_running_part_that_cannot_add_a_part_is_not_retried(client: Client) -> None:
    await fill(client, 2)
    [running] = await client.lease(max=1)
    assert (await cancel(client))["left"] == 1
    refused = await client("POST", f"{JOBS}/messages", {"body": 1, "batch": "import-7"})
    assert (refused.status, refused.json["reason"]) == (409, "batch_ended")
    assert (await client("POST", f"{BATCH}/close")).json["cancelled_by"] == ""
    await client("POST", f"{JOBS}/nack", {"receipts": [running["receipt"]]})
    batch = (await client("GET", BATCH)).json
    assert (batch["state"], batch["cancelled"]) == ("done", 2)


@pytest.mark.usefixtures("small_steps")
async def test_a_part_that_moves_behind_the_scan_is_cancelled_too(client: Client) -> None:
    await client("PUT", "/v1/queues/dead")
    await client("PUT", JOBS, {"dead_letter_queue": "dead"})
    await fill(client, 4)
    last = (await client.lease(max=4))[-1]
    cursor = (await client("POST", f"{BATCH}/cancel")).json["cursor"]
    await client("POST", f"{JOBS}/reject", {"receipts": [last["receipt"]]})
    assert await bodies(client, "dead") == [3]
    assert ((await cancel(client, cursor))["left"], await bodies(client, "dead")) == (3, [])


async def test_a_quarantined_queue_does_not_protect_the_parts_in_other_queues(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_cancellation, "PAGE_PARTS", 2)
    monkeypatch.setattr(batch_cancellation, "_SECONDS_MAX", 600)
    await fill(client, 3)
    await client("POST", "/v1/queues/other/messages", {"body": 1, "batch": "import-7"})
    quarantine(client)
    reply = await client("POST", f"{BATCH}/cancel")
    assert (reply.status, await bodies(client, "other")) == (503, [])
    assert "jobs is quarantined" in reply.json["detail"]
    await client("DELETE", LIFT)
    assert (await cancel(client))["cancelled"] == 4


async def test_why_names_a_cancelled_batch_only_while_it_has_parts_to_cancel(client: Client) -> None:
    await fill(client, 2)
    await client.lease(max=1)
    client.replica.apply(CancelBatch("default/import-7"))
    [found] = await causes(client)
    assert found["type"] == "cancelled-batch"
    assert "`raftq batches cancel import-7`" in found["help"]
    assert (await cancel(client))["left"] == 1
    assert await causes(client) == []


async def test_the_activity_log_has_the_cancellation_once(client: Client) -> None:
    await fill(client, 2)
    await cancel(client)
    await cancel(client)
    actions = (await client("GET", "/v1/activity")).json["actions"]
    assert [(one["did"], one["name"]) for one in actions if one["kind"] == "batch"] == [("cancelled", "import-7")]


async def test_a_bad_request_cancels_nothing(client: Client) -> None:
    await fill(client, 1)
    for cursor in ("4", "0ab", "-1", "1" + "z" * 26):
        assert (await client("POST", f"{BATCH}/cancel?cursor={cursor}")).status == 422
    assert (await client("POST", "/v1/batches/other/cancel")).status == 404
    assert (await client("GET", BATCH)).json["cancelled_by"] is None


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("scope", "message_status", "batch_status"),
    [("cancel", 200, 200), ("admin", 403, 200), ("consume", 200, 403), ("produce", 403, 403), ("read", 403, 403)],
)
async def test_who_may_cancel(serve: Serve, scope: str, message_status: int, batch_status: int) -> None:
    client = await guarded(serve)
    first, _ = await fill(client, 2, headers=bearer(client, *ALL))
    for path, granted, status in (
        (f"{JOBS}/messages/{first}", "jobs", message_status),
        (BATCH, "import-*", batch_status),
    ):
        assert (await client("POST", f"{path}/cancel", headers=bearer(client, f"{scope}:other"))).status == 403
        reply = await client("POST", f"{path}/cancel", headers=bearer(client, f"{scope}:{granted}"))
        assert reply.status == status
    assert batch_status == 403 or reply.json["batch"]["cancelled_by"] == "tests"


@pytest.mark.sweep
async def test_the_scope_cancel_permits_no_other_route(serve: Serve) -> None:
    client = await guarded(serve)
    headers = bearer(client, "cancel:*", namespace="*")
    for route in ROUTES:
        if route.needs.name not in ("NOTHING", "TOKEN", "HEALTH", "EACH", "CANCEL_MESSAGE", "CANCEL_BATCH"):
            path = route.pattern.replace("{", "").replace("}", "")
            assert (await client(route.method, path, headers=headers)).status == 403, route.pattern


async def test_a_cancelled_batch_refuses_even_the_duplicate_of_a_finished_part(client: Client) -> None:
    await client("PUT", BATCH, {})
    part = {"body": 1, "batch": "import-7", "dedup_id": "import-7-1"}
    await client("POST", f"{JOBS}/messages", part)
    await client("POST", f"{JOBS}/ack", {"receipts": [message["receipt"] for message in await client.lease(max=1)]})
    await cancel(client)
    refused = await client("POST", f"{JOBS}/messages", part)
    assert (refused.status, refused.json["reason"]) == (409, "batch_ended")
