"""Defines how the lines of a file are represented as messages, for `raftq write` and `raftq read`.

A line is either the body of a message, as bytes, or a whole message in JSON (see `LineFormat`). A line that exceeds the
body limit is split into parts, which go into a queue of their own, the side queue. The line's own message is then a
pointer with an empty body. The messages have these attributes:

- `raftq_open_end`: true if the file ended without a `\\n` after this line
- `raftq_cr`: true if a `\\r` followed the body, as in a file from Windows
- `raftq_mark`: true if a byte-order mark preceded the body
- `raftq_line`: on a pointer, the name of the side queue
- `raftq_parts`: on a pointer, the number of messages in the side queue
- `raftq_bytes`: on a pointer, the length of the line, without the `\\r` and the mark
"""

import codecs
import re
from base64 import b64decode
from typing import Any, Literal

import msgspec
from msgspec import structs

from raftq.client.encoding.body_encoding import encode_json
from raftq.client.models import Attribute, LeasedMessage, NewMessage
from raftq.requests import MessageFields

#: What each line of a file contains. `bytes`: a message body. `json`: also a body, but blank lines and a byte-order
#: mark are skipped. `messages`: a whole message in the API's JSON format, such as `to_json_line` returns.
LineFormat = Literal["bytes", "json", "messages"]

_OPEN_END: dict[str, Attribute] = {"raftq_open_end": True}
_CR: dict[str, Attribute] = {"raftq_cr": True}
_MARK: dict[str, Attribute] = {"raftq_mark": True}
_NAME_BYTES_MAX = 128
#: Pattern of the names of side queues: temporary queues that each hold the pieces of one oversized line. A message may
#: point only to a queue with such a name, because the reader deletes that queue after reading the line.
_SIDE_QUEUE = re.compile(r"[A-Za-z0-9._-]{1,80}\.line-[0-9a-f]{32}-[0-9]{1,12}")


class _JsonMessage(MessageFields, forbid_unknown_fields=True):
    body: msgspec.Raw
    encoding: Literal["base64", "json"] | None = None
    attributes: dict[str, Attribute] | None = None


_json_message = msgspec.json.Decoder(_JsonMessage)


class Pointer(msgspec.Struct, frozen=True):
    side_queue: str
    parts: int
    line_bytes: int


class OutputLine(msgspec.Struct, frozen=True):
    """The line to write for one message.

    For a line that was too long for one message, `content` points to the queue that holds its pieces.
    """

    content: bytes | Pointer
    open_end: bool
    #: The bytes before and after the content: a byte-order mark and a `\r`, if the line had them.
    prefix: bytes = b""
    suffix: bytes = b""


def side_queue(queue: str, run: str, chunk: int) -> str:
    name = f"{queue[:80]}.line-{run}-{chunk}"
    assert len(name) <= _NAME_BYTES_MAX, name
    return name


def messages(lines: list[bytes], *, open_end: bool) -> list[NewMessage]:
    """Return one message per line. `open_end` is true if the last line has no trailing `\\n`."""
    new_messages = [NewMessage(body=line) for line in lines]
    if open_end:
        new_messages[-1].attributes = dict(_OPEN_END)
    return new_messages


def text_messages(lines: list[bytes], *, at_start: bool, open_end: bool) -> list[NewMessage]:
    """Like `messages`, with the bodies that an editor shows. `at_start`: these are the first lines of the file."""
    new_messages = [
        NewMessage(body=line[:-1], attributes=_CR) if line[-1:] == b"\r" else NewMessage(body=line) for line in lines
    ]

    if at_start and lines[0].startswith(codecs.BOM_UTF8):
        first = new_messages[0]
        first.body = first.body.removeprefix(codecs.BOM_UTF8)
        first.attributes = first.attributes | _MARK
    if open_end:
        last = new_messages[-1]
        last.attributes = last.attributes | _OPEN_END
    return new_messages


def json_values(lines: list[bytes], *, at_start: bool) -> list[bytes]:
    """Return the non-blank lines.

    If `at_start` is true, they are the first lines of the file, and a byte-order mark is removed.
    """
    if at_start:
        lines = [lines[0].removeprefix(codecs.BOM_UTF8), *lines[1:]]
    return [line for line in lines if line.strip()]


