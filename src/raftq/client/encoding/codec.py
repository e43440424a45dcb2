"""Client-side encryption: a program's `Codec` encodes the payloads that its client sends, so that only key holders can
read them.

`PayloadCodec` applies the codec to the payloads in requests and responses: bodies, results, progress, failure reasons
and tracebacks. A node stores what it receives, so the same encoded value comes back from dead letters, follow-up
messages and backups. An encoded value begins with MARK. Any other value is returned unchanged: it was sent before the
program had a codec.
"""

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

import msgspec
from msgspec import structs

from raftq.client.encoding import body_encoding, tracebacks
from raftq.client.encoding.recipients import Verbatim, addressed, needs_codec, recipient_of, recipients
from raftq.client.errors import one_line
from raftq.client.models import CHECKPOINTS_KEY
from raftq.client.values.hand_over import PLAIN_BYTES_MAX, limit_text
from raftq.client.values.writing import DecodedBytes, DecodedText, EncodedSignal, encode_for_any_reader
from raftq.requests import CODEC_MARK, NEEDS_CODEC, REASON_BYTES_MAX, RESULT_BYTES_MAX, TRACEBACK_BYTES_MAX

_RESULT_LIMIT_TEXT = limit_text(RESULT_BYTES_MAX)

MARK = CODEC_MARK
_BYTES_MARK = MARK.encode()
LOOKS_ENCODED = f"it begins with {MARK!r}, so workers would take it for an encrypted value: put it into a dict or list"
#: Matches an encoded failure reason, which may follow text that a node has added. Reasons are encoded in hex because
#: nodes ignore hex numbers when they group messages by failure reason, so encoded reasons do not each form a group.
_REASON = re.compile(rf"{MARK}([0-9a-f]+)")
#: Matches base64.
_ENCODED_TEXT = re.compile(rf"{MARK}(?=.)(?:[A-Za-z0-9+/]{{4}})*+(?:[A-Za-z0-9+/]{{2}}==|[A-Za-z0-9+/]{{3}}=)?")
#: Byte that is prepended to a binary body when it is serialized. All other values are serialized as JSON text, which
#: never begins with this byte.
_BINARY = b"\0"
#: Fields of requests and responses that hold the program's data but are never encoded.
_PLAINTEXT_FIELDS = ("attributes", "filter")


class Codec(Protocol):
    """Encodes all bodies, results, progress, signals, failure reasons and tracebacks that a client sends, and decodes
    them when they arrive. Both methods should be fast, since they block the client. If `decode` raises, the value
    stays encoded, and workers leave the message in its queue.

    Example::

        from cryptography.fernet import Fernet

        class Encryption:
            def __init__(self, key):
                fernet = Fernet(key)
                self.encode, self.decode = fernet.encrypt, fernet.decrypt

        client = Client(codec=Encryption(key))
    """

    def encode(self, data: bytes, /) -> bytes:
        """Return the encoded form of `data`, which the cluster stores."""
        ...

    def decode(self, data: bytes, /) -> bytes:
        """Return the original bytes for `data`, which `encode` has returned."""
        ...


class CodecFailure(ValueError):
    """The program's codec raised an error. The cause may be temporary, such as an outage of a key service."""


class _PreEncoded(NamedTuple):
    """A body that is already encoded, or must stay plain, and is sent unchanged."""

    data: Any


