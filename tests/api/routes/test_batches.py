import asyncio
from typing import Any

import pytest

from raftq.replication.replica import DiskReserve
from tests.api.conftest import Client, Serve
from tests.api.routes.helpers import BATCH, JOBS, work
from tests.api.token_helpers import guarded, header, made


async def create(client: Client, **fields: Any) -> Any:
    return await client("PUT", BATCH, {"then": [{"queue": "publish", "body": 7}], **fields})


def chain(length: int) -> list[dict[str, Any]]:
    """Return the `then` list that starts a chain of `length` messages."""
    then: list[dict[str, Any]] = []
    for _ in range(length):
        then = [{"queue": "next", "body": 1, "then": then}]
    return then


async def test_the_message_of_a_batch_comes_when_all_parts_are_done(client: Client) -> None:
    reply = await create(client)
    assert reply.status == 201
    assert (reply.json["state"], reply.json["parts"]) == ("open", 0)
    assert (await create(client)).status == 200
    reply = await client("POST", f"{JOBS}/messages", {"messages": [{"body": at, "batch": "import"} for at in range(3)]})
    assert reply.status == 201
    assert (await client("POST", f"{BATCH}/close")).json["left"] == 3
    waits = asyncio.create_task(client("GET", f"{BATCH}?wait=30"))
    await work(client, results=[{"size": 1}, None, "three"])
    reply = await waits
    assert (reply.json["state"], reply.json["acked"], reply.json["left"]) == ("done", 3, 0)
    [message] = await work(client, "publish")
    assert message["body"] == 7
    assert message["attributes"] == {"batch": "import", "batch_acked": 3, "batch_cancelled": 0, "batch_lost": 0}
    page = (await client("GET", f"{BATCH}/results?limit=2")).json
    assert page == {"results": [{"size": 1}, None], "cursor": "2"}
    assert (await client("GET", f"{BATCH}/results?cursor=2")).json == {"results": ["three"], "cursor": None}
    assert [one["name"] for one in (await client("GET", "/v1/batches?prefix=im")).json["batches"]] == ["import"]


async def test_a_batch_says_where_its_dead_letters_are_and_a_message_of_which_batch_it_is_a_part(
    client: Client,
) -> None:
    await client("PUT", JOBS, {"max_failures": 1, "dead_letter_queue": "jobs.dead"})
    await create(client)
    await client("POST", f"{JOBS}/messages", {"messages": [{"body": 1, "batch": "import"}, {"body": 2}]})
    first, other = await client.lease(max=2)
    assert (await client("GET", f"{JOBS}/messages/{first['id']}")).json["batch"] == "import"
    assert "batch" not in (await client("GET", f"{JOBS}/messages/{other['id']}")).json
    assert (await client("GET", BATCH)).json["dead_letter_queues"] == []
    await client("POST", f"{JOBS}/nack", {"receipts": [first["receipt"]]})
    for found in ((await client("GET", BATCH)).json, (await client("GET", "/v1/batches")).json["batches"][0]):
        assert (found["dead_letters"], found["dead_letter_queues"]) == (1, ["jobs.dead"])


async def test_the_messages_of_a_batch_are_found_by_its_name(client: Client) -> None:
    await create(client)
    await client("POST", f"{JOBS}/messages", {"messages": [{"body": 1, "batch": "import"}, {"body": 2}]})
    then = [{"queue": "mail", "body": 4}]
    await client("POST", "/v1/queues/other/messages", {"body": 3, "batch": "import", "then": then})
    page = (await client("GET", f"{JOBS}/messages?text=IMPORT")).json
    assert [message["body"] for message in page["messages"]] == [1]
    found = (await client("GET", "/v1/messages?text=import")).json["queues"]
    assert [(one["queue"], message["body"]) for one in found for message in one["messages"]] == [
        ("jobs", 1),
        ("other", 3),
    ]


async def test_batches_that_are_not_done_are_listed_alone(client: Client) -> None:
    for name in ("a", "b"):
        await client("PUT", f"/v1/batches/{name}", {"then": []})
    await client("POST", "/v1/batches/a/close")
    names = {}
    for query in ("", "?undone=true"):
        names[query] = [one["name"] for one in (await client("GET", f"/v1/batches{query}")).json["batches"]]
    assert names == {"": ["a", "b"], "?undone=true": ["b"]}


