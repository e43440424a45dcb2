"""Bodies travel as JSON text, and arrive as the same values as when nodes converted them."""

import asyncio
import json
import math
from datetime import UTC, timedelta, timezone
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import example, given, seed, settings
from hypothesis import strategies as st

from raftq import AsyncClient, NewMessage, Refused
from raftq.api.routes.messages import large_json, large_msgpack, message_content
from raftq.client.connection.http.transport import Exchange, Lost, Response
from raftq.client.encoding.body_encoding import encode
from raftq.client.encoding.text_bodies import with_text_bodies
from raftq.client.models import NextMessage
from raftq.requests import TEXT_BODY_BYTES_MIN
from tests.client.memory_node import URL, MemoryNode

PADDING = "x" * TEXT_BODY_BYTES_MIN
ORDER = {"note": PADDING, "coupon": None}
MSGPACK, JSON = {"Content-Type": "application/msgpack"}, {"Content-Type": "application/json"}
ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=2))])
KEYS = st.text(max_size=3) | st.integers(-2, 2) | st.sampled_from(["1", "body", "messages", None, 1.5, b"k", (1,)])
VALUES = st.recursive(
    st.one_of(
        *(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), st.binary(), st.uuids(), st.decimals()),
        *(st.datetimes(timezones=ZONES), st.dates(), st.timedeltas(), st.frozensets(st.integers(0, 9))),
    ),
    lambda inner: st.lists(inner, max_size=3) | st.tuples(inner) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=6,
)
NUMBERS = st.builds(
    "{}{}{}".format,
    st.integers(-(10**22), 10**22),
    st.just("") | st.integers(0, 10**25).map(".{}".format),
    st.just("") | st.integers(-400, 400).map("e{}".format),
)


class ReleasedNode(MemoryNode):
    """Nodes up to 0.6 ignore `Prefer`."""

    async def send(self, exchange):
        headers = {name: value for name, value in exchange.headers.items() if name != "Prefer"}
        return await super().send(exchange._replace(headers=headers))


class FirstReleaseNode(ReleasedNode):
    """Nodes of 0.1 also refuse JSON text."""

    async def send(self, exchange):
        if b"\xa8encoding\xa4json" in (exchange.body or b""):
            return Response(422, JSON, b'{"detail": "encoding: give base64"}')
        return await super().send(exchange)


async def post(node, verb, data, headers=MSGPACK):
    return await node.send(Exchange("POST", f"{URL}/v1/queues/jobs/{verb}", headers, data, 30))


async def released_enqueue(node, body):
    return (await post(node, "messages", encode({"body": body}))).status


async def released_lease(node):
    [message] = msgspec.msgpack.decode((await post(node, "lease", b"\x80")).body)["messages"]
    try:
        return repr(json.loads(message["body"]) if message.get("encoding") else message["body"])
    except ValueError:
        return repr(message["body"])


async def new_enqueue(node, body):
    async with AsyncClient(URL, transport=node) as client:
        try:
            await client.queue("jobs").enqueue(body)
        except Refused as refused:
            return refused.status
    return 201


async def new_lease(node):
    async with AsyncClient(URL, transport=node) as client:
        return repr((await client.lease("jobs"))[0].body)


async def stored_text(node):
    response = await post(node, "lease", b"{}", JSON)
    return bytes(
        msgspec.json.decode(response.body, type=dict[str, list[dict[str, msgspec.Raw]]])["messages"][0]["body"]
    )