def json_message(line: bytes) -> NewMessage:
    """Parse a line in the format of `to_json_line` into a message.

    The JSON text of the body is preserved. Raises ValueError.
    """
    decoded = _json_message.decode(line)
    text = bytes(decoded.body)
    encoding = decoded.encoding
    body = text.decode() if encoding is None else msgspec.json.decode(text, type=str)
    fields = structs.asdict(decoded)
    fields["attributes"] = decoded.attributes or {}
    if encoding == "base64":
        fields.update(body=b64decode(body, validate=True), encoding=None)
    else:
        fields.update(body=body, encoding="json")
    return NewMessage(**fields)


def pointer_message(pointer: Pointer, *, open_end: bool, has_mark: bool = False, has_cr: bool = False) -> NewMessage:
    attributes: dict[str, Attribute] = {
        "raftq_line": pointer.side_queue,
        "raftq_parts": pointer.parts,
        "raftq_bytes": pointer.line_bytes,
    }
    for flag, is_set in (_OPEN_END, open_end), (_MARK, has_mark), (_CR, has_cr):
        if is_set:
            attributes |= flag
    return NewMessage(body=b"", attributes=attributes)


class NotALine(Exception):
    """A message cannot be written as one line of the output file."""


def check_is_line(message: LeasedMessage, *, json_lines: bool, acks_workflows: bool) -> None:
    """Raises NotALine if the message cannot be written as one line in the chosen format.

    A line of JSON is meant as a copy, but the cluster takes the ack for finished work. So it must not hide a workflow.
    """
    is_in_workflow = message.has_next_steps or message.batch is not None
    if json_lines and is_in_workflow and not acks_workflows:
        raise NotALine(
            f"message {message.id} has next steps or is part of a batch. Its line would lack these, and its ack would "
            "start or drop them: use `raftq move`, or add --ack-workflows"
        )
    if json_lines and _pointer(message.attributes):
        raise NotALine(
            f"message {message.id} is a line of more than 1 MiB: read it into another file without --json-lines"
        )
    if not json_lines and b"\n" in _body(message.body):
        raise NotALine(f"message {message.id} has several lines: read it into another file with --json-lines")


def to_json_line(message: LeasedMessage) -> OutputLine:
    """Return the message as one line of JSON, as `POST /v1/queues/{queue}/messages` accepts it.

    A message that has waited for a signal also has the outcome of its wait. No enqueue accepts that.
    """
    encoding = {"encoding": "base64"} if isinstance(message.body, bytes) else {}
    others = {"attributes": message.attributes, "group": message.group, "priority": message.priority}
    fields = {"body": message.body} | encoding | {name: value for name, value in others.items() if value}
    if message.wait_for is not None:
        fields |= {"wait_for": message.wait_for, "signal": message.signal}
    return OutputLine(encode_json(fields), open_end=False)


def to_line(message: LeasedMessage) -> OutputLine:
    """Return the message's body as a line: bytes unchanged, text as UTF-8, and other values as JSON."""
    attributes = message.attributes
    if not attributes:
        return OutputLine(_body(message.body), open_end=False)

    return OutputLine(
        _pointer(attributes) or _body(message.body),
        open_end=attributes.get("raftq_open_end") is True,
        prefix=codecs.BOM_UTF8 if attributes.get("raftq_mark") is True else b"",
        suffix=b"\r" if attributes.get("raftq_cr") is True else b"",
    )


def _pointer(attributes: dict[str, Any]) -> Pointer | None:
    if "raftq_line" not in attributes:
        return None
    side_queue, parts, line_bytes = (attributes.get(key) for key in ("raftq_line", "raftq_parts", "raftq_bytes"))
    if not isinstance(side_queue, str) or not _SIDE_QUEUE.fullmatch(side_queue):
        return None
    return Pointer(side_queue, parts, line_bytes) if isinstance(parts, int) and isinstance(line_bytes, int) else None


def _body(body: Any) -> bytes:
    if isinstance(body, bytes):
        return body
    return body.encode() if isinstance(body, str) else encode_json(body)
