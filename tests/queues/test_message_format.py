"""Changing a message keeps all other parts of it, also fields that only a newer version knows."""

import msgspec
import pytest

from raftq.queues import message_format
from raftq.queues.message_format import DeadLetter, Extension, UnpackedMessage

DEAD = DeadLetter("default/jobs", 1, 9, 7, "retention", 0, 2, 10, 20)


@pytest.mark.parametrize(
    "given",
    [
        UnpackedMessage(message_format.JSON, "", b"", b"1"),
        UnpackedMessage(message_format.BINARY, "", b"", b"\0"),
        UnpackedMessage(message_format.BINARY, "g", b'{"a":1}', b"body", Extension(DEAD, 3)),
    ],
)
def test_a_message_is_unpacked_as_it_was_packed(given: UnpackedMessage) -> None:
    fields = given._asdict() | {"group": given.group.encode()}
    del fields["is_compressed"]
    data = message_format.pack_message(fields.pop("stored_body"), **fields)
    assert message_format.unpack_message(data) == given
    assert message_format.extension_of(data) == given.extension


def test_a_message_without_extension_keeps_its_bytes() -> None:
    assert message_format.pack_message(b"1", extension=Extension()) == b"\0\0\0\x001"


def test_the_bytes_of_a_dead_letter_are_those_of_every_release() -> None:
    data = message_format.for_move(message_format.pack_message(b"1"), None, 1, None)
    assert data == b"\x80\0\0\0" + b"\4\0" + b"\x93\xc0\x01\xc0" + b"1"


def test_a_message_keeps_fields_of_a_newer_version() -> None:
    """Nodes of different versions must store the same bytes."""
    extension = msgspec.msgpack.encode(
        [None, 0, None, "old reason", "shop", "old traceback", None, None, {"newer": [1]}]
    )
    data = b"\x81\1\2\0" + b"g" + b"{}" + len(extension).to_bytes(2, "little") + extension + b"body"
    changed = message_format.with_attributes(message_format.for_move(data, DEAD, 3, None), b'{"a":1}')
    assert message_format.unpack_message(changed) == UnpackedMessage(
        message_format.BINARY, "g", b'{"a":1}', b"body", Extension(DEAD, 3, sender="shop")
    )
    extension = msgspec.msgpack.encode([DEAD, 3, None, None, "shop", None, None, None, {"newer": [1]}])
    assert changed == b"\x81\1\7\0" + b"g" + b'{"a":1}' + len(extension).to_bytes(2, "little") + extension + b"body"
