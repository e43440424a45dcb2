"""The id of an outbox row, which also says which namespace and codec the row's message needs.

    UUID                   addressed by queue name, or stored by 0.5.0 and older: any relay sends it, with its own codec
    UUID-plain             no body may be encrypted
    UUID-codec             only a relay with a codec may send it
    UUID[europe]-plain     only a relay of the namespace europe may send it
    UUID+2-codec           in a chain, the bodies in this hexadecimal bit mask stay plain: bit 0 is the first message

The marks are in the id because a new column would need a migration. Stored rows have these forms, so each must stay
readable. The id is also the message's dedup id, which limits its size.
"""

import hashlib
import re
from collections.abc import Iterator
from uuid import UUID

from raftq.client.connection.request_ids import unique_id
from raftq.client.encoding.recipients import (
    PLAIN,
    Recipient,
    addressed,
    check_namespaces,
    named_namespaces,
    recipient_of,
)
from raftq.client.models import NewMessage, following
from raftq.client.validation import checked_namespace
from raftq.requests import ID_BYTES_MAX

_CODEC_SUFFIX = "-codec"
_PLAIN_SUFFIX = "-plain"
_UUID_CHARACTERS = 36
#: A longer namespace is shortened, and ends with a hash.
_NAMESPACE_CHARACTERS_MAX = 48
_MARKS = re.compile(r"[0-9a-f-]{36}(?:\[(?P<namespace>[^]]+)\])?(?:\+(?P<mask>[0-9a-f]+))?(?P<suffix>-plain|-codec)?")


def new_id(message: NewMessage) -> str:
    """Return the id for a row with this message. Raises ValueError if no relay could send the message correctly."""
    first = recipient_of(message.attributes)
    namespace = ""
    if named := named_namespaces(message):
        name = min(named) if first is None else first.namespace or "default"
        check_namespaces(named, name)
        namespace = _namespace_mark(checked_namespace(name))
    key = f"{UUID(unique_id(), version=4)}{namespace}{_codec_marks(message, first)}"
    if len(key.encode()) > ID_BYTES_MAX:
        raise ValueError("the chain has too many steps for the outbox: give all of its workers the same codec")
    return key


def _codec_marks(message: NewMessage, first: Recipient | None) -> str:
    plain_mask = 0
    is_all_plain = True
    suffix = ""
    for position, step in enumerate(_steps(message)):
        if getattr(step, "takes_result", False):  # the step has no body
            continue
        # As with `handler.enqueue`, a follow-up message that no handler has built gets the first handler's codec.
        recipient = recipient_of(step.attributes) or first
        if recipient is not None and recipient.codec is None:
            plain_mask |= 1 << position
        else:
            is_all_plain = False
            suffix = suffix if recipient is None else _CODEC_SUFFIX
    if is_all_plain:
        return _PLAIN_SUFFIX
    return f"+{plain_mask:x}{suffix}" if plain_mask else suffix


def _steps(message: NewMessage) -> Iterator[NewMessage]:
    """Yield the message and its follow-up messages, depth first."""
    yield message
    for follow_up in following(message.then):
        yield from _steps(follow_up)


def _namespace_mark(namespace: str) -> str:
    if len(namespace) > _NAMESPACE_CHARACTERS_MAX:
        namespace = (
            f"{namespace[: _NAMESPACE_CHARACTERS_MAX - 17]}~{hashlib.sha256(namespace.encode()).hexdigest()[:16]}"
        )
    return f"[{namespace}]"


def needs_codec(key: str) -> bool:
    return key.endswith(_CODEC_SUFFIX)


def namespace_of(key: str) -> str | None:
    """Return the row's namespace for a log line, or None if the row names none."""
    marks = _MARKS.fullmatch(key)
    return marks["namespace"] if marks else None


def protect_plain_bodies(key: str, message: NewMessage) -> None:
    """Keep the relay's codec from encrypting the bodies that the row's id marks as plain."""
    if marks := _MARKS.fullmatch(key):
        plain_mask = -1 if marks["suffix"] == _PLAIN_SUFFIX else int(marks["mask"] or "0", 16)
        for position, step in enumerate(_steps(message)):
            if plain_mask >> position & 1:
                step.attributes = addressed(step.attributes, PLAIN)


def namespace_condition(namespace: str) -> tuple[str, tuple[str, ...]]:
    """Return an SQL condition with its parameters, which is true for rows that name this namespace or none."""
    mark = _namespace_mark(namespace)
    return (
        f"(id NOT LIKE %s OR substr(id, {_UUID_CHARACTERS + 1}, {len(mark)}) = %s)",
        ("________-____-____-____-____________[%]%", mark),
    )
