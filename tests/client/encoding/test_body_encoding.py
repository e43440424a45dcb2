"""Bodies are the same for producers and consumers, in JSON and in msgpack."""

import asyncio
import json
import math

import aiohttp
import pydantic
import pytest

from raftq.client.encoding import body_encoding
from raftq.client.models import NewMessage
from raftq.client.settings import Schedule
from raftq.client.transactions import Enqueue
from raftq.client.values.writing import encode_hook
from raftq.outbox import message_json

JSON = {"Content-Type": "application/json"}
#: As JSON texts, so that nothing of Python's comes between.
TEXTS = [
    '{"n": 1180591620717411303424, "m": [-9223372036854775809]}',
    "12345678901234567890123",
    "18446744073709551615",
    "1234567890.12345678901",
    "-0.0",
    "1e400",
    '{"a": 1, "a": 2}',
    '"a\\u0000b"',
    '""',
    "null",
    "{}",
    json.dumps("x" * 500_000),
    "[" * 64 + "]" * 64,
]


@pytest.mark.sweep
@pytest.mark.parametrize("text", TEXTS, ids=lambda text: text[:20])
async def test_a_body_is_the_same_over_http_and_the_client(node, client, text):
    async with aiohttp.ClientSession() as session:
        url = f"{node.url}/v1/queues/jobs"
        for _ in range(4):
            sent = await session.post(f"{url}/messages", data=f'{{"body": {text}}}', headers=JSON)
            assert sent.status == 201, await sent.text()
        leased = await session.post(f"{url}/lease", json={})
        assert f'"body":{text},' in await leased.text()  # as it was written
    value = json.loads(text)
    [peeked] = (await client.peek("jobs", limit=1)).messages
    [message] = await client.lease("jobs")
    delivery = await anext(client.queue("jobs").consume(prefetch=0))
    async with client.stream() as stream:
        [streamed] = await stream.lease("jobs")
    assert [one.body for one in (peeked, message, delivery, streamed)] == [value] * 4
    assert math.copysign(1, message.body) == math.copysign(1, value) if isinstance(value, float) else True


async def test_a_number_that_python_cannot_read_leaves_the_body_a_text(node, client):
    digits = "9" * 5000
    async with aiohttp.ClientSession() as session:
        await session.post(f"{node.url}/v1/queues/jobs/messages", data=f'{{"body": [{digits}]}}', headers=JSON)
    [message] = await client.lease("jobs")
    assert (message.body, message.encoding) == (f"[{digits}]", "json")


@pytest.mark.sweep
async def test_a_json_text_is_stored_unchanged(node, client):
    text = '{"n": 1180591620717411303424}'
    await client.enqueue("jobs", [NewMessage(body=text, encoding="json")])
    async with aiohttp.ClientSession() as session:
        leased = await session.post(f"{node.url}/v1/queues/jobs/lease", json={})
        assert f'"body":{text},' in await leased.text()


LARGE = {"n": 2**70, "m": [-(2**64), 1.5, "ä"]}


async def test_integers_of_any_size_are_sent_and_read(client):
    """In batches with other bodies, in transactions, schedules, topics and streams."""
    jobs = client.queue("jobs")
    await client.define_topic("news")
    await client.subscribe("news", "jobs")
    await asyncio.gather(*[jobs.enqueue(body) for body in (LARGE, b"\x00", "text")])
    await jobs.enqueue_many([NewMessage(body=LARGE), NewMessage(body=b"\x01")])
    await client.publish("news", [NewMessage(body=LARGE)])
    await client.transact([Enqueue("jobs", [NewMessage(body=LARGE)])])
    async with client.stream() as stream:
        await stream.enqueue("jobs", NewMessage(body=LARGE))
    leased = await client.lease("jobs", max=10)
    assert [message.body for message in leased] == [LARGE, b"\x00", "text", LARGE, b"\x01", LARGE, LARGE, LARGE]
    report = Schedule(queue="jobs", interval_seconds=5, message=NewMessage(body=LARGE))
    await client.define_schedule("often", report)


@pytest.mark.parametrize("body", [{"a": object()}, {"a": 2**70, "b": float("nan")}, "\ud800", {"a": "\ud800"}])
async def test_a_body_that_is_not_json_is_refused_before_it_is_sent(client, body):
    with pytest.raises((TypeError, ValueError)):
        await client.queue("jobs").enqueue(body)
    assert await client.queues() == []


def test_a_masked_secret_is_warned_of_once(caplog: pytest.LogCaptureFixture) -> None:
    class Invitation(pydantic.BaseModel):
        text: str = "*" * 20
        passwords: list[pydantic.SecretStr]

    body_encoding.encode(Invitation(passwords=[]))
    assert caplog.messages == []
    body_encoding.encode([Invitation(passwords=["hunter2"])] * 2)
    [warning] = caplog.messages
    assert "a value of Invitation is serialized as '**********'" in warning


class Html(str):
    __slots__ = ()

    def __str__(self):
        return self


class Cents(int): ...


class Ratio(float): ...


async def test_subclasses_of_the_types_of_json_are_sent_as_plain_values(client):
    value, plain = {Html("key"): [Html("<b>"), Cents(5), Ratio(0.5), None]}, {"key": ["<b>", 5, 0.5, None]}
    await client.queue("jobs").define(result_seconds=60)
    sent = await client.queue("jobs").enqueue(value, attributes={"page": Html("<i>")})
    async with await anext(client.queue("jobs").consume(prefetch=0)) as delivery:
        await delivery.ack(result=value)
    assert (delivery.body, delivery.attributes) == (plain, {"page": "<i>"})
    assert (await client.job("jobs", sent.id)).result == plain
    await client.enqueue("large", [NewMessage(body=Cents(2**70))])
    assert [message.body for message in await client.lease("large")] == [2**70]
    assert json.loads(message_json.to_json(NewMessage(body=value)))["body"] == plain


def test_a_subclass_that_can_dump_itself_keeps_that_encoding():
    class Model(str):
        __slots__ = ()

        def model_dump(self, mode):
            return {"text": "dumped"}

    assert encode_hook(Model("plain")) == {"text": "dumped"}
