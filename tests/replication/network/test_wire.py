"""Frames: however the bytes are split and whatever they are, an accepted message has all its fields, each with its
type.
"""

import ast
import contextlib
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftq.replication
from raftq.replication.network import peers, wire
from raftq.replication.peer_messages import MESSAGES
from tests.replication.helpers import PREVIOUS_WIRE
from tests.replication.network.wire_helpers import NUMBER_MAX, WHOLE
from tests.replication.replicas import Replicas, enqueue, replicas
from tests.support.waiting import until

#: A number is out of bounds; but for that, none of these is of the type of a field unless it is of that of its value.
STRANGE = [None, -(1 << 63), 1 << 63, 1.5, True, "ü", b"\xff", [1], {"a": 1}, [[1]], [[b"", 1]]]


def payload(value: object) -> memoryview:
    return memoryview(bytes(wire.frame(value)))[4:]


def test_this_file_has_an_example_of_every_message() -> None:
    assert WHOLE.keys() == MESSAGES.keys()


@pytest.mark.sweep
@pytest.mark.parametrize("kind", WHOLE)
def test_a_message_arrives_as_it_was_sent(kind: str) -> None:
    message = {"type": kind, **WHOLE[kind]}
    assert wire.message(payload(message)) == message


@pytest.mark.sweep
@pytest.mark.parametrize(("kind", "field"), [(kind, field) for kind in WHOLE for field in WHOLE[kind]])
def test_a_message_with_a_missing_or_wrong_field_is_malformed(kind: str, field: str) -> None:
    """The cycle would read the field, fail, and end the node."""
    message = {"type": kind, **WHOLE[kind]}
    del message[field]
    with pytest.raises(wire.Malformed):
        wire.message(payload(message))
    for value in STRANGE:
        if type(value) is type(WHOLE[kind][field]) and (type(value) is not int or field == "checksum"):
            continue
        with pytest.raises(wire.Malformed):
            wire.message(payload({**message, field: value}))


@pytest.mark.parametrize("entry", [(1,), (1, b"x", 2), (-1, b"x"), (1, "x"), (None, b"x"), (1, b""), 7])
def test_an_invalid_entry_is_malformed(entry: Any) -> None:
    with pytest.raises(wire.Malformed):
        wire.message(payload({"type": "append", **WHOLE["append"], "entries": [(1, b"x"), entry]}))


@pytest.mark.sweep
def test_nothing_that_a_peer_sends_is_unpickled() -> None:
    """Unpickling runs code of the sender's choice, so no file of this package imports pickle."""
    for path in Path(raftq.replication.__path__[0]).rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                names = [alias.name for alias in node.names] + [getattr(node, "module", None) or ""]
                assert not any("pickle" in name for name in names), path


def test_unknown_fields_are_dropped() -> None:
    assert wire.message(payload({"type": "ping", "news": [1]})) == {"type": "ping"}
    assert wire.message(payload({"type": "of a newer node", "term": "?"})) is None
    assert wire.message(payload({"type": "connected"})) is None  # only the cycle itself uses this kind


@pytest.mark.parametrize("value", [{}, {"type": 1}, {"type": None, "term": 1}, [], "append", {1: 2}, {"kind": "hello"}])
def test_a_message_without_a_type_is_malformed(value: object) -> None:
    with pytest.raises(wire.Malformed):
        wire.message(payload(value))


