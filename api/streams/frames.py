"""Decodes the operations and encodes the responses in the WebSocket frames of `/v1/stream`, in JSON or msgpack.

A frame is decoded in one call, into the same structs that the HTTP routes use. If that fails, each operation is decoded
separately: the invalid operations are refused under their own ids, and the others are executed.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Any

import msgspec
from aiohttp import WSMsgType
from msgspec import Meta

from raftq.api.http import decode_errors, list_length_check
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import AckRequest, EnqueueRequest, ExtendWithProgressRequest, LeaseFields
from raftq.api.http.responses import JSON, MSGPACK
from raftq.api.routes.messages.value_conversion import STEP_BYTES
from raftq.api.state.loop_throttle import Steps
from raftq.common import encoding
from raftq.requests import LeaseSeconds, NackRequest, RejectRequest, ReleaseRequest

ID_CHARACTERS_MAX = 128
#: The id of an operation. The client chooses it, and the response echoes it.
Id = Annotated[int, Meta(ge=-(1 << 53), le=1 << 53)] | Annotated[str, Meta(max_length=ID_CHARACTERS_MAX)]
#: Maximum credit (prefetch count) of a subscription, in messages.
CREDIT_MAX = 10_000
Credit = Annotated[int, Meta(ge=0, le=CREDIT_MAX)]


class Enqueue(EnqueueRequest, tag_field="op", tag="enqueue", kw_only=True, forbid_unknown_fields=True, gc=False):
    id: Id
    queue: str


class Lease(LeaseFields, tag_field="op", tag="lease", kw_only=True, forbid_unknown_fields=True, gc=False):
    id: Id
    queue: str


class Ack(AckRequest, tag_field="op", tag="ack", kw_only=True, forbid_unknown_fields=True, gc=False):
    id: Id
    queue: str


class Nack(NackRequest, tag_field="op", tag="nack", kw_only=True, forbid_unknown_fields=True, gc=False):
    id: Id
    queue: str


class Release(ReleaseRequest, tag_field="op", tag="release", kw_only=True, forbid_unknown_fields=True, gc=False):
    id: Id
    queue: str


class Reject(RejectRequest, tag_field="op", tag="reject", kw_only=True, forbid_unknown_fields=True, gc=False):
    id: Id
    queue: str


class Extend(
    ExtendWithProgressRequest, tag_field="op", tag="extend", kw_only=True, forbid_unknown_fields=True, gc=False
):
    id: Id
    queue: str


class Subscribe(msgspec.Struct, tag_field="op", tag="subscribe", kw_only=True, forbid_unknown_fields=True, gc=False):
    """Starts pushing the messages of a queue. The id of this operation becomes the id of the subscription."""

    id: Id
    queue: str
    lease_seconds: LeaseSeconds | None = None
    credit: Credit


class AddCredit(msgspec.Struct, tag_field="op", tag="credit", forbid_unknown_fields=True, gc=False):
    id: Id
    subscription: Id
    credit: Credit


class Unsubscribe(msgspec.Struct, tag_field="op", tag="unsubscribe", forbid_unknown_fields=True, gc=False):
    id: Id
    subscription: Id


Settlement = Ack | Nack | Release | Reject | Extend
Operation = Enqueue | Lease | Ack | Nack | Release | Reject | Extend | Subscribe | AddCredit | Unsubscribe


class InvalidOperation(msgspec.Struct, gc=False):
    """An operation that could not be decoded. `id` is None if its id could not be decoded either."""

    id: int | str | None
    problem: Problem


class _IdOnly(msgspec.Struct, gc=False):
    id: Id


#: Maximum number of invalid operations in a frame that get a detailed error message. Building each such message blocks
#: the event loop for 0.1 ms.
EXPLAINED_MAX = 100
#: A frame with more invalid operations than this is refused as a whole, since 8 MiB could hold millions.
INVALID_MAX = 1024


class FrameFormat:
    """Base class of the two frame encodings, JSON and msgpack. Every frame to the client is a list of items."""

    content_type: str
    frame_type: WSMsgType
    _decoder: Any
    _single_decoder: Any
    _raw_decoder: Any
    _id_decoder: Any

    def decode(self, data: bytes) -> Steps[Sequence[Operation | InvalidOperation]]:
        """Return the operations of a frame. Raises Problem 400 when the frame is not valid JSON or msgpack, or has more
        than INVALID_MAX invalid operations."""
        try:
            if len(data) <= STEP_BYTES:
                with suppress(msgspec.ValidationError):
                    operations = self._decoder.decode(data)
                    return operations if type(operations) is list else [operations]
            return (yield from self._decode_each(data))
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            raise self._problem(error, data) from error

    def _decode_each(self, data: bytes) -> Steps[list[Operation | InvalidOperation]]:
        operations: list[Operation | InvalidOperation] = []
        invalid = size = 0
        for raw in self._split(data):
            size += len(raw)
            if size > STEP_BYTES:
                yield
                size = len(raw)
            operations.append(self._decode_one(raw, explain=invalid < EXPLAINED_MAX))
            invalid += type(operations[-1]) is InvalidOperation
            if invalid > INVALID_MAX:
                raise Problem("malformed", f"More than {INVALID_MAX:,} operations are invalid: none was done.")
        return operations

    def _split(self, data: bytes) -> Sequence[bytes | msgspec.Raw]:
        try:
            operations: list[msgspec.Raw] = self._raw_decoder.decode(data)
        except msgspec.ValidationError:
            return [data]
        return operations

    def _decode_one(self, data: bytes | msgspec.Raw, *, explain: bool) -> Operation | InvalidOperation:
        try:
            if len(data) > list_length_check.UNCHECKED_BYTES:
                list_length_check.check(data, self.content_type)
            operation: Operation = self._single_decoder.decode(data)
        except Problem as too_large:
            return InvalidOperation(self._id_of(data), too_large)
        except (msgspec.ValidationError, RecursionError) as error:  # syntax errors in msgpack propagate to `decode`
            problem = self._problem(error, data) if explain else Problem("invalid", str(error))
            return InvalidOperation(self._id_of(data), problem)
        return operation

    def _problem(self, error: Exception, data: bytes | msgspec.Raw) -> Problem:
        return decode_errors.decode_problem(error, bytes(data) if self.content_type is JSON else None, Operation)

    def _id_of(self, data: bytes | msgspec.Raw) -> int | str | None:
        try:
            named: _IdOnly = self._id_decoder.decode(data)
        except msgspec.ValidationError, RecursionError:
            return None
        return named.id

    def encode(self, value: Any) -> bytes:
        raise NotImplementedError

    def frame(self, items: list[bytes]) -> bytes:
        raise NotImplementedError

    def item(self, operation_id: int | str | None, kind: bytes, body: bytes) -> bytes:
        """Encode one item of an outgoing frame: a map with the keys `id` and `kind`.

        `kind` is `answer`, `problem`, `push` or `ended`. `body` is the value for that key, and is already encoded.
        """
        raise NotImplementedError

    def enqueued(self, operation_id: int | str, message_id: bytes, duplicate: bool, index: int) -> bytes:
        """Fast path: encode the response item for an enqueue of one message."""
        raise NotImplementedError

    def problem(self, operation_id: int | str | None, problem: Problem) -> bytes:
        return self.item(operation_id, b"problem", self.encode(problem.document()))


class JsonFormat(FrameFormat):
    content_type = JSON
    frame_type = WSMsgType.TEXT
    _decoder = msgspec.json.Decoder(Operation | list[Operation])
    _single_decoder = msgspec.json.Decoder(Operation)
    _raw_decoder = msgspec.json.Decoder(list[msgspec.Raw])
    _id_decoder = msgspec.json.Decoder(_IdOnly)

    def decode(self, data: bytes) -> Steps[Sequence[Operation | InvalidOperation]]:
        # Validate UTF-8 here, because msgspec does not validate the fields that it keeps as `Raw`.
        if not data.isascii():
            try:
                data.decode()
            except UnicodeError as error:
                raise self._problem(error, data) from error
        return (yield from super().decode(data))

    def encode(self, value: Any) -> bytes:
        return encoding.as_json(value)

    def frame(self, items: list[bytes]) -> bytes:
        parts = [b","] * (2 * len(items) - 1)
        parts[::2] = items
        return b"".join((b"[", *parts, b"]"))

    def item(self, operation_id: int | str | None, kind: bytes, body: bytes) -> bytes:
        return b'{"id":%b,"%b":%b}' % (msgspec.json.encode(operation_id), kind, body)

    def enqueued(self, operation_id: int | str, message_id: bytes, duplicate: bool, index: int) -> bytes:
        return b'{"id":%b,"answer":{"messages":[{"id":"%b","duplicate":%b}],"index":%d}}' % (
            b"%d" % operation_id if type(operation_id) is int else msgspec.json.encode(operation_id),
            message_id,
            b"true" if duplicate else b"false",
            index,
        )


class MsgpackFormat(FrameFormat):
    content_type = MSGPACK
    frame_type = WSMsgType.BINARY
    _decoder = msgspec.msgpack.Decoder(Operation | list[Operation])
    _single_decoder = msgspec.msgpack.Decoder(Operation)
    _raw_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])
    _id_decoder = msgspec.msgpack.Decoder(_IdOnly)

    def encode(self, value: Any) -> bytes:
        return encoding.as_msgpack(value)

    def frame(self, items: list[bytes]) -> bytes:
        head = b"\xdd" + len(items).to_bytes(4, "big")
        return b"".join((head, *items))

    def item(self, operation_id: int | str | None, kind: bytes, body: bytes) -> bytes:
        # `kind` is encoded as a msgpack fixstr, which holds up to 31 bytes.
        return b"\x82\xa2id%b%c%b%b" % (_encode(operation_id), 0xA0 | len(kind), kind, body)

    def enqueued(self, operation_id: int | str, message_id: bytes, duplicate: bool, index: int) -> bytes:
        return b"\x82\xa2id%b\xa6answer\x82\xa8messages\x91\x82\xa2id\xd9%c%b\xa9duplicate%b\xa5index%b" % (
            _encode(operation_id),
            len(message_id),
            message_id,
            b"\xc3" if duplicate else b"\xc2",
            _encode(index),
        )


_encode = msgspec.msgpack.Encoder().encode
FORMATS: dict[str, FrameFormat] = {"raftq.v1.json": JsonFormat(), "raftq.v1.msgpack": MsgpackFormat()}
