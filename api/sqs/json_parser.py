"""Decodes a request of the JSON protocol in steps, because its lists and maps may have a million elements."""

from functools import cache
from typing import Any, Final, get_args

import msgspec

from raftq.api.routes.messages.large_json import STEP_BYTES, next_split
from raftq.api.sqs.shapes import Entry
from raftq.api.state.loop_throttle import Steps

#: A body with at most this many commas has too few elements to need steps.
_COMMAS_MAX: Final = 10_000


@cache
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind, strict=False)


@cache
def _raw_fields(kind: type[msgspec.Struct]) -> type[msgspec.Struct]:
    return msgspec.defstruct(kind.__name__, [(name, msgspec.Raw, msgspec.Raw()) for name in kind.__struct_fields__])


class _First(msgspec.Struct, array_like=True):
    """The first element of an array. The others are skipped."""

    element: msgspec.Raw


def _entry_type(kind: Any) -> type[msgspec.Struct] | None:
    """Return the type of the entries, if `kind` is the list of a batch."""
    return next((item for item in get_args(kind) if item in Entry.__subclasses__()), None)


def decode(body: bytes, kind: type[msgspec.Struct]) -> Steps[msgspec.Struct]:
    """Decode the input of an operation. Raises the errors of msgspec."""
    decoder: msgspec.json.Decoder[msgspec.Struct] = _decoder(kind)
    if len(body) <= STEP_BYTES or body.count(b",") <= _COMMAS_MAX:
        return decoder.decode(body or b"{}")
    yield
    fields: dict[str, msgspec.Raw] = msgspec.structs.asdict(_decoder(_raw_fields(kind)).decode(body))
    large = {name: bytes(raw) for name, raw in fields.items() if len(raw) > STEP_BYTES and memoryview(raw)[0] in b"[{"}
    emptied = {name: msgspec.Raw(text[:1] + text[-1:]) for name, text in large.items()}
    yield
    decoded = decoder.decode(msgspec.json.encode({name: raw for name, raw in (fields | emptied).items() if raw}))
    for field in msgspec.structs.fields(kind):
        if field.name in large:
            yield from _fill(getattr(decoded, field.name), large[field.name], field.type)
    return decoded


def _fill(target: Any, text: bytes, kind: Any) -> Steps[None]:
    """Add the elements of a valid JSON array or object to a list or dict."""
    add = target.extend if isinstance(target, list) else target.update
    start = 1
    while start < len(text):
        yield
        end = (yield from next_split(text, start)) + 1
        if text[end - 1] == ord("{") and isinstance(target, list) and (entry := _entry_type(kind)) is not None:
            first = bytes(_decoder(_First).decode(b"[" + text[start:]).element)  # an entry that is larger than a step
            target.append((yield from decode(first, entry)))
            end = text.find(b",", end - 1 + len(first)) + 1 or len(text)
        else:
            if text[end - 1] in b"[{":  # no SDK sends another value of this size, so the rest is decoded at once
                end = len(text)
            add(_decoder(kind).decode(text[:1] + text[start : end - 1] + text[-1:]))
        start = end
