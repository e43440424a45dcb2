"""No field of a message is lost: however it was enqueued and wherever it has moved, every response shows the field."""

import json
from pathlib import Path
from typing import Any

import pytest

import raftq
from raftq.api.http.request_schemas import MessageRequest
from raftq.api.http.responses import JSON, MSGPACK
from raftq.client.files import line_format
from raftq.client.models import LeasedMessage
from raftq.testing import Recorder
from tests.api.conftest import Client

#: A sample value for each message field that responses show.
SHOWN: dict[str, Any] = {"body": {"a": [1]}, "attributes": {"kind": "x"}, "group": "ada", "priority": 3}
#: Fields that responses do not show, because they only control how the message is decoded or stored.
NOT_SHOWN = {"encoding", "delay_seconds", "dedup_id", "replace_key", "batch", "then", "expires_seconds", "dedup_until"}
#: Only an enqueue takes it, and `test_signals` checks its responses.
NOT_SHOWN |= {"wait_for"}

PAGE = Path(__file__).parents[4] / "docs/reference/api.md"

each_field = pytest.mark.parametrize("name", SHOWN)


def test_every_field_of_a_message_is_tested() -> None:
    assert {*SHOWN, *NOT_SHOWN} == {*MessageRequest.__struct_fields__}, "give a new field a value in SHOWN"


def test_every_field_of_a_message_is_documented() -> None:
    page = PAGE.read_text()
    assert [name for name in MessageRequest.__struct_fields__ if f"| `{name}` |" not in page] == []


async def enqueue_in_every_way(client: Client, message: dict[str, Any]) -> int:
    """Enqueue the message into `jobs` in every possible way, and return the number of copies."""
    await client("PUT", "/v1/topics/all", {})
    await client("PUT", "/v1/topics/all/subscriptions/jobs", {})
    await client("PUT", "/v1/schedules/often", {"interval_seconds": 1, "queue": "jobs", "message": message})
    client.replica.later(1)
    enqueue = {"queue": "jobs", "messages": [message]}
    for path, request in (
        ("/v1/queues/jobs/messages", message),
        ("/v1/queues/jobs/messages", {"messages": [message, {"body": "another"}, message]}),
        ("/v1/topics/all/messages", message),
        ("/v1/transactions", {"operations": [{"enqueue": enqueue}]}),
    ):
        assert (await client("POST", path, request)).status in (200, 201)
    async with client.session.ws_connect(f"{client.node.url}/v1/stream", protocols=["raftq.v1.json"]) as stream:
        await stream.send_json({"op": "enqueue", "id": 1, "queue": "jobs"} | message)
        assert "answer" in (await stream.receive_json())[0]
    return 7


async def shown(client: Client, method: str, path: str, request: Any = None) -> list[dict[str, Any]]:
    """Return the messages of the response in JSON and in msgpack, without the message "another"."""
    packed = await client(method, path, request, headers={"Accept": MSGPACK})
    plain = await client(method, path, request, headers={"Accept": JSON})
    found = [answer.get("messages", [answer]) for answer in (packed.msgpack, plain.json)]
    return [message for messages in found for message in messages if message["body"] != "another"]


def check(messages: list[dict[str, Any]], count: int, name: str) -> None:
    assert len(messages) == count
    for message in messages:
        assert name in message, (
            f"{name} was lost, perhaps in `pack` or `pack_plain` of api/routes/messages/message_content.py: {message}"
        )
        value = message[name]
        if name == "attributes":  # a schedule's tick adds attributes of its own
            value = {key: one for key, one in value.items() if key in SHOWN[name]}
        assert value == SHOWN[name], message


@pytest.mark.sweep
@each_field
async def test_every_response_shows_the_field(client: Client, name: str) -> None:
    """Only this field is given next to the body, because messages with only a body take a fast path."""
    await client("PUT", "/v1/queues/jobs", {"dead_letter_queue": "dead"})
    count = await enqueue_in_every_way(client, {"body": 1, name: SHOWN[name]})
    schedule = (await client("GET", "/v1/schedules/often")).json
    check([schedule["message"]], 1, name)
    peeked = await shown(client, "GET", "/v1/queues/jobs/messages?limit=100")
    check(peeked, 2 * count, name)
    check(await shown(client, "GET", f"/v1/queues/jobs/messages/{peeked[0]['id']}"), 2, name)
    again = {"max": 100, "request_id": "lease"}
    leased = await shown(client, "POST", "/v1/queues/jobs/lease", again)
    check(leased, 2 * count, name)
    receipts = [message["receipt"] for message in leased]
    await client("POST", "/v1/queues/jobs/reject", {"receipts": receipts})
    check(await shown(client, "GET", "/v1/queues/dead/messages?limit=100"), 2 * count, name)
    await client("POST", "/v1/queues/dead/redrive", {})
    client.replica.later(0.1)
    redriven = await client.lease(max=100)
    check([message for message in redriven if message["body"] != "another"], count, name)


@each_field
def test_the_recorder_delivers_the_field(raftq_recorder: Recorder, name: str) -> None:
    def read_field(delivery: raftq.SyncDelivery) -> Any:
        return getattr(delivery, name)

    with raftq.Client() as producer:
        producer.queue("jobs").enqueue(**{"body": 1, name: SHOWN[name]})
    [message] = raftq_recorder.messages
    assert message.run(read_field) == SHOWN[name], "add it to RecordedMessage.delivery"


@each_field
def test_a_file_of_json_lines_keeps_the_field(name: str) -> None:
    line = line_format.to_json_line(LeasedMessage(id="1-0-0", receipt="", fence=1, **{"body": 1, name: SHOWN[name]}))
    assert json.loads(line.content).get(name) == SHOWN[name], "add it to to_json_line"


async def test_of_messages_with_one_key_the_last_stays_and_with_one_id_the_first(client: Client) -> None:
    """This also holds if a message of another priority is between them."""
    for name, kept in (("replace_key", 3), ("dedup_id", 1)):
        messages = [{"body": body, "priority": priority, name: "k"} for body, priority in ((1, 0), (2, 5), (3, 0))]
        assert (await client("POST", f"/v1/queues/{name}/messages", {"messages": messages})).status == 201
        leased = await client("POST", f"/v1/queues/{name}/lease", {"max": 10})
        assert [one["body"] for one in leased.json["messages"]] == [kept]
