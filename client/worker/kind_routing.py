"""Several handlers of one queue, each for the messages of one kind.

The attribute `kind` of a message names its handler, so senders in any language can set it, and topics can filter by it.
A message without it goes to the only handler that its body fits.

Programs may use that attribute for their own purposes, so raftq marks the kinds that it writes. A worker without a
handler for a marked kind is probably older than the sender, and leaves the message to newer workers.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Annotated, Any, Protocol, TypeVar, Union, get_args, get_origin

import msgspec

from raftq.client.body_encoding import ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX
from raftq.client.delivery import Delivery
from raftq.client.models import Attribute
from raftq.client.worker.delivery import Rejected

#: The attribute of a message.
KIND = "kind"
#: The attribute that marks a kind written by raftq. Its value is the queue in which the kind names a handler, so the
#: mark has no effect on a dead letter, or on a message with copied attributes.
MARK = "raftq_kind_for"
#: Delay of a message of an unknown kind, and how long it is released before each delivery counts as a failure.
UNKNOWN_DELAY_SECONDS = 10.0
UNKNOWN_SECONDS_MAX = 3600.0


class UnknownKind(Rejected):
    """No handler of this worker takes the marked kind of a message."""


class KindHandler(Protocol):
    #: None: it takes the messages of its queue alone.
    kind: str | None
    #: The program has chosen `kind`. Otherwise it is the type of the body, and only counts next to other handlers.
    has_own_kind: bool
    #: If it takes a union: the kinds of its members.
    member_kinds: frozenset[str]

    @property
    def takes_body(self) -> bool:
        """False: it takes only the delivery, and can look at the kind itself."""

    def fits(self, body: Any, /) -> bool: ...


H = TypeVar("H", bound=KindHandler)


def kind_of(body: Any) -> str | None:
    """Return the kind of messages whose bodies have this type. None: it is not a class of the program."""
    return body.__name__ if isinstance(body, type) and body.__module__ != "builtins" else None


def member_kinds(body: Any) -> frozenset[str]:
    """Return the kinds of the classes in a union, which may be annotated."""
    origin, members = get_origin(body), get_args(body)
    if origin not in (Union, UnionType, Annotated):
        return frozenset()
    members = members[:1] if origin is Annotated else members
    return frozenset(filter(None, map(kind_of, members))).union(*map(member_kinds, members))


def select_handler(queue: str, handlers: Sequence[H], delivery: Delivery) -> H:
    """Return the handler of a message. Raises Rejected if there is none, or several might be meant: UnknownKind if
    a newer worker may have one."""
    kind = delivery.attributes.get(KIND)
    is_marked = kind is not None and delivery.attributes.get(MARK) == queue
    if len(handlers) == 1:
        [only] = handlers
        may_be_new = is_marked and only.takes_body and kind not in only.member_kinds
        if kind is None or not (only.has_own_kind or may_be_new):
            return only
    if kind is not None:
        found = [handler for handler in handlers if handler.kind == kind]
        why = f"has the kind {kind}"
    else:
        found = [handler for handler in handlers if handler.fits(delivery.body)]
        fitting = ", ".join(f"{handler.kind}" for handler in found)
        why = f"has no attribute `{KIND}`, and its body fits {fitting or 'none of them'}"
    if len(found) == 1:
        return found[0]
    known = ", ".join(candidate.kind or "messages without a kind" for candidate in handlers)
    raise (UnknownKind if is_marked else Rejected)(f"{queue} has handlers for {known}, and the message {why}")


def may_wait(delivery: Delivery) -> bool:
    """Return whether a message of an unknown kind may still wait for a newer worker.

    Its age alone does not tell, since it may have been delayed or behind a backlog. Neither does the number of its
    releases, since old nodes ignore their delay."""
    released_seconds = (delivery.deliveries - delivery.failures - 1) * UNKNOWN_DELAY_SECONDS
    return min(released_seconds, time.time() - delivery.enqueued_at_ms / 1000) < UNKNOWN_SECONDS_MAX


def with_kind(attributes: Mapping[str, Attribute] | None, kind: str | None, queue: str) -> dict[str, Attribute]:
    """Return the attributes of a message of this kind. Raises ValueError if they name another one."""
    merged = dict(attributes or {})
    if kind is not None and merged.setdefault(KIND, kind) != kind:
        raise ValueError(f"the attribute `{KIND}` names the handler, so it must be {kind!r}, not {merged[KIND]!r}")
    if kind is None:
        return merged
    marked = merged | {MARK: queue}
    has_room = len(marked) <= ATTRIBUTES_MAX and len(msgspec.json.encode(marked, enc_hook=str)) <= ATTRIBUTES_BYTES_MAX
    return marked if has_room else merged
