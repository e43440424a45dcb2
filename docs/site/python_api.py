"""Expands `docs/python-api.md` into the API reference of the site.

On GitHub, that page lists each public name with a link to its source. On the site, each list item is replaced by the
docstrings of that name, which Sphinx's autodoc reads.
"""

from __future__ import annotations

import builtins
import inspect
import pkgutil
import re
import textwrap
import typing
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import msgspec

import raftq
from raftq import requests

#: A list item of the page: the full name, and the link to its source.
ENTRY = re.compile(r"^- \[`(raftq[\w.]+)`\]\(([^)]+)\).*(?:\n  .*)*", re.MULTILINE)
_EXPORTED = "|".join(raftq.__all__)
#: Members without an underscore that only raftq itself uses.
INTERNAL = {
    "AsyncClient": {"namespace", "arguments", "producer", "leases"},
    "Consumer": {"serve", "suspend_prefetch", "resume_prefetch", "release_prefetched", "close_soon"},
    "Delivery": {"take", "lose", "work_in", "ack_with_others", "acked", "acked_without_result", "circuit_breaker_open"},
    "Patience": {"delays"},
    "RaftqBackend": {"supports_defer", "supports_async_task", "supports_priority"},
    "RecordedMessage": {"delivery"},
    "Recorder": {"running", "record", "transacted"},
    "Stream": {"ask"},
    "Subscription": {"take", "fail"},
    "Worker": {"child_program"},
}
#: Types with validation limits, such as `Delay`, are shown as their plain type.
TYPE_ALIASES = {
    name: getattr(alias.__origin__, "__name__", "")
    for name, alias in vars(requests).items()
    if typing.get_origin(alias) is typing.Annotated
} | {"Receipts": "Sequence[str]"}


def members(owner: Any) -> dict[str, Any]:
    """Return the public methods, properties and fields of a class, including those of its base classes in raftq.

    The blocking classes are generated from the async classes, so their members are not repeated.
    """
    if not inspect.isclass(owner) or owner.__module__ == "raftq.client.sync":
        return {}
    found: dict[str, Any] = {}
    for base in (owner,) if issubclass(owner, Exception) else (owner, *reversed(owner.__mro__[1:])):
        if base.__module__.startswith("raftq.") and base.__name__ != "Model":
            documented = re.findall(r"#:.*\n +self\.(\w+)\b[^,=]*=", inspect.getsource(base)) if _is_plain(base) else []
            for name in (*inspect.get_annotations(base), *documented, *vars(base)):
                if not name.startswith("_") and name not in INTERNAL.get(owner.__name__, ()):
                    found.setdefault(name, _last_overload(base, name) or vars(base).get(name))
    return found


def _is_plain(owner: type) -> bool:
    """Return whether the attributes that the constructor sets and comments on are part of the public API."""
    return issubclass(owner, Exception) or owner.__name__ == "Recorder"


def _last_overload(owner: type, name: str) -> Any:
    """Return the last overload of a protocol's method. It has the docstring, which the class itself does not keep."""
    method: Any = SimpleNamespace(__module__=owner.__module__, __qualname__=f"{owner.__qualname__}.{name}")
    last = next(reversed(typing.get_overloads(method)), None)
    return last if last is not None and last.__doc__ else None  # otherwise the implementation has the docstring


def data_types(listed: list[Any]) -> list[type]:
    """Return the structs and typed dicts that the listed classes take or return, and that are not listed themselves."""
    found, pending = set(), list(listed)
    while pending:
        owner = pending.pop()
        methods = [getattr(member, "fget", member) for member in members(owner).values()]
        annotated = [method for method in methods if inspect.isfunction(method)] + [owner] * _is_data(owner)
        for hint in (hint for each in annotated for hint in _hints(each)):
            for kind in _classes_in(hint):
                if _is_data(kind) and kind not in listed and kind not in found:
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


def _is_data(kind: Any) -> bool:
    return (
        inspect.isclass(kind)
        and kind.__module__.startswith("raftq.")
        and issubclass(kind, msgspec.Struct | dict | tuple)
    )


def expand(page: str) -> str:
    """Replace each list item by its autodoc directive, and append the types that the listed names use."""
    listed = [pkgutil.resolve_name(name) for name, _ in ENTRY.findall(page)]
    others = [_directive(f"{kind.__module__}.{kind.__name__}") for kind in data_types(listed)]
    return ENTRY.sub(lambda entry: _directive(entry[1]), page) + "".join(others)


