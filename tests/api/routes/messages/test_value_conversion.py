"""The values of a large request are converted in steps, and mean the same as in a small request."""

import random
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from raftq.api.http import request_schemas, responses
from raftq.api.http.list_length_check import UNCHECKED_BYTES
from raftq.api.routes.messages import message_content, value_conversion
from raftq.api.routes.messages.value_conversion import COUNTED_BYTES_MAX, DEPTH_MAX, STEP_BYTES
from raftq.api.state.loop_throttle import Steps, run_at_once
from raftq.common.encoding import as_msgpack_string
from raftq.queues.message_format import pack_message
from tests.api.conftest import Client
from tests.api.streams.stream_handler_helpers import JSON, MSGPACK, opener, put, settle

pytestmark = pytest.mark.sweep

PADDING = "x" * (STEP_BYTES + 1)
DEEP = msgspec.json.decode("[" * (DEPTH_MAX + 1) + "]" * (DEPTH_MAX + 1))
VALUES = [{"pages": 3}, "", 0, None, [], "é" * 100]
MESSAGES: list[dict[str, Any]] = [
    *[{"body": value} for value in VALUES],
    {"body": "", "encoding": "base64"},
    {"body": "AP8=", "encoding": "base64", "attributes": {"a": 1}, "group": "g"},
    {"body": "[1]", "encoding": "json", "expires_seconds": 60},
    {"body": 1, "then": [{"queue": "next", "body": 2}, {"queue": "next", "takes_result": True}]},
]
INVALID: list[dict[str, Any]] = [
    {},
    {"body": DEEP},
    {"body": "!", "encoding": "base64"},
    {"body": "", "encoding": "json"},
]
forms = pytest.mark.parametrize("form", ["json", "msgpack"])


@pytest.fixture
async def client(client: Client) -> Client:
    await client("PUT", "/v1/queues/jobs", {"result_seconds": 60})
    return client


async def post(client: Client, form: str, path: str, given: Any) -> Any:
    headers = {"Content-Type": f"application/{form}", "Accept": "application/json"}
    return await client("POST", path, data=getattr(msgspec, form).encode(given), headers=headers)


async def jobs(client: Client, ids: list[str], field: str) -> list[Any]:
    found = (await client("GET", f"/v1/queues/jobs/jobs?ids={','.join(ids)}")).json["jobs"]
    return [one.get(field) for one in found]


@forms
async def test_a_large_transaction_stores_its_results(client: Client, form: str) -> None:
    ids = await client.enqueue(*VALUES)
    ack = {"queue": "jobs", "receipts": [one["receipt"] for one in await client.lease(max=10)], "results": VALUES}
    operations = [{"ack": ack}, {"enqueue": {"queue": "next", "messages": [{"body": PADDING}]}}]
    assert (await post(client, form, "/v1/transactions", {"operations": operations})).status == 200
    assert await jobs(client, ids, "result") == VALUES


@pytest.mark.parametrize("protocol", [JSON, MSGPACK])
async def test_a_large_frame_stores_its_progress_and_results(client: Client, protocol: str) -> None:
    ids = await client.enqueue(*VALUES)
    leased = await client.lease(max=10)
    async with opener(protocol) as connect:
        stream = await connect(client)
        reports = [settle("extend", one, progress=one["body"]) for one in leased]
        await stream.ask(*reports, put(PADDING, "next"))
        shown = [(await client("GET", f"/v1/queues/jobs/messages/{one}")).json.get("progress") for one in ids]
        assert shown == VALUES
        await stream.ask(settle("ack", *leased, results=VALUES), put(PADDING, "next"))
    assert await jobs(client, ids, "result") == VALUES


@forms
@pytest.mark.parametrize("route", ["enqueue", "transaction", "stream"])
async def test_a_message_means_the_same_in_a_large_request(client: Client, form: str, route: str) -> None:
    async def outcome(message: dict[str, Any], padding: str) -> Any:
        given = {"queue": "jobs", "messages": [message, {"body": padding}]}
        if route == "enqueue":
            answer = (await post(client, form, "/v1/queues/jobs/messages", {"messages": given["messages"]})).json
        elif route == "transaction":
            answer = (await post(client, form, "/v1/transactions", {"operations": [{"enqueue": given}]})).json
        else:
            [answer] = await stream.ask({"op": "enqueue", **given})
        stored = [(one["body"], one.get("encoding"), one["attributes"]) for one in await client.lease(max=2)]
        return answer.get("detail"), stored[:1]

    async with opener(f"raftq.v1.{form}") as connect:
        stream = await connect(client)
        for message in [*MESSAGES, *INVALID, *([{"body": b""}] if form == "msgpack" else [])]:
            small = await outcome(message, "")
            assert bool(small[1]) == (message not in INVALID), (message, small)
            assert await outcome(message, PADDING) == small, message


