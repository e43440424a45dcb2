"""Routes each message to the right handler when a queue has several handlers, one per message kind.

A message's `kind` attribute names its handler, so producers in any language can set it, and topics can filter by it. A
message without the attribute goes to the only handler whose parameter type matches its body.

Programs may use a `kind` attribute for their own purposes, so raftq adds a marker to the kinds that it writes. A worker
without a handler for a marked kind is probably older than the producer, and leaves the message to newer workers.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Protocol, Union, get_args, get_origin

import msgspec

from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding.body_encoding import ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX
from raftq.client.encoding.kinds import KIND, MARK
from raftq.client.models import Attribute
from raftq.worker.delivery import Rejected


class UnknownKind(Rejected):
    """The message does not fit this worker, but may fit a worker of another release.

    Raised for an unknown task, and for a message that raftq has built for another kind or signature.
    """


class InvalidMessage(Rejected):
    """No handler accepts the message's body or kind, and nothing shows whether a release of the program has built it.

    Unlike the program's own `Rejected`, this may be the error of a worker that is older than the producer.
    """


class KindHandler(Protocol):
    #: True for a task. A queue has either tasks or other handlers.
    is_task: bool
    #: True if the program set `kind` explicitly. Otherwise `kind` is the name of the body's type, and matters only if
    #: the queue has other handlers.
    has_own_kind: bool

    @property
    def kind(self) -> str | None:
        """The value of the message attribute `kind` that routes messages to this handler. None: the handler has no such
        value, and must be the only handler of its queue.
        """

    @property
    def member_kinds(self) -> frozenset[str]:
        """If the handler's body type is a union, the names of its classes, each of which is a valid `kind`."""

    @property
    def takes_body(self) -> bool:
        """False if the handler takes only the delivery, and so can inspect the kind itself."""

    def fits(self, body: Any, /) -> bool: ...


class HandlerList[H: KindHandler](list[H]):
    """The handlers of one queue, which may have thousands of tasks. Change it only with `add` and `discard`."""

    def __init__(self, handlers: Iterable[H]) -> None:
        super().__init__()
        self._by_kind: dict[Attribute | None, list[H]] = {}
        #: The handlers that `_by_kind` lacks so far. Reading a kind may run a lazy import.
        self._unindexed: list[H] = []
        for handler in handlers:
            self.add(handler)

    def add(self, handler: H) -> None:
        self.append(handler)
        self._unindexed.append(handler)

    def discard(self, handler: H) -> None:
        self.remove(handler)
        (self._unindexed if handler in self._unindexed else self._by_kind[handler.kind]).remove(handler)

    def of_kind(self, kind: Attribute | None) -> Sequence[H]:
        if self._unindexed:
            self._index()
        return self._by_kind.get(kind, ())

    def _index(self) -> None:
        """Two threads may do this at once, as under a `Recorder`, so no step adds a handler twice."""
        for handler in self._unindexed:
            others = [other for other in self._by_kind.get(handler.kind, ()) if other is not handler]
            self._by_kind[handler.kind] = [*others, handler]
        self._unindexed = []


def kind_of(body: Any) -> str | None:
    """Return the `kind` attribute that routes messages with this body type: the class name, or None if the type is a
    builtin or not a class.
    """
    return body.__name__ if isinstance(body, type) and body.__module__ != "builtins" else None


def member_kinds(body: Any) -> frozenset[str]:
    """Return the `kind` attribute (the class name) of each class in a union type, which may be wrapped
    in `Annotated`.
    """
    origin = get_origin(body)
    members = get_args(body)
    if origin not in (Union, Annotated):
        return frozenset()
    members = members[:1] if origin is Annotated else members
    return frozenset(filter(None, map(kind_of, members))).union(*map(member_kinds, members))


def class_names(body: Any) -> frozenset[str]:
    """Return the `kind` attributes that name this body type, or one of its members."""
    return member_kinds(body).union(filter(None, [kind_of(body)]))


def select_handler[H: KindHandler](queue: str, handlers: HandlerList[H], delivery: Delivery) -> H:
    """Return the handler for a message.

    Raises Rejected if no handler or several handlers match. Its subclasses say that a newer worker may have one.
    """
    kind = delivery.attributes.get(KIND)
    if handlers[0].is_task:
        return _select_task(queue, handlers, kind)

    is_marked = kind is not None and delivery.attributes.get(MARK) == queue
    if len(handlers) == 1:
        [only] = handlers
        may_be_new = is_marked and only.takes_body and kind not in only.member_kinds
        if kind is None or not (only.has_own_kind or may_be_new):
            return only
    if kind is not None:
        found = handlers.of_kind(kind)
        why = f"has the kind {kind}"
    else:
        found = [handler for handler in handlers if handler.fits(delivery.body)]
        fitting = ", ".join(f"{handler.kind}" for handler in found)
        why = f"has no attribute `{KIND}`, and its body fits {fitting or 'none of them'}"
    if len(found) == 1:
        return found[0]
    known = ", ".join(candidate.kind or "messages without a kind" for candidate in handlers)
    raise (UnknownKind if is_marked else InvalidMessage)(f"{queue} has handlers for {known}, and the message {why}")


def _select_task[H: KindHandler](queue: str, tasks: HandlerList[H], name: Attribute | None) -> H:
    if found := tasks.of_kind(name):
        return found[0]

    if name is None:  # `{}` would fit any function without parameters
        raise Rejected(f"{queue} has tasks, and the message has no attribute `{KIND}` with the name of one")
    raise UnknownKind(
        f"this worker has no task {name} in {queue}. Check that it imports that module, and that no other application "
        "uses this queue (see task_queue of Worker)"
    )


def with_kind(attributes: Mapping[str, Attribute] | None, kind: str | None, queue: str) -> dict[str, Attribute]:
    """Return the attributes with `kind` added, which selects the handler. If there is room, also add MARK, which says
    that raftq has set `kind`.

    Raises ValueError if the attributes already name a different kind.
    """
    merged = dict(attributes or {})
    if kind is not None and merged.setdefault(KIND, kind) != kind:
        raise ValueError(f"the attribute `{KIND}` names the handler, so it must be {kind!r}, not {merged[KIND]!r}")
    if kind is None:
        return merged
    marked = merged | {MARK: queue}
    has_room = len(marked) <= ATTRIBUTES_MAX and len(msgspec.json.encode(marked, enc_hook=str)) <= ATTRIBUTES_BYTES_MAX
    return marked if has_room else merged
