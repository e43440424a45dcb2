"""The attributes that name the handler of a message, see `worker.arguments.kind_routing`."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from raftq.client.encoding.body_encoding import JsonText
from raftq.client.log import Log

#: Name of the message attribute that selects the handler.
KIND = "kind"
#: Name of the attribute that says that raftq, and not the program, has set the message's `kind` attribute. Its value is
#: the queue that the message was built for. So it is ignored in any other queue, such as a dead-letter queue or a queue
#: to which a program has copied the attributes.
MARK = "raftq_kind_for"

_log = Log("raftq.client")
#: (kind, class name of a body that its handler takes), for the handlers of this process that have `kind=`.
_declared: set[tuple[str, str]] = set()


def declare_kind(kind: str, class_names: Iterable[str]) -> None:
    _declared.update((kind, name) for name in class_names)


def kind_of_value(body: Any) -> str | None:
    """Return the class name of a body, or None for plain data, which may be of any kind."""
    if type(body).__module__ == "builtins" or isinstance(body, str | bytes | Mapping | JsonText | msgspec.Raw):
        return None
    return type(body).__name__


def check_edited_kind(new_kind: str, attributes: Mapping[str, Any]) -> None:
    """Raises TypeError if these attributes would route a body of the class `new_kind` to another class's handler."""
    kind = str(attributes.get(KIND, new_kind))
    if kind == new_kind or (kind, new_kind) in _declared:
        return
    if MARK in attributes and kind.isidentifier() and kind.lstrip("_")[:1].isupper():
        raise TypeError(
            f"the message has the kind {kind}, so the handler of {kind} would get this {new_kind}. If that is right, "
            "pass the body as a dict. Otherwise enqueue a new message, and delete the old message"
        )
    # The program has chosen this kind, and only its worker knows which class belongs to it.
    _log.warning_once(f"an edit keeps the kind {kind}: check that its handler is meant to get a {new_kind}")
