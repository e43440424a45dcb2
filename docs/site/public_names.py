"""Finds the public names of the Python API, for `docs/reference/python-api.md` and for the reference of the site."""

import inspect
import re
import typing
from collections.abc import Iterator
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import msgspec

from raftq import requests

#: A list item of the page: the full name, and the link to its source.
ENTRY = re.compile(r"^- \[`(raftq[\w.]+)`\]\(([^)]*)\).*(?:\n+  .*)*", re.MULTILINE)
#: Members without an underscore that only raftq itself uses.
INTERNAL = {
    "AsyncClient": {"namespace", "arguments", "producer", "leases"},
    "Consumer": {
        "next_prefetched",
        "next_of_many",
        "peek_prefetched",
        "serve",
        "suspend_prefetch",
        "resume_prefetch",
        "release_prefetched",
        "close_soon",
    },
    "Patience": {"delays"},
    "RaftqBackend": {"supports_defer", "supports_async_task", "supports_priority"},
    "RecordedMessage": {"delivery"},
    "Recorder": {"running", "record", "transacted"},
    "Stream": {"ask"},
    "Subscription": {"take", "fail"},
    "Worker": {"child_program"},
}
#: Public methods of `AsyncClient` that only the repair commands and workers call. They stand on the second page.
FOR_TOOLS = ("begin_restore", "enqueue_copies", "copy_signals", "initialize_notes")
#: Types with validation limits, such as `Delay`, are shown as their plain type.
TYPE_ALIASES = {
    name: getattr(alias.__origin__, "__name__", "")
    for name, alias in vars(requests).items()
    if typing.get_origin(alias) is typing.Annotated
} | {"Receipts": "Sequence[str]"}


@cache
def members(owner: Any) -> dict[str, Any]:
    """Return the public methods, properties and fields of a class, including those of its base classes in raftq.

    The blocking classes are generated from the async classes, so their members are not repeated.
    """
    if not inspect.isclass(owner) or owner.__module__ == "raftq.client.sync":
        return {}
    found: dict[str, Any] = {}
    for base in (owner,) if issubclass(owner, Exception) else (owner, *reversed(owner.__mro__[1:])):
        if base.__module__.startswith("raftq.") and base.__name__ != "Model" and not _has_own_entry(base, owner):
            documented = re.findall(r"#:.*\n +self\.(\w+)\b[^,=]*=", inspect.getsource(base)) if _is_plain(base) else []
            for name in (*inspect.get_annotations(base), *documented, *vars(base)):
                if not name.startswith("_") and name not in INTERNAL.get(owner.__name__, ()):
                    found.setdefault(name, last_overload(base, name) or _member(base, name))
    return found


def everyday_members(owner: Any) -> dict[str, Any]:
    return {name: member for name, member in members(owner).items() if name not in FOR_TOOLS}


def _member(owner: type, name: str) -> Any:
    member = vars(owner).get(name)
    return member.func if isinstance(member, partial) else member  # see `guarded_method`


def _is_plain(owner: type) -> bool:
    """Return whether the attributes that the constructor sets and comments on are part of the public API."""
    return issubclass(owner, Exception) or owner.__name__ == "Recorder"


def _has_own_entry(base: type, owner: type) -> bool:
    return base is not owner and base.__name__ == "TaskCaller"


def last_overload(owner: type, name: str) -> Any:
    """Return the last overload of a protocol's method. It has the docstring, which the class itself does not keep."""
    method: Any = SimpleNamespace(__module__=owner.__module__, __qualname__=f"{owner.__qualname__}.{name}")
    last = next(reversed(typing.get_overloads(method)), None)
    return last if last is not None and last.__doc__ else None  # otherwise the implementation has the docstring


def data_types(listed: list[Any]) -> list[type]:
    """Return the structs and typed dicts that the listed classes take or return, and that are not listed themselves."""
    found = set()
    pending = list(listed)
    while pending:
        owner = pending.pop()
        methods = [getattr(member, "fget", member) for member in members(owner).values()]
        annotated = [method for method in methods if inspect.isfunction(method)] + [owner] * is_data(owner)
        for hint in (hint for each in annotated for hint in _hints(each)):
            for kind in _classes_in(hint):
                if is_data(kind) and kind not in listed and kind not in found:
                    found.add(kind)
                    pending.append(kind)
    return sorted(found, key=lambda kind: kind.__name__)


def _hints(annotated: Any) -> list[Any]:
    try:
        return list(typing.get_type_hints(annotated).values())
    except NameError:  # a name that is imported only for type checkers
        return []


def _classes_in(hint: Any) -> Iterator[Any]:
    yield hint
    for argument in typing.get_args(hint):
        yield from _classes_in(argument)


def is_data(kind: Any) -> bool:
    return (
        inspect.isclass(kind)
        and kind.__module__.startswith("raftq.")
        and issubclass(kind, msgspec.Struct | dict | tuple)
    )