class PayloadCodec:
    """Applies a `Codec` to the payloads in requests and responses. Without a codec, they pass through unchanged.

    The body of a message that a handler has built gets the codec of that handler instead, or none.
    """

    #: True while a `Recorder` is active, so that tests see the plaintext of what the program enqueues.
    is_suspended = False

    def __init__(self, codec: Codec | None = None) -> None:
        for method in () if codec is None else ("encode", "decode"):
            if not callable(getattr(codec, method, None)):
                raise TypeError(f"the codec {codec!r} has no method `{method}`, which takes and returns bytes")
        self.codec = codec
        #: The limit of a result as JSON, before the codec.
        self.result_bytes_max = RESULT_BYTES_MAX if codec is None else PLAIN_BYTES_MAX

    @property
    def is_used(self) -> bool:
        return self.codec is not None and not self.is_suspended

    def encode(self, request: Any) -> bytes:
        """Encode a request or a message as msgpack. Raises TypeError or ValueError for values that cannot be sent."""
        if self.has_codec_for(request) and not self.is_suspended:
            request = self._with_encoded(request)
        return body_encoding.encode(request)

    def has_codec_for(self, request: Any) -> bool:
        """Return whether this client, or the handler of a message in the request, has a codec."""
        found = recipients(request, sender_has_codec=self.codec is not None)
        return self.codec is not None or any(recipient.codec is not None for recipient in found)

    def for_body(self, attributes: object) -> PayloadCodec:
        """Return the coding for the body of the message with these attributes."""
        recipient = recipient_of(attributes)
        return self if recipient is None or recipient.codec is self.codec else PayloadCodec(recipient.codec)

    def encode_limited(self, value: Any, bytes_max: int) -> bytes:
        """Encode a progress report or a signal as msgpack. The limit applies before and after the codec.

        Raises TypeError or ValueError if a node could not store the value.
        """
        data = body_encoding.encode_limited(value, bytes_max)
        return data if self.codec is None or value is None else self._through_codec(data, bytes_max)

    def encode_checkpoints(self, record: Any, bytes_max: int) -> bytes:
        """Like `encode_result`, for a progress value with job checkpoints. See `encoded_checkpoints`."""
        if self.codec is None:
            return body_encoding.encode_limited(record, bytes_max, limit_text(bytes_max))

        plain = body_encoding.encode_limited(record, PLAIN_BYTES_MAX, limit_text(bytes_max))
        data = self._through_codec(plain, bytes_max - len(f'{{"{CHECKPOINTS_KEY}":}}'))
        return plain if self.is_suspended else msgspec.msgpack.encode({CHECKPOINTS_KEY: msgspec.Raw(data)})

    def encode_result(self, value: Any, *, is_needed: bool) -> bytes:
        """Like `encode_limited`, for a job result, which may be larger before the codec.

        `is_needed` is true if a batch or a follow-up message uses the result.
        """
        if is_needed and not self.is_used and is_encoded(value) and isinstance(value, str):
            raise ValueError(LOOKS_ENCODED)

        data = body_encoding.encode_limited(value, self.result_bytes_max, _RESULT_LIMIT_TEXT, takes_numpy=True)
        return data if self.codec is None or value is None else self._through_codec(data, RESULT_BYTES_MAX)

    def _through_codec(self, data: bytes, bytes_max: int) -> bytes:
        """Return the msgpack that a node stores for this plain msgpack. Raises ValueError if it is too large.

        A `Recorder` keeps the plaintext. It calls the codec, which may need a service, only to measure a large value.
        """
        value = msgspec.msgpack.decode(data)
        if self.is_suspended and len(msgspec.json.encode(value)) <= bytes_max:
            return data

        text = self._encode_as_text(value)
        if (size := len(text) + 2) > bytes_max:
            raise ValueError(f"it has {size:,} bytes after it was encoded, and may have {bytes_max:,}")
        return data if self.is_suspended else msgspec.msgpack.encode(text)

    def encode_signal(self, value: Any, bytes_max: int) -> bytes:
        """Like `encode_limited`, for the value of a signal."""
        if isinstance(value, bytes | bytearray | memoryview):
            raise TypeError("the value of a signal is JSON, and cannot be bytes: decode it to text")
        if not self.is_used and isinstance(value, str) and value.startswith(MARK):
            raise ValueError(LOOKS_ENCODED)
        return self.encode_limited(value, bytes_max)

    def for_edit(self, body: Any, stored: Any, attributes: Mapping[str, Any]) -> Any:
        """Return what replaces the `stored` body. A plain body stays plain, for a worker without a codec."""
        values = stored if isinstance(stored, list) else [stored]  # the results of a batch are encoded one by one
        if not self.is_used or attributes.get(NEEDS_CODEC) or any(map(is_encoded, values)):
            return body
        return _PreEncoded(body)

    def reuse_encoding(self, body: Any, stored: bytes) -> Any:
        """Return a stand-in for `body` that is sent as exactly the `stored` bytes, since the codec may produce
        different bytes each time. If `stored` decodes to a different value, return `body` itself.
        """
        if self.codec is None:
            return body
        try:
            is_same = self.codec.decode(stored.removeprefix(_BYTES_MARK)) == _serialize(body)
        except Exception:  # for example, the stored body was encrypted with another key
            is_same = False
        return _PreEncoded(stored) if is_same else body

    def decode[T](self, response: T) -> T:
        """Decode all payloads of a response, in place. Values that the codec cannot decode stay encoded."""
        if self.is_used:
            self._decode_fields(response)
        return response

    def decode_reason(self, text: str) -> str:
        """Return the text with the failure reasons in it decoded, as far as the codec can decode them."""
        return _REASON.sub(self._decode_reason, text) if self.is_used else text

    def decode_error(self, value: Any) -> str | None:
        """Return why `decode` has left a received value encoded, or None if it is not encoded."""
        if not is_encoded(value):
            return None
        if not self.is_used:
            return "this program has no codec"
        try:
            self._decode_value(value)
        except Exception as error:
            return f"the codec raised {one_line(error)}"
        return "the codec has failed temporarily"

    def _encode_value(self, value: Any) -> bytes:
        """Serialize a value and pass it through the codec.

        Raises CodecFailure, and the errors of `body_encoding.encode`.
        """
        assert self.codec is not None
        plain = _serialize(value)
        try:
            data = self.codec.encode(plain)
        except Exception as error:
            raise CodecFailure(f"the codec cannot encode it: {one_line(error)}") from error
        if not isinstance(data, bytes):
            raise TypeError(f"`encode` of the codec must return bytes, not {type(data).__name__}")
        return data

    def _encode_as_text(self, value: Any) -> str:
        return MARK + b64encode(self._encode_value(value)).decode()

    def _encode_reason(self, text: str) -> str:
        """Encode a failure reason, truncated so that the encoded form fits into REASON_BYTES_MAX."""
        while True:
            encoded = MARK + self._encode_value(text).hex()
            if len(encoded) <= REASON_BYTES_MAX or not text:
                return encoded
            text = text[: len(text) * 3 // 4]

    def _encode_traceback(self, text: str) -> str | None:
        """Encode a traceback, without its outer frames if they do not fit into TRACEBACK_BYTES_MAX."""
        while text:
            if len(encoded := self._encode_as_text(text)) <= TRACEBACK_BYTES_MAX:
                return encoded
            text = tracebacks.truncate(text, len(text) * 3 // 4)
        return None

    def _with_encoded(self, value: Any) -> Any:
        """Return a request, or a nested part of it, with all payloads encoded.

        Raises TypeError for a value that cannot be traversed.
        """
        if isinstance(value, list | tuple):
            return [self._with_encoded(item) for item in value]
        if not isinstance(value, Mapping | msgspec.Struct):
            plain = msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=encode_for_any_reader)
            return self._with_encoded(plain) if isinstance(plain, dict | list) else value
        fields = value if isinstance(value, Mapping) else structs.asdict(value)
        changed = self._replaced_fields(fields)
        # An encoded body already keeps workers without a codec away.
        is_protected = self.codec is not None and not fields.get("takes_result")
        if not is_protected and needs_codec(fields.get("attributes"), fields.get("then")):
            changed["attributes"] = {**(fields.get("attributes") or {}), NEEDS_CODEC: True}
        for name, field in fields.items():
            if name == "body" and isinstance(field, _PreEncoded):
                changed[name] = field.data
            elif name == "body" and field is not msgspec.UNSET:
                if (coding := self.for_body(fields.get("attributes"))).codec is not None:
                    changed |= {name: _BYTES_MARK + coding._encode_value(_body(field, fields.get("encoding")))}
                    changed |= {"encoding": None} if fields.get("encoding") else {}
            elif (
                field is None
                or field is msgspec.UNSET
                or name in _PLAINTEXT_FIELDS
                or (name == "value" and isinstance(field, msgspec.Raw))  # `encode_signal` has encoded it
                or (self.codec is None and name in ("results", "progress", "reason", "traceback", "log"))
            ):
                continue
            elif name == "results":
                changed[name] = [self._encode_result_field(result) for result in field]
            elif name == "progress":
                changed[name] = self._encode_result_field(field)
            elif name == "reason":
                changed[name] = self._encode_reason(field)
            elif name == "log":
                changed[name] = self._encode_as_text(field)
            elif name == "traceback":
                changed[name] = self._encode_traceback(field)
            else:
                changed[name] = self._with_encoded(field)
        return {**value, **changed} if isinstance(value, Mapping) else structs.replace(value, **changed)

    def _replaced_fields(self, _fields: Mapping[str, Any]) -> dict[str, Any]:
        """Hook: return new values for fields of a part of a request, other than its payloads."""
        return {}

    def _encode_result_field(self, value: Any) -> Any:
        """Encode the result or progress field of a request with the codec.

        A value that a `Delivery` has already encoded with `encode_limited` is not encoded a second time.
        """
        if isinstance(value, msgspec.Raw):
            value = msgspec.msgpack.decode(value)
            if is_encoded(value) or encoded_checkpoints(value):
                return value
        return None if value is None else self._encode_as_text(value)

    def _decode_value(self, value: str | bytes) -> Any:
        """Decode one encoded value. Raises any error of the codec, and ValueError for data that the codec did not
        produce.
        """
        assert self.codec is not None
        if isinstance(value, str):
            return _deserialize(self.codec.decode(b64decode(value.removeprefix(MARK), validate=True)))
        return _deserialize(self.codec.decode(value.removeprefix(_BYTES_MARK)))

    def _try_decode(self, value: Any) -> Any:
        try:
            return self._decode_value(value) if is_encoded(value) else value
        except Exception:
            return value  # the value stays encoded; `decode_error` reports why

    def _decode_reason(self, found: re.Match[str]) -> str:
        assert self.codec is not None
        try:
            return str(_deserialize(self.codec.decode(bytes.fromhex(found[1]))))
        except Exception:
            return found[0]

    def _decode_fields(self, response: Any) -> None:
        if isinstance(response, list):
            for item in response:
                self._decode_fields(item)
        elif isinstance(response, dict | msgspec.Struct):
            names = response if isinstance(response, dict) else response.__struct_fields__
            for name in list(names):
                field = response[name] if isinstance(response, dict) else getattr(response, name)
                if name in _PLAINTEXT_FIELDS or (type(field) is not EncodedSignal and not field):
                    continue
                if (new := self._decode_field(name, field)) is field:
                    continue
                if isinstance(response, dict):
                    response[name] = new
                else:
                    setattr(response, name, new)

    def _decode_field(self, name: str, field: Any) -> Any:
        if name == "progress" and (encoded := encoded_checkpoints(field)):
            return field if (record := self._try_decode(encoded)) is encoded else record
        if name in ("body", "result", "progress", "traceback", "log", "signal", "value"):
            return self._try_decode(field)
        if name == "results" and not isinstance(field[0], msgspec.Struct):
            return [self._try_decode(result) for result in field]
        if isinstance(field, str):
            return self.decode_reason(field) if MARK in field else field
        self._decode_fields(field)
        return field


class _Detacher(PayloadCodec):
    def _replaced_fields(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        recipient = recipient_of(fields.get("attributes"))
        return (
            {} if recipient is None else {"attributes": addressed(fields["attributes"], Verbatim(recipient.namespace))}
        )


def for_another_process(value: Any) -> Any:
    """Prepare a value for pickling: encode the messages in it that handlers have built, with the handlers' codecs.

    Raises the errors of `PayloadCodec.encode`.
    """
    return _Detacher()._with_encoded(value) if recipients(value) else value


def require_decoded(result: Any) -> Any:
    """Return a job result unchanged.

    Raises ValueError if it is still encoded because the client could not decode it.
    """
    if is_encoded(result):
        raise ValueError("the result is encoded: give this client the codec and the key of the worker")
    return result


def is_encoded(value: Any) -> bool:
    """Return whether the value looks like the output of a codec."""
    if isinstance(value, bytes):
        return value.startswith(_BYTES_MARK) and not isinstance(value, DecodedBytes)
    return (
        isinstance(value, str)
        and value.startswith(MARK)
        and not isinstance(value, DecodedText)
        and _ENCODED_TEXT.fullmatch(value) is not None
    )


def encoded_checkpoints(progress: Any) -> str | None:
    """Return the encoded text in a progress value with job checkpoints, or None for any other value.

    Such a value is stored as `{"raftq_checkpoints": encoded}`. So a worker that cannot decode it still knows that the
    job must not start, whereas a job can start without its reported progress.
    """
    encoded = progress.get(CHECKPOINTS_KEY) if isinstance(progress, dict) else None
    return encoded if isinstance(encoded, str) and is_encoded(encoded) else None


def _body(body: Any, encoding: str | None) -> Any:
    """Return the body's value: parsed if `encoding` is "json", decoded if it is "base64", and unchanged
    if it is None.
    """
    if encoding is None:
        return body
    return json.loads(body) if encoding == "json" else b64decode(body, validate=True)


def _serialize(value: Any) -> bytes:
    """Serialize a value to the bytes that the codec encodes. Raises TypeError or ValueError."""
    return _BINARY + bytes(value) if isinstance(value, bytes | bytearray | memoryview) else _json(value)


def _json(value: Any) -> bytes:
    """Serialize the value to JSON, as a node would store it. Raises TypeError or ValueError."""
    plain = msgspec.to_builtins(value, enc_hook=encode_for_any_reader)
    return json.dumps(plain, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def _deserialize(data: bytes) -> Any:
    """Convert the bytes that the codec has decoded back into a value: the inverse of `_serialize`."""
    value = data[1:] if data.startswith(_BINARY) else json.loads(data)
    if is_encoded(value):
        return DecodedText(value) if isinstance(value, str) else DecodedBytes(value)
    return value