def _directive(name: str) -> str:
    owner = pkgutil.resolve_name(name)
    if not inspect.isclass(owner):
        return f"\n```{{eval-rst}}\n.. autofunction:: {name}\n```\n"
    is_exception = issubclass(owner, Exception)
    lines = [f".. autoexception:: {name}\n   :show-inheritance:" if is_exception else f".. autoclass:: {name}"]
    for member_name, member in members(owner).items():
        if inspect.isfunction(member) and _last_overload(owner, member_name):
            lines.append(textwrap.indent(_overloaded_method(member), "   "))
        else:
            kind = "method" if inspect.isfunction(member) else "property" if hasattr(member, "fget") else "attribute"
            lines.append(f"   .. auto{kind}:: {member_name}")
    return "\n```{eval-rst}\n" + "\n\n".join(lines) + "\n```\n"


def _overloaded_method(method: Any) -> str:
    """Describe the method once. Autodoc would print each of its overloads, which differ only for type checkers."""
    parameters = list(inspect.signature(method).parameters.values())[1:]
    signature = inspect.Signature([parameter.replace(annotation=parameter.empty) for parameter in parameters])
    text = "\n".join(_to_rst(inspect.getdoc(method) or ""))
    option = "   :async:\n" if inspect.iscoroutinefunction(method) else ""
    return f".. py:method:: {method.__name__}{signature}\n{option}\n{textwrap.indent(text, '   ')}"


def _to_rst(docstring: str) -> list[str]:
    """Convert the sections `Args:` and `Raises:` to reStructuredText."""
    from sphinx.ext.napoleon import GoogleDocstring  # imported lazily, since the tests use this module without Sphinx

    text = "\n".join(map(_link_classes, GoogleDocstring(docstring).lines()))
    return re.sub(rf"^:raises ({_EXPORTED}):", r":raises ~raftq.\1:", text, flags=re.MULTILINE).split("\n")


def _link_classes(line: str) -> str:
    """Turn the exported classes that a line names in backticks, such as `Queue.enqueue`, into links."""
    line = re.sub(rf"(?<![`:])`((?:{_EXPORTED})(?:\.\w+)?)`", r":py:obj:`\1 <raftq.\1>`", line)
    return line.replace("`HandlerFunction`", ":py:class:`.HandlerFunction`")


def _process_docstring(_app: Any, what: str, _name: str, _value: Any, _options: Any, lines: list[str]) -> None:
    # Napoleon would take the text before a colon in the description of a field for its type.
    lines[:] = map(_link_classes, lines) if what in ("attribute", "property") else _to_rst("\n".join(lines))


def _process_signature(_app: Any, what: str, _name: str, value: Any, *_: Any) -> tuple[str, None] | None:
    """Show a constructor only for the classes that programs create themselves, and the fields of a struct only once."""
    if what not in ("class", "exception") or issubclass(value, dict) or value.__init__ is Exception.__init__:
        return None
    if issubclass(value, msgspec.Struct) and not hasattr(value, "keys"):
        parameters = inspect.signature(value).parameters.values()
        plain = [parameter.replace(annotation=parameter.empty) for parameter in parameters]
        return str(inspect.Signature(plain)).replace("<factory>", "..."), None
    return None if "Args:" in (value.__doc__ or "") else ("", None)


def _hide_fields_in_contents(_app: Any, _domain: str, kind: str, content: Any) -> None:
    content.parent["no-contents-entry"] = kind in ("attribute", "property")


def _unlink_builtins(_app: Any, doctree: Any) -> None:
    """Sphinx would link a type such as `bytes` to a field of the same name."""
    for reference in list(doctree.findall(lambda node: node.tagname == "pending_xref")):
        if reference.get("refdomain") == "py" and hasattr(builtins, reference["reftarget"]):
            reference.attributes.pop("refspecific", None)


def setup(app: Any) -> None:
    app.setup_extension("sphinx.ext.autodoc")
    app.connect("autodoc-process-docstring", _process_docstring)
    app.connect("autodoc-process-signature", _process_signature)
    app.connect("doctree-read", _unlink_builtins)
    app.connect("object-description-transform", _hide_fields_in_contents)