@pytest.mark.slow
@seed(1)
@settings(max_examples=60)
@given(VALUES)
@example([-0.0, 1.0, 1e16, 5e-324, 2**64 - 1, -(2**63), "\x00\u2028\\\U0001f600"])
@example({1: "first", "1": "second"})
@example([2**64, 0.1])
@example([math.nan])
@example({"a": -math.inf})
@example([0xCB7FF000, None])  # its bytes look like the start of a NaN
@example(json.loads("[" * 64 + "]" * 64))
def test_every_mix_of_releases_stores_and_delivers_the_same(value):
    async def outcome(node, enqueue, lease):
        try:
            status = await enqueue(node, [value, PADDING])
        except (TypeError, ValueError) as error:
            return type(error)
        return await lease(node) if status == 201 else status

    async def compare():
        new, released, first = MemoryNode(), ReleasedNode(), FirstReleaseNode()
        for node, reference in (new, released), (released, released), (first, first):
            expected = await outcome(reference, released_enqueue, released_lease)
            for enqueue in released_enqueue, new_enqueue:
                for lease in released_lease, new_lease:
                    assert await outcome(node, enqueue, lease) == expected
        assert await outcome(new, new_enqueue, stored_text) == await outcome(released, released_enqueue, stored_text)

    asyncio.run(compare())


@pytest.mark.sweep
@seed(1)
@settings(max_examples=30)
@given(st.lists(NUMBERS, min_size=1, max_size=4).map(", ".join))
@example('-0, -0.0, 1E2, {"a": 1, "b": 2, "a": 3}, "\\ud83d\\ude00\\/"')
@example("18446744073709551616, 19999999999999999999, -9223372036854775809, -0, 2.2250738585072011e-308")
@example("1e999")
@example("9" * 5000)
def test_json_of_other_programs_arrives_as_in_released_clients(text):
    async def compare():
        node = MemoryNode()
        for _ in range(2):
            assert (await post(node, "messages", f'{{"body": [{text}, "{PADDING}"]}}'.encode(), JSON)).status == 201
        assert await new_lease(node) == await released_lease(node)

    asyncio.run(compare())


@pytest.mark.sweep
@pytest.mark.parametrize("body", [ORDER, [ORDER] * 300], ids=["small", "large"])
async def test_the_node_converts_no_body(client, monkeypatch, body):
    for module, name in (
        (large_msgpack, "small_to_json"),
        (large_json, "convert"),
        (message_content, "json_body_fields"),
    ):
        monkeypatch.setattr(module, name, Mock(side_effect=AssertionError))
    await client.queue("jobs").enqueue(body)
    await client.enqueue("jobs", [NewMessage(body=body)])
    await client.transact([{"enqueue": {"queue": "jobs", "messages": [NewMessage(body=body)]}}])
    leased = await client.lease("jobs", max=2)
    async with client.stream() as stream:
        await stream.enqueue("jobs", NewMessage(body=body))
        leased += await stream.lease("jobs", max=2)
    assert [(message.body, message.encoding) for message in leased] == [(body, None)] * 4


async def test_a_follow_up_keeps_its_body():
    async with AsyncClient(URL, transport=MemoryNode()) as client:
        await client.queue("jobs").enqueue(1, then=[NextMessage(queue="next", body=ORDER)])
        await client.ack("jobs", [(await client.lease("jobs"))[0].receipt])
        assert (await client.lease("next"))[0].body == ORDER


def test_only_bodies_are_converted():
    ack = {"queue": "jobs", "results": [{"body": ORDER}]}
    messages = [{"body": PADDING.encode(), "attributes": {"body": PADDING}}, {"body": PADDING}, {"body": {"a": 1}}]
    assert with_text_bodies(encode({"operations": [{"ack": ack}, {"enqueue": {"messages": messages}}]})) is None


def test_a_request_that_fits_only_as_msgpack_is_not_converted():
    assert with_text_bodies(encode({"messages": [{"body": ["\0" * 150_000]}] * 10})) is None


async def test_a_retry_at_a_node_that_refuses_text_enqueues_once():
    class MixedCluster(FirstReleaseNode):
        has_failed = False

        async def send(self, exchange):
            if exchange.method == "POST" and not self.has_failed:
                self.has_failed = True
                await MemoryNode.send(self, exchange)
                raise Lost("connection reset")
            return await super().send(exchange)

    async with AsyncClient(URL, transport=MixedCluster()) as client:
        await client.queue("jobs").enqueue(ORDER)
        assert [message.body for message in await client.lease("jobs", max=2)] == [ORDER]
