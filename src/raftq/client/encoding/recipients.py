"""Ties a message to the handler that built it, so that it gets this handler's codec and namespace, whoever sends it.

`handler.message()` stores the `Recipient` in the message's attributes, next to the `kind` that routes the message. So
the recipient survives copies of the message, and is neither compared nor serialized. `PayloadCodec` encodes each body
with its recipient's codec. A request cannot span namespaces, so a client refuses messages for another namespace.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, Protocol

import msgspec

from raftq.client.models import Attribute, NewMessage, following, with_fields
from raftq.requests import NEEDS_CODEC

#: The fields of a request, or of a part of it, that can contain new messages.
_MESSAGE_FIELDS = ("messages", "message", "then", "operations", "enqueue")


class Recipient(Protocol):
    """The worker that a message is for. Read it when the message is sent, since the environment may be set late."""

    @property
    def codec(self) -> Any:
        """The worker's `Codec`, or None."""

    @property
    def namespace(self) -> str | None:
        """None if the program has not named a namespace. The sender's namespace then applies."""


class Verbatim(NamedTuple):
    """The recipient of a message whose body must be sent as it is. Unlike a worker, it can be pickled."""

    namespace: str | None = None
    codec: None = None


#: A recipient without a codec, in the sender's namespace.
PLAIN: Recipient = Verbatim()


class _AddressedAttributes(dict[str, Attribute]):
    __slots__ = ("recipient",)
    recipient: Recipient

    def copy(self) -> dict[str, Attribute]:
        return addressed(self, self.recipient)

    __copy__ = copy

    def __deepcopy__(self, _memo: object) -> dict[str, Attribute]:
        return self.copy()

    def __or__(self, other: Any) -> Any:
        return addressed(dict(self) | other, self.recipient)

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave out a recipient that is a worker, since neither a worker nor its keys belong in a pickle."""
        return addressed, (dict(self), self.recipient if isinstance(self.recipient, Verbatim) else None)


def addressed(attributes: Mapping[str, Attribute], recipient: Recipient | None) -> dict[str, Attribute]:
    """Return a copy of the attributes that carries the recipient, if there is one."""
    if recipient is None:
        return dict(attributes)
    copy = _AddressedAttributes(attributes)
    copy.recipient = recipient
    return copy


def recipient_of(attributes: object) -> Recipient | None:
    """Return the recipient of the message with these attributes, or None if no handler has built the message."""
    return attributes.recipient if type(attributes) is _AddressedAttributes else None


def recipients(request: Any, *, sender_has_codec: bool = False) -> set[Recipient]:
    """Return the recipients of all messages in a request, including follow-up messages.

    Raises ValueError if a result would be passed between a worker with a codec and a worker without one.
    """
    return set(_recipients(request, None, sender_has_codec))


def _recipients(value: Any, preceding: Recipient | None, sender_has_codec: bool) -> Iterator[Recipient]:
    if isinstance(value, list | tuple):
        for item in value:
            # Fast path: skip the usual message of a bulk request.
            if type(item) is not NewMessage or item.then or type(item.attributes) is not dict:
                yield from _recipients(item, preceding, sender_has_codec)
    elif isinstance(value, NewMessage):
        if (recipient := recipient_of(value.attributes)) is not None:
            if preceding is not None:
                _check_result_is_readable(value, recipient, is_encoded=preceding.codec is not None)
            yield recipient
        elif sender_has_codec and value.then and value.body is not msgspec.UNSET:
            # Only a worker with a codec can read this body. A plain body proves nothing, since any worker can read it.
            for follow_up in following(value.then):
                reader = recipient_of(follow_up.attributes)
                if reader is not None and not isinstance(reader, Verbatim):  # `Verbatim` hides the worker's codec
                    _check_result_is_readable(follow_up, reader, is_encoded=True)
        if value.then:
            yield from _recipients(value.then, recipient, sender_has_codec)
    elif isinstance(value, msgspec.Struct):
        for name in _MESSAGE_FIELDS:
            if field := getattr(value, name, None):
                yield from _recipients(field, None, sender_has_codec)
    elif isinstance(value, Mapping):
        if (recipient := recipient_of(value.get("attributes"))) is not None:
            yield recipient
        for name in _MESSAGE_FIELDS:
            if field := value.get(name):
                yield from _recipients(field, recipient, sender_has_codec)


def needs_codec(attributes: object, then: Any) -> bool:
    """Return whether the step with these attributes and follow-up messages must get the attribute `NEEDS_CODEC`."""
    if not then or recipient_of(attributes) is not None:
        return False
    readers = [recipient_of(follow_up.attributes) for follow_up in following(then) if gets_result(follow_up)]
    return any(reader is not None and reader.codec is not None for reader in readers)


def with_codec_marks[M: NewMessage](message: M) -> M:
    """Return the message with the attribute `NEEDS_CODEC` on each step of its chain that needs it."""
    if not message.then:
        return message
    if needs_codec(message.attributes, message.then):
        message = with_fields(message, attributes={**message.attributes, NEEDS_CODEC: True})
    return with_fields(message, then=[with_codec_marks(step) for step in following(message.then)])


def gets_result(follow_up: Any) -> bool:
    return getattr(follow_up, "takes_result", False) and follow_up.when != "failed"


def _check_result_is_readable(follow_up: Any, recipient: Recipient, *, is_encoded: bool) -> None:
    """The cluster passes a result on as the preceding worker has encoded it, so no sender can change its codec."""
    if gets_result(follow_up) and (recipient.codec is not None) != is_encoded:
        raise ValueError(
            f"with_result() cannot pass a result to the queue {follow_up.queue}, since only one of the two workers has "
            "a codec: give both the same codec, or let the first handler call "
            "delivery.transact([handler.message(result)])"
        )


def named_namespaces(request: Any) -> set[str]:
    """Return the namespaces that the recipients in a request have named. Raises the errors of `recipients`."""
    return {namespace for recipient in recipients(request) if (namespace := recipient.namespace) is not None}


def check_namespaces(named: set[str], sender: str) -> None:
    """Raise ValueError unless all of the recipients' namespaces are the namespace of the sender."""
    if others := named - {sender}:
        raise ValueError(
            f"a message is for a handler in the namespace {min(others)}, but would be sent in the namespace {sender}: "
            "chains, batches, schedules and transactions stay within one namespace, so call the handler's own enqueue()"
        )
