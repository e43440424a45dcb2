"""Request scripts: the sequences of requests that each connection of the load generator sends.

A function that returns a `Script` builds the argument for `load_generator.py`.
"""

import re
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from raftq.bench import bodies
from raftq.bench.connection import BenchmarkError, encode_request, frame_bounds

#: Length of a message body. As JSON it has two more bytes.
BODY_CHARACTERS = 100
POLL_SECONDS = 60


class Done(NamedTuple):
    """Yielded by a script after each completed operation."""

    messages: int = 1
    #: Number of messages that the node refused because it was busy.
    refused: int = 0
    #: Duration of each request of the operation, in seconds.
    steps: tuple[float, ...] = ()


#: The running script of one connection: a generator that yields a request and receives the complete response. It yields
#: `Done` after each operation, b"" to wait for more data, and None to reconnect. When it returns, its connection stays
#: open.
Conversation = Generator[bytes | Done | None, bytes]
#: Creates the generator for the connection with the given index.
Script = Callable[[int], Conversation]


def messages(count: int = 1, characters: int = BODY_CHARACTERS, groups: int = 0, first: int = 0) -> dict[str, Any]:
    """Return the JSON content of an enqueue request.

    `groups`: number of group keys, which are assigned round robin starting at `first`.
    """
    one = {"body": bodies.ciphertext(characters + len('""'))}
    if groups:
        return {"messages": [one | {"group": f"group-{at % groups}"} for at in range(first, first + count)]}
    return one if count == 1 else {"messages": [one] * count}


def enqueue(queue: str, count: int = 1, headers: Mapping[str, str] | None = None) -> Script:
    """Enqueue `count` messages in one request, repeatedly."""
    return repeat(encode_request("POST", f"/v1/queues/{queue}/messages", messages(count), headers), count)


def repeat(encoded: bytes, count: int = 1) -> Script:
    """Send the same request repeatedly. Each counts as `count` messages."""
    return partial(_repeat, encoded, count)


def _repeat(encoded: bytes, count: int, _connection_index: int) -> Conversation:
    done = Done(count)
    while True:
        yield encoded
        yield done


def poll(queues: Sequence[str]) -> Script:
    """Long-poll for one message. Connection number i polls `queues[i]`."""
    return partial(_poll, queues)


def _poll(queues: Sequence[str], connection_index: int) -> Conversation:
    lease = {"wait_seconds": POLL_SECONDS, "lease_seconds": 3600}
    while (yield encode_request("POST", f"/v1/queues/{queues[connection_index]}/lease", lease)).endswith(
        b'{"messages":[]}'
    ):
        pass
    yield Done()


def cycle(
    queue: str,
    count: int,
    *,
    lease_max: int = 0,
    headers: Mapping[str, str] | None = None,
    groups: int = 0,
    characters: int = BODY_CHARACTERS,
) -> Script:
    """Repeatedly enqueue `count` messages, lease as many (or up to `lease_max`) and ack them. Only acked messages are
    counted.

    groups: see `messages`. Each connection starts with a different group.
    """
    return partial(_cycle, f"/v1/queues/{queue}", count, characters, groups, lease_max or count, headers)


def _cycle(
    path: str,
    count: int,
    characters: int,
    groups: int,
    lease_max: int,
    headers: Mapping[str, str] | None,
    connection_index: int,
) -> Conversation:
    enqueue = encode_request(
        "POST", f"{path}/messages", messages(count, characters, groups, first=connection_index), headers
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
    # a WebSocket mask of zeros leaves the payload unchanged
    frame = b"\x82\xff" + len(content).to_bytes(8) + bytes(4) + content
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