@pytest.mark.sweep
async def test_all_messages_between_replicas_arrive_as_they_were_sent(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A field that its class does not name would be dropped silently. Nodes of released versions end the
    connection if a message lacks a field, or has one of another type."""
    said: dict[str, int] = {}
    framing = wire.frame

    def checked(value: Any) -> bytearray:
        data = framing(value)
        if isinstance(value, dict):
            kind = value["type"]
            payload = memoryview(bytes(data))[4:]
            assert wire.message(payload) == value
            assert (PREVIOUS_WIRE.message(payload) is not None) == (kind in PREVIOUS_WIRE.MESSAGES)
            said[kind] = said.get(kind, 0) + 1
        return data

    monkeypatch.setattr(peers.wire, "frame", checked)
    async with replicas(tmp_path) as cluster:
        await _write(cluster)
        leader = await cluster.leader()
        follower = next(replica for replica in cluster.running.values() if replica is not leader)
        await until(follower.accepts_commands)
        await follower.propose(enqueue(b"1"))
        await follower.read()
        await follower.digest()
        await leader.transfer()
        await _write(cluster)
        await cluster.kill((await cluster.leader()).config.node_id)
        await _write(cluster)
        await until(lambda: "roster" in said)
        assert not cluster.fatal
    usual = {"append", "append_answer", "prevote", "prevote_answer", "vote", "vote_answer", "timeout_now", "digest"}
    forwarded = {"commands", "placed", "index_asked", "index", "call", "result"}
    assert usual | forwarded <= said.keys()


async def _write(cluster: Replicas) -> None:
    leader = await cluster.leader()
    await until(lambda: leader._raft.own_term_committed)
    await leader.propose(enqueue(b"1"))


@pytest.mark.sweep
@given(numbers=st.lists(st.integers(0, NUMBER_MAX)), cuts=st.lists(st.integers(1, 40)))
def test_frames_are_the_same_however_the_bytes_are_cut(numbers: list[int], cuts: list[int]) -> None:
    messages = [{"type": "digest", "index": number, "digest": str(number)} for number in numbers]
    data = b"".join(wire.frame(message) for message in messages)
    splitter, found = wire.Splitter(1 << 20), []
    for cut in [*cuts, len(data) + 1]:
        found += [wire.message(payload) for payload in splitter.feed(data[:cut])]
        data = data[cut:]
    assert found == messages


@pytest.mark.sweep
@pytest.mark.parametrize("piece", [bytes(256 << 10), bytes([0, 0, 0, 1, 0xC0]) * 50_000])
def test_a_peer_that_is_not_admitted_may_send_only_a_few_frames_at_once(piece: bytes) -> None:
    """256 KiB of zeros are 65,536 empty frames, and splitting them all would block a leader for almost a second."""
    with pytest.raises(wire.Malformed, match="before it was admitted"):
        wire.Splitter(wire.HELLO_BYTES_MAX).feed(piece)
    assert len(wire.Splitter(wire.FRAME_BYTES_MAX).feed(piece)) > 50_000 - 1


_KIND = st.sampled_from([kind.encode() for kind in WHOLE])


@given(st.one_of(st.binary(max_size=300), st.tuples(_KIND, st.binary(max_size=100)).map(lambda pair: _typed(*pair))))
def test_random_bytes_raise_only_malformed(data: bytes) -> None:
    for decode in (wire.opening, wire.message):
        with contextlib.suppress(wire.Malformed):
            decode(memoryview(data))


def _typed(kind: bytes, rest: bytes) -> bytes:
    """Return a map of two fields, of which the first is the type."""
    return b"\x82\xa4type" + bytes([0xA0 | len(kind)]) + kind + rest


@pytest.mark.sweep
@pytest.mark.parametrize(
    "rest",
    [
        b"\xa4term\xdd\xff\xff\xff\xff",  # an array that says it has 4 billion elements
        b"\xa7entries" + b"\x91" * 100_000,  # deeper than any stack
        b"\xa2id\xa1\xff",  # text that is not UTF-8
        b"\xa4term\xd4\x05\x00",  # an extension type
        b"\x01\x01",  # a key that is no text
        b"\xa4term\x01\x01",  # more than one value
        b"\xa4term",  # less than one
        b"",
    ],
)
@pytest.mark.parametrize("kind", [b"append", b"timeout_now", b"snapshot_ask"])
def test_a_hostile_message_is_malformed(kind: bytes, rest: bytes) -> None:
    with pytest.raises(wire.Malformed):
        wire.message(memoryview(_typed(kind, rest)))


@pytest.mark.parametrize("field", ["cluster_id", "node_id", "node_uuid", "api_url", "peer_address", "to"])
def test_a_hello_with_long_names_is_malformed(field: str) -> None:
    hello = wire.Hello(2, "c", "a", "u", 1, "", "", "0", 0, 0)
    assert wire.opening(payload(hello)) == hello
    with pytest.raises(wire.Malformed):
        wire.opening(payload(msgspec.structs.replace(hello, **{field: "x" * 513})))


def test_the_longest_hello_and_the_refusal_that_repeats_it_fit() -> None:
    long = "\U0001f41b" * 512
    hello = wire.Hello(2, long, long, long, NUMBER_MAX, long, long, long, 0, 0, to=long)
    assert len(payload(hello)) <= wire.HELLO_BYTES_MAX
    assert len(payload(wire.Refusal(repr(long) * 3, final=True, config_index=1))) <= wire.HELLO_BYTES_MAX


def test_a_hello_of_protocol_1_can_be_read() -> None:
    fields = ["protocol", "cluster_id", "node_id", "node_uuid", "boot", "api_url", "peer_address", "version"]
    values = [1, "c", "a", "u", 1, "", "", "0"]
    old = {"kind": "hello", **dict(zip(fields, values, strict=True)), "last_index": 0, "term": 0}
    hello = wire.opening(payload(old))
    assert isinstance(hello, wire.Hello)
    assert (hello.protocol, hello.lane, hello.config_index) == (1, "main", 0)


def test_a_message_that_is_too_long_to_be_received_is_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "FRAME_BYTES_MAX", 100)
    assert len(wire.frame({"d": bytes(90)})) <= 104
    with pytest.raises(ValueError, match="over the 100 of a frame"):
        wire.frame({"d": bytes(101)})
