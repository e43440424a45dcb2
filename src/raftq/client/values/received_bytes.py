"""Finds what each bytes value of a converted result was before, even if the classes around it have changed."""

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from raftq.client.integrations import imported
from raftq.client.values.changes import is_json_scalar
from raftq.client.values.dropped_fields import readers_of
from raftq.client.values.records import objects_in
from raftq.client.values.rows import unloaded_attributes

_BINARY = (bytes, bytearray, memoryview)


class ReceivedBytes(NamedTuple):
    """Bytes that a reader gets, and the value that was sent in their place."""

    sent: Any
    received: bytes
    #: On either side, the place is inside a pydantic model, which has its own rules for bytes.
    is_in_model: bool

    @property
    def were_other_bytes(self) -> bool:
        return isinstance(self.sent, _BINARY) and bytes(self.sent) != self.received

    @property
    def were_other_text(self) -> bool:
        return isinstance(self.sent, str) and self.sent.encode() != self.received


def received_bytes(sent: Any, received: Any, *, is_in_model: bool = False) -> Iterator[ReceivedBytes]:
    """Follow the keys, indexes and fields that both values have. So a default is skipped, as are sets and keys."""
    is_in_model = is_in_model or hasattr(type(sent), "model_dump") or hasattr(type(received), "model_dump")
    sent = _without_root(sent)
    received = _without_root(received)
    if isinstance(received, _BINARY):
        yield ReceivedBytes(sent, bytes(received), is_in_model)
        return

    before = {key: part for key, _, part in _parts(sent)}
    pairs = {name: (before[key], part) for key, name, part in _parts(received) if key in before}
    for sent_part, received_part in pairs.values():
        if not is_json_scalar(received_part):
            yield from received_bytes(sent_part, received_part, is_in_model=is_in_model)


def bytes_in(value: Any) -> set[bytes]:
    return {bytes(each) for each in objects_in(value) if isinstance(each, _BINARY)}


def _without_root(value: Any) -> Any:
    module = imported("pydantic.root_model")
    return value.root if module is not None and isinstance(value, module.RootModel) else value


def _parts(value: Any) -> Iterator[tuple[Any, Any, Any]]:
    """Yield the key in JSON, the name and the value of each part. A field with aliases has several keys."""
    if isinstance(value, Mapping):
        yield from ((key, key, part) for key, part in value.items())
    elif isinstance(value, list | tuple | deque):
        yield from ((index, index, part) for index, part in enumerate(value))
    elif readers := readers_of(value.__class__):
        unloaded = unloaded_attributes(value)  # reading one would start a query
        for key, fields in readers.items():
            for name, steps in fields:
                if not steps and name not in unloaded:
                    yield key, name, getattr(value, name, None)
