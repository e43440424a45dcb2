"""Requests that the connections of a load send. Functions that return a `Script` are for `traffic.py`."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from raftq.bench.connection import BenchmarkError, encode_request, frame_bounds

#: Length of a body. As JSON it has two more bytes.
BODY_CHARACTERS = 100
POLL_SECONDS = 60


class Done(NamedTuple):
    """A complete piece of work."""

    messages: int = 1
    #: Messages that the node refused because it was busy.
    refused: int = 0
    #: Seconds of each request.
    steps: tuple[float, ...] = ()


#: It yields a request and gets the whole answer. It yields a `Done` after each piece of work, b"" to wait for more, and
#: None to connect again. When it ends, its connection stays open.
Conversation = Generator[bytes | Done | None, bytes, None]
#: Begins the conversation of the connection with this number.
Script = Callable[[int], Conversation]


def messages(count: int = 1, characters: int = BODY_CHARACTERS, groups: int = 0, first: int = 0) -> dict[str, Any]:
    """Return the content of an enqueue. groups: number of group keys that the messages get in turn, from `first` on."""
    one = {"body": "x" * characters}
    if groups:
        return {"messages": [one | {"group": f"group-{at % groups}"} for at in range(first, first + count)]}
    return one if count == 1 else {"messages": [one] * count}


def enqueue(queue: str, count: int = 1, headers: Mapping[str, str] | None = None) -> Script:
    """Enqueue `count` messages in one request, repeatedly."""
    return repeat(encode_request("POST", f"/v1/queues/{queue}/messages", messages(count), headers), count)


def repeat(encoded: bytes, count: int = 1) -> Script:
    """Send one request again and again. It counts as `count` messages."""
    return partial(_repeat, encoded, count)


def _repeat(encoded: bytes, count: int, _connection_index: int) -> Conversation:
    done = Done(count)
    while True:
        yield encoded
        yield done


def once(encoded: bytes) -> Script:
    """Send one request, and keep the connection."""
    return partial(_once, encoded)


def _once(encoded: bytes, _connection_index: int) -> Conversation:
    yield encoded
    yield Done()


def poll(queues: Sequence[str]) -> Script:
    """Wait for one message, each connection for one of its own queue."""
    return partial(_poll, queues)


def _poll(queues: Sequence[str], connection_index: int) -> Conversation:
    lease = {"wait_seconds": POLL_SECONDS, "lease_seconds": 3600}
    while (yield encode_request("POST", f"/v1/queues/{queues[connection_index]}/lease", lease)).endswith(
        b'{"messages":[]}'
    ):
        pass
    yield Done()


def cycle(
    queue: str, count: int, *, lease_max: int = 0, headers: Mapping[str, str] | None = None, groups: int = 0
) -> Script:
    """Enqueue `count` messages, lease as many (or up to `lease_max`) and ack them, repeatedly. The acked ones count.
    groups: see `messages`. Each connection begins with another one."""
    return partial(_cycle, f"/v1/queues/{queue}", count, groups, lease_max or count, headers)


def _cycle(
    path: str, count: int, groups: int, lease_max: int, headers: Mapping[str, str] | None, connection_index: int
) -> Conversation:
    enqueue = encode_request(
        "POST", f"{path}/messages", messages(count, groups=groups, first=connection_index), headers
    )
    lease = encode_request("POST", f"{path}/lease", {"max": lease_max}, headers)
    while True:
        start = time.monotonic()
        yield enqueue
        enqueued = time.monotonic()
        receipts = [receipt.decode() for receipt in _RECEIPT.findall((yield lease))]
        leased = time.monotonic()
        if receipts:
            settled = (yield encode_request("POST", f"{path}/ack", {"receipts": receipts}, headers)).count(b'"done"')
            if settled < len(receipts):
                raise BenchmarkError(f"{len(receipts) - settled} receipts were answered other than done")
        yield Done(len(receipts), steps=(enqueued - start, leased - enqueued, time.monotonic() - leased))


_RECEIPT = re.compile(rb'"receipt":"([^"]+)"')


def stream(queue: str, depth: int) -> Script:
    """Keep up to `depth` enqueues in flight on a WebSocket."""
    return partial(_stream, queue, depth)


def _stream(queue: str, depth: int, _connection_index: int) -> Conversation:
    headers = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
    headers |= {"Sec-WebSocket-Key": "cmFmdHEtYmVuY2htYXJrcw==", "Sec-WebSocket-Protocol": "raftq.v1.msgpack"}
    yield encode_request("GET", "/v1/stream", headers=headers)
    enqueue = {"op": "enqueue", "queue": queue, "body": "x" * BODY_CHARACTERS}
    content = msgspec.msgpack.encode([enqueue | {"id": number} for number in range(depth)])
    frame = b"\x82\xff" + len(content).to_bytes(8) + bytes(4) + content  # a mask of zeros changes nothing
    while True:
        responses: list[dict[str, Any]] = []
        while len(responses) < depth:
            received = yield b"" if responses else frame
            begin, end = frame_bounds(received)
            responses += msgspec.msgpack.decode(received[begin:end])
        problems = [response["problem"] for response in responses if "problem" in response]
        if failed := [problem for problem in problems if problem["status"] != 429]:
            raise BenchmarkError(f"the stream was answered {failed[0]}")
        yield Done(depth - len(problems), len(problems))