async def test_a_chain_passes_the_result_on(client: Client) -> None:
    chain = [{"queue": "crop", "takes_result": True, "then": [{"queue": "mail", "body": "ada"}]}]
    assert (await client("POST", f"{JOBS}/messages", {"body": "a.png", "then": chain})).status == 201
    await work(client, results=["a-small.png"])
    assert [message["body"] for message in await work(client, "crop")] == ["a-small.png"]
    assert [message["body"] for message in await work(client, "mail")] == ["ada"]


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
async def test_a_leased_message_says_whether_its_result_is_needed(client: Client, accept: str) -> None:
    await create(client)
    large = "x" * 20_000
    then = [{"queue": "next", "takes_result": True}]
    options = [{}, {"batch": "import"}, {"then": then}, {"batch": "import", "then": then, "group": "ada"}, {}]
    messages = [{"body": large if at == 1 else at, **given} for at, given in enumerate(options)]
    await client("POST", f"{JOBS}/messages", {"messages": messages})
    reply = await client("POST", f"{JOBS}/lease", {"max": 10}, headers={"Accept": accept})
    leased = (reply.json if accept.endswith("json") else reply.msgpack)["messages"]
    assert [message["body"] for message in leased] == [0, large, 2, 3, 4]
    found = [(message.get("batch"), message.get("needs_result")) for message in leased]
    assert found == [(None, None), ("import", True), (None, True), ("import", True), (None, None)]


async def test_a_part_adds_parts_in_its_transaction(client: Client) -> None:
    await create(client)
    await client("POST", f"{JOBS}/messages", {"body": 1, "batch": "import"})
    await client("POST", f"{BATCH}/close")
    [message] = (await client("POST", f"{JOBS}/lease", {})).json["messages"]
    operations = [
        {"ack": {"queue": "jobs", "receipts": [message["receipt"]]}},
        {"enqueue": {"queue": "jobs", "messages": [{"body": 2, "batch": "import"}]}},
    ]
    assert (await client("POST", "/v1/transactions", {"operations": operations})).status == 200
    assert (await client("GET", BATCH)).json["left"] == 1
    await work(client)
    assert (await client("GET", BATCH)).json["state"] == "done"
    reply = await client("POST", "/v1/transactions", {"operations": operations[1:]})
    assert reply.json["operations"] == [
        {"operation": 0, "type": "conflict", "detail": "the batch import has ended: choose another name"}
    ]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"batch": "unknown"}, 404, "There is no batch unknown: create it with PUT /v1/batches/unknown."),
        ({"batch": "a/b"}, 422, "batch: "),
        ({"then": [{"queue": "b", "body": 1, "dedup_id": "x"}]}, 422, "then[0].dedup_id: leave it out"),
        ({"then": [{"queue": "b", "body": 1, "takes_result": True}]}, 422, "then[0].body: leave it out"),
        ({"then": [{"queue": "b", "body": 1, "attributes": {"batch": 1}}]}, 422, "then[0].attributes: batch is set"),
        ({"then": [{"queue": "b", "body": 1}] * 11}, 422, "then: at most 10 messages can follow"),
        ({"then": [{"queue": "b", "body": "x" * 17_000}]}, 413, "then: at most 16 KiB can follow"),
        ({"then": [{"queue": "b", "body": 1}] * 3_001}, 413, "A request has at most 3,000 messages in all `then`"),
        ({"then": chain(51)}, 413, "A request has at most 3,000 messages in all `then`, 50 after each other"),
        ({"then": chain(250)}, 413, "A request has at most 3,000 messages in all `then`, 50 after each other"),
    ],
)
async def test_options_that_cannot_be_are_refused(client: Client, body: Any, status: int, text: str) -> None:
    reply = await client("POST", f"{JOBS}/messages", {"body": 1, **body})
    assert (reply.status, reply.json["detail"][: len(text)]) == (status, text)
    assert (await client("GET", JOBS)).status == 404


async def test_all_messages_of_a_request_count_towards_the_limit_of_what_follows(client: Client) -> None:
    messages = [{"body": 1, "then": chain(50)}] * 60
    assert (await client("POST", f"{JOBS}/messages", {"messages": messages})).status == 201
    assert (await client("POST", f"{JOBS}/messages", {"messages": [*messages, messages[0]]})).status == 413
    operations = [{"enqueue": {"queue": "jobs", "messages": messages[:31]}}] * 2
    assert (await client("POST", "/v1/transactions", {"operations": operations})).status == 413


@pytest.mark.sweep
async def test_a_stream_takes_any_number_of_messages_that_are_followed_by_others(client: Client) -> None:
    async with client.session.ws_connect(f"{client.node.url}/v1/stream", protocols=["raftq.v1.json"]) as stream:
        message = {"op": "enqueue", "queue": "jobs", "body": 1, "then": chain(50)}
        await stream.send_json([{**message, "id": at} for at in range(100)])
        answers: list[Any] = []
        while len(answers) < 100:
            answers += await stream.receive_json()
        assert all("answer" in answer for answer in answers), answers


async def test_publishes_and_schedules_have_no_batch(client: Client) -> None:
    await client("PUT", "/v1/topics/news", {})
    reply = await client("POST", "/v1/topics/news/messages", {"messages": [{"body": 1}, {"body": 1, "batch": "a"}]})
    assert reply.json["detail"] == "messages[1].batch: is only for messages that are enqueued"
    schedule = {"interval_seconds": 60, "queue": "jobs", "message": {"body": 1, "batch": "a"}}
    reply = await client("PUT", "/v1/schedules/often", schedule)
    assert reply.json["detail"] == "message.batch: is only for messages that are enqueued"


