"""Which tokens may add parts to a batch."""

import asyncio

import pytest

from raftq.api.http import token_format
from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden
from raftq.queues import versions
from raftq.queues.commands import VERSION_MAX
from raftq.replication.commands import SetVersion
from tests.api.conftest import Client, Serve
from tests.api.routes.messages.helpers import BATCH, PART, with_batch
from tests.api.streams.stream_handler_helpers import opener
from tests.api.token_helpers import ALL, bearer, made

ROUTES = ["enqueue", "bulk", "then", "nested then", "then of a batch", "transaction", "stream"]


async def add(client: Client, route: str, *grants: str) -> int:
    """Add a part in the queue `own`, with a token that has these additional grants.

    Return the status, 200 for success.
    """
    headers = bearer(client, "produce:own", "consume:own", *grants)
    if route == "stream":
        async with opener() as connect:
            [answer] = await (await connect(client, headers=headers)).ask({"op": "enqueue", "queue": "own", **PART})
        return int(answer.get("status", 200))
    then, messages = [{"queue": "own", **PART}], "/v1/queues/own/messages"
    method, path, given = {
        "enqueue": ("POST", messages, PART),
        "bulk": ("POST", messages, {"messages": [{"body": 0}, PART]}),
        "then": ("POST", messages, {"body": 0, "then": then}),
        "nested then": ("POST", messages, {"body": 0, "then": [{"queue": "own", "body": 0, "then": then}]}),
        "then of a batch": ("PUT", "/v1/batches/own", {"then": then}),
        "transaction": (
            "POST",
            "/v1/transactions",
            {"operations": [{"enqueue": {"queue": "own", "messages": [PART]}}]},
        ),
    }[route]
    status = (await client(method, path, given, headers=headers)).status
    return 200 if status == 201 else status


async def parts(client: Client) -> int:
    return int((await client("GET", BATCH, headers=bearer(client, *ALL))).json["parts"])


@pytest.mark.sweep
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("grant", ["produce:pay", "consume:sums"])
async def test_only_producers_and_workers_of_a_batch_add_parts(serve: Serve, route: str, grant: str) -> None:
    client = await with_batch(serve)
    assert await add(client, route, "produce:sums", "read:*", "consume:pay", "consume:dead") == 403
    assert await parts(client) == 1
    assert await add(client, route, grant) == 200
    assert await parts(client) == 2


async def test_topics_and_schedules_add_no_parts(serve: Serve) -> None:
    client = await with_batch(serve)
    headers = bearer(client, *ALL)
    await client("PUT", "/v1/topics/own", {}, headers=headers)
    for message in (PART, {"body": 0, "then": [{"queue": "own", **PART}]}):
        schedule = {"interval_seconds": 1, "queue": "own", "message": message}
        assert (await client("POST", "/v1/topics/own/messages", message, headers=headers)).status == 422
        assert (await client("PUT", "/v1/schedules/own", schedule, headers=headers)).status == 422


async def test_a_worker_can_retry_the_transaction_that_acked_its_part(serve: Serve) -> None:
    client = await with_batch(serve)
    worker = bearer(client, "consume:sums", "produce:next")
    [leased] = (await client("POST", "/v1/queues/sums/lease", {}, headers=worker)).json["messages"]
    ack, enqueue = {"queue": "sums", "receipts": [leased["receipt"]]}, {"queue": "next", "messages": [PART]}
    given = {"operations": [{"ack": ack}, {"enqueue": enqueue}], "request_id": "a"}
    for _ in range(2):
        assert (await client("POST", "/v1/transactions", given, headers=worker)).status == 200
    assert await parts(client) == 2


@pytest.mark.parametrize(("settlement", "queue"), [("ack", "next"), ("reject", "dead")])
async def test_workers_of_chained_parts_and_of_dead_letters_add_parts(
    serve: Serve, settlement: str, queue: str
) -> None:
    client = await with_batch(serve, then=[{"queue": "next", **PART}])
    worker = bearer(client, "consume:sums")
    [leased] = (await client("POST", "/v1/queues/sums/lease", {}, headers=worker)).json["messages"]
    assert await add(client, "enqueue", f"consume:{queue}") == 403
    await client("POST", f"/v1/queues/sums/{settlement}", {"receipts": [leased["receipt"]]}, headers=worker)
    assert await add(client, "enqueue", f"consume:{queue}") == 200


@pytest.mark.machine_version(versions.PART_QUEUES - 1)
async def test_workers_of_a_batch_from_before_the_upgrade_keep_adding_parts(serve: Serve) -> None:
    client = await with_batch(serve)
    client.replica.apply(SetVersion(VERSION_MAX))
    assert await add(client, "enqueue", "consume:sums") == 200


async def test_a_forbidden_part_does_not_fail_the_messages_that_are_sent_with_it(serve: Serve) -> None:
    served = await with_batch(serve)
    async with AsyncClient(served.node.url, token=token_format.text(made(served, "produce:own"))) as client:
        queue = client.queue("own")
        part, plain = await asyncio.gather(queue.enqueue(1, batch="pay"), queue.enqueue(2), return_exceptions=True)
    assert isinstance(part, Forbidden)
    assert not isinstance(plain, BaseException)


async def test_pending_parts_are_shown_only_in_queues_that_the_token_has_a_scope_on(serve: Serve) -> None:
    client = await with_batch(serve)
    hidden = await client("GET", f"{BATCH}/pending", headers=bearer(client, "produce:pay"))
    assert hidden.json == {"parts": [], "complete": False}
    shown = await client("GET", f"{BATCH}/pending", headers=bearer(client, "produce:pay", "read:sums"))
    assert [part["queue"] for part in shown.json["parts"]] == ["sums"]
