"""A refusal on a stream affects only its own operation."""

import asyncio
import random

import pytest

from raftq.queues import commands
from tests.api.streams.stream_handler_helpers import opener, put
from tests.support.waiting import until

pytestmark = pytest.mark.sweep

QUEUES = {"jobs": {}, "few": {"max_messages": 12}, "small": {"max_bytes": 300}, "missing": None}


def operations_of(seed):
    rng, operations = random.Random(seed), []

    def message(body):
        fields = rng.choices(
            [
                {},
                {"replace_key": rng.choice("ab")},
                {"dedup_id": f"d{rng.randrange(4)}"},
                {"batch": rng.choice(["open", "cancelled", "missing"])},
                {"batch": "cancelled", "dedup_id": "known"},
                {"then": [{"queue": "later", "body": 1, "batch": rng.choice(["open", "missing"])}]},
                {"then": [{"queue": "later", "body": "x" * 20_000}]},
                {"priority": 99},
                {"dedup_until": "done"},
            ],
            [14, 3, 2, 4, 1, 1, 0.5, 0.5, 0.5],
        )[0]
        return {"body": [body, "x" * rng.randrange(30)], **fields}

    while len(operations) < 80:
        queue, auto_create = rng.choice(list(QUEUES)), rng.random() < 0.6
        for _ in range(rng.randint(1, 10)):
            number, common = len(operations), {"op": "enqueue", "queue": queue, "auto_create": auto_create}
            if rng.random() < 0.15:
                operations.append(common | {"messages": [message(number), message(number + 0.5)]})
            else:
                operations.append(common | message(number))
    return operations


async def outcome(client, operations, *, at_once):
    """Return the responses, and what the queues contain afterwards."""
    for queue, settings in QUEUES.items():
        if settings is not None:
            await client("PUT", f"/v1/queues/{queue}", settings)
    for batch in "open", "cancelled":
        await client("PUT", f"/v1/batches/{batch}", {})
    await client("POST", "/v1/queues/jobs/messages", {"body": 0, "batch": "cancelled", "dedup_id": "known"})
    await client("POST", "/v1/batches/cancelled/cancel", {})
    async with opener() as open_stream:
        stream = await open_stream(client)
        if at_once:
            answers = await stream.ask(*operations)
        else:
            answers = []
            for number, operation in enumerate(operations):
                await stream.send({"id": number, **operation})
                while number not in stream.answers:
                    await asyncio.sleep(0)
                answers.append(stream.answers[number])
    stored = {queue: (await client("POST", f"/v1/queues/{queue}/lease", {"max": 500})).json for queue in QUEUES}
    return (
        [answer.get("messages") or (answer["type"], answer.get("reason")) for answer in answers],
        {queue: [message["body"] for message in leased.get("messages", ())] for queue, leased in stored.items()},
    )


@pytest.mark.parametrize("seed", range(20))
async def test_operations_in_one_frame_act_as_if_they_were_sent_one_by_one(serve, seed):
    operations, together, alone = operations_of(seed), await serve(), await serve()
    assert await outcome(together, operations, at_once=True) == await outcome(alone, operations, at_once=False)
    assert len(together.replica.applied) < len(alone.replica.applied)


async def test_enqueues_keep_their_order_if_their_queue_becomes_full_unexpectedly(client):
    await client("PUT", "/v1/queues/jobs", {})
    client.replica.gate = asyncio.Event()
    async with opener() as open_stream:
        stream = await open_stream(client)
        asking = asyncio.ensure_future(stream.ask(put(1), put(2), put(3), put(4, request_id="r")))
        await until(lambda: len(client.replica.withheld) == 2)
        client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings(max_messages=2)))
        client.replica.gate.set()
        assert [answer.get("status") for answer in await asking] == [429, 429, 429, None]


async def test_the_error_for_a_missing_batch_names_the_batch(client):
    async with opener() as open_stream:
        [answer] = await (await open_stream(client)).ask(put(1, batch="album"))
    assert answer["batch"] == "album"


async def test_a_client_can_finish_a_frame_that_is_too_large_and_gets_the_close_code(client):
    async with opener() as open_stream:
        stream = await open_stream(client)
        await stream.send({"id": 1, **put(1)})
        await stream.raw(" " * (20 << 20))
        assert await stream.ended_with() == 1009
        assert "messages" in stream.answers[1]


async def test_enqueues_share_a_command_while_no_partition_is_nearly_full(client):
    await client("PUT", "/v1/queues/jobs", {"partitions": 8, "max_messages": 100})
    for _ in range(8):
        await client.enqueue(*range(20))
    client.replica.applied.clear()
    async with opener() as open_stream:
        await (await open_stream(client)).ask(*map(put, range(10)))
    assert len(client.replica.applied) == 1