async def test_results_can_be_read_once_the_batch_is_done(client: Client) -> None:
    await create(client)
    assert (await client("GET", f"{BATCH}/results")).json["reason"] == "not_done"
    assert (await create(client, dead="count")).json["reason"] == "batch_exists"
    assert (await client("GET", "/v1/batches/other")).json["type"].endswith("unknown-batch")


async def test_expired_results_are_not_shown_as_none(client: Client) -> None:
    await create(client, result_seconds=60)
    await client("POST", f"{JOBS}/messages", {"body": 1, "batch": "import"})
    await client("POST", f"{BATCH}/close")
    await work(client, results=[1])
    assert (await client("GET", f"{BATCH}/results")).json["results"] == [1]
    client.replica.later(60)
    assert (await client("GET", f"{BATCH}/results")).json["reason"] == "results_expired"


async def test_a_batch_keeps_its_results_and_its_name_for_up_to_30_days(client: Client) -> None:
    day = 86_400
    assert (await create(client, result_seconds=30 * day + 1)).status == 422
    await create(client, result_seconds=30 * day)
    await client("POST", f"{JOBS}/messages", {"body": 1, "batch": "import"})
    await client("POST", f"{BATCH}/close")
    await work(client, results=[1])
    client.replica.later(29 * day)
    assert (await client("GET", f"{BATCH}/results")).json["results"] == [1]
    assert (await create(client)).json["reason"] == "batch_exists"
    client.replica.later(day)
    assert (await create(client)).status == 201


async def test_nobody_is_advised_to_wait_for_the_results_of_a_failed_batch(client: Client) -> None:
    await create(client, open_seconds=60)
    assert "wait with GET" in (await client("GET", f"{BATCH}/results")).json["detail"]

    client.replica.later(60)
    reply = await client("GET", f"{BATCH}/results")
    assert reply.json["detail"] == "The batch is failed, not done: it has no results."


async def test_the_name_of_a_failed_batch_is_free_after_a_day(client: Client) -> None:
    await create(client, open_seconds=60, result_seconds=30 * 86_400)
    client.replica.later(60)
    client.replica.later(86_400)
    assert (await create(client)).status == 201


async def test_to_create_a_batch_needs_produce_for_its_name_and_for_what_follows(serve: Serve) -> None:
    client = await guarded(serve)
    token = header(made(client, "produce:import"))
    reply = await client("PUT", BATCH, {"then": [{"queue": "publish", "body": 7}]}, headers=token)
    assert (reply.status, "publish" in reply.json["detail"]) == (403, True)
    assert (await client("PUT", BATCH, {}, headers=token)).status == 201


async def test_the_result_of_a_part_is_never_dropped(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await client("POST", f"{JOBS}/messages", {"body": 1, "then": [{"queue": "next", "takes_result": True}]})
    [message] = (await client("POST", f"{JOBS}/lease", {})).json["messages"]
    acked = {"receipts": [message["receipt"]], "results": ["x" * 60_000]}
    propose = client.replica.propose

    def without_room(command: Any, *given: Any) -> Any:
        if command.needs_disk_space():
            raise DiskReserve("n1 has little free disk")
        return propose(command, *given)

    with monkeypatch.context() as patched:
        patched.setattr(client.replica, "propose", without_room)
        assert (await client("POST", f"{JOBS}/ack", acked)).status == 507
    assert (await client("POST", f"{JOBS}/ack", acked)).status == 200
    assert [message["body"] for message in await work(client, "next")] == ["x" * 60_000]


async def test_a_batch_that_keeps_no_results_does_not_need_them(client: Client) -> None:
    await create(client, result_seconds=0)
    options = [{}, {"then": [{"queue": "next", "takes_result": True}]}]
    await client("POST", f"{JOBS}/messages", {"messages": [{"body": 1, "batch": "import", **one} for one in options]})
    leased = (await client("POST", f"{JOBS}/lease", {"max": 10})).json["messages"]
    assert [(one["batch"], one.get("needs_result")) for one in leased] == [("import", None), ("import", True)]


async def test_a_lease_says_which_parts_pass_their_result_to_a_next_step(client: Client) -> None:
    await create(client)
    steps = [{"body": 1}, {"takes_result": True}, {"takes_result": True, "when": "failed"}]
    options = [{}, *({"then": [{"queue": "next", **step}]} for step in steps), {}]
    await client("POST", f"{JOBS}/messages", {"messages": [{"body": 1, "batch": "import", **one} for one in options]})
    leased = (await client("POST", f"{JOBS}/lease", {"max": 10})).json["messages"]
    assert [one.get("has_next_steps", False) for one in leased] == [False, False, True, False, False]