async def test_a_large_transaction_may_have_an_operation_for_each_message_and_receipt(client: Client) -> None:
    await client.enqueue(*range(600))
    acks = [{"ack": {"queue": "jobs", "receipts": [one["receipt"]]}} for one in await client.lease(max=600)]
    enqueue = {"enqueue": {"queue": "next", "messages": [{"body": "x" * (UNCHECKED_BYTES // 600)}]}}
    assert (await client("POST", "/v1/transactions", {"operations": [*acks, *[enqueue] * 600]})).status == 200


@pytest.mark.parametrize("text", [b"[1,", b"[1] 2", b"[NaN]", b'["\xff"]', b'["\\ud800"]', msgspec.json.encode(DEEP)])
@pytest.mark.parametrize("padding", [0, STEP_BYTES])
async def test_json_text_in_msgpack_is_validated(client: Client, text: bytes, padding: int) -> None:
    message = {"body": as_msgpack_string(b" " * padding + text), "encoding": "json"}
    assert (await post(client, "msgpack", "/v1/queues/jobs/messages", message)).status == 422


def test_the_depth_is_exact_wherever_a_step_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(1)
    for step_bytes in [*range(1, 30), STEP_BYTES]:
        monkeypatch.setattr(value_conversion, "STEP_BYTES", step_bytes)
        for depth in DEPTH_MAX, DEPTH_MAX + 1:
            value: Any = 1
            for _ in range(depth):
                text = "".join(rng.choices('[]{}"\\\na', k=rng.randrange(5)))
                value = rng.choice([[text, value, text], {text: value}])
            assert run_at_once(value_conversion.is_deep(msgspec.json.encode(value))) == (depth > DEPTH_MAX)


def random_value(rng: random.Random, depth: int, characters: str) -> Any:
    """Return a value that is nested exactly `depth` deep, with strings of these characters."""

    def text() -> str:
        return "".join(rng.choices(characters, k=rng.randrange(4)))

    value: Any = text()
    for level in range(depth):
        siblings = [text(), 1, *([[], {text(): text()}] if level else [])]
        items = [value, *rng.sample(siblings, rng.randrange(3))]
        rng.shuffle(items)
        value = rng.choice([items, {f"{number}{text()}": item for number, item in enumerate(items)}])
    return value


def reference_brackets(text: bytes) -> bytes:
    """Return the brackets and braces outside of strings, all as brackets, by reading byte by byte."""
    brackets, in_string, escaped = bytearray(), False, False
    for byte in text:
        if escaped:
            escaped = False
        elif in_string and byte == ord("\\"):
            escaped = True
        elif byte == ord('"'):
            in_string = not in_string
        elif not in_string and byte in b"[]{}":
            brackets += b"[" if byte in b"[{" else b"]"
    return bytes(brackets)


@pytest.mark.parametrize("characters", ["a", 'a"\\', "a" * 30 + "[]", '[]{}"\\\né'])
def test_the_depth_check_agrees_with_a_bytewise_reference(characters: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(characters)
    for step_bytes in [*range(1, 8), *rng.sample(range(8, 400), 40), STEP_BYTES, STEP_BYTES, STEP_BYTES]:
        monkeypatch.setattr(value_conversion, "STEP_BYTES", step_bytes)
        depth = DEPTH_MAX + rng.choice([-1, 0, 1, 2])
        text = msgspec.json.encode(random_value(rng, depth, characters))
        assert b"".join(value_conversion._brackets_by_step(text)) == reference_brackets(text), (step_bytes, text)
        assert run_at_once(value_conversion.is_deep(text)) == (depth > DEPTH_MAX), (step_bytes, text)


@pytest.mark.parametrize("padding", [0, COUNTED_BYTES_MAX, 4 * COUNTED_BYTES_MAX, STEP_BYTES])
async def test_the_depth_limit_is_the_same_for_short_and_long_bodies(client: Client, padding: int) -> None:
    for value, status in (DEEP[0][0], 201), (DEEP[0], 422):
        message = {"body": ["x" * padding, value]}
        for content in message, {"messages": [{"body": 1}, message]}:
            assert (await post(client, "json", "/v1/queues/jobs/messages", content)).status == status


@pytest.mark.parametrize("bodies", [1, 100])
def test_the_fast_path_checks_the_depth_of_long_bodies_in_steps(bodies: int) -> None:
    body = [[]] * (8 * STEP_BYTES // 3 // bodies)
    request = msgspec.json.encode({"messages": [{"body": body}] * bodies})
    messages, limits = request_schemas.ENQUEUE.json.decode(request).messages, Mock(body_bytes=len(request))

    def steps() -> Steps[list[bytes] | None]:
        return message_content.pack_plain_in_steps(messages, request, responses.JSON, limits)

    assert len(list(steps())) >= 8
    assert run_at_once(steps()) == [pack_message(msgspec.json.encode(body))] * bodies
