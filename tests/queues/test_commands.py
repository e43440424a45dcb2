"""Encoded commands: how unknown ones are refused."""

import msgspec
import pytest

from raftq.queues import message_format
from raftq.queues.commands import Enqueue, EnqueuePart, Lease, decode, encode
from raftq.replication.commands import UnknownCommand

PLAIN = Enqueue("default/jobs", [EnqueuePart(0, None, message_format.pack([message_format.pack_message(b"1")]))])


@pytest.mark.parametrize("nested", [False, True])
def test_an_unknown_field_stops_the_node(nested: bool) -> None:
    """Otherwise this node would apply something else than the nodes that know the field."""
    fields = msgspec.msgpack.decode(encode(PLAIN))
    (fields[2][0] if nested else fields).append("new")
    with pytest.raises(UnknownCommand, match="Upgrade this node"):
        decode(msgspec.msgpack.encode(fields))


@pytest.mark.parametrize("name", [b"\xff", b"\xed\xa0\x80", b"\xc0\xaf"])
def test_a_name_with_invalid_utf8_stops_the_node(name: bytes) -> None:
    """msgspec raises another error for this than for other invalid input."""
    with pytest.raises(UnknownCommand, match="Upgrade this node"):
        decode(encode(Lease("x" * len(name), 1)).replace(b"x" * len(name), name))
