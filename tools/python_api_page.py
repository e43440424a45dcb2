"""Generates the list items of docs/python-api.md, for `make docs`. A test checks that the page is up to date.

The page decides which names stand under which heading. The link, the signature and the text of each come from the code.
"""

from __future__ import annotations

import inspect
import pkgutil
import re
import sys
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from docs.site.public_names import ENTRY, TYPE_ALIASES, data_types, is_data, members
from tools.docs_tables import replace_table

ROOT = Path(__file__).resolve().parents[1]
PAGE = "python-api.md"
_struct_fields = cache(msgspec.structs.fields)


def generate(page: str) -> str:
    """Return the page with its list items rewritten, and with the types that the listed names take or return."""
    listed = [pkgutil.resolve_name(name) for name, _ in ENTRY.findall(page)]
    others = "\n".join(_item(kind.__name__, kind) for kind in data_types(listed))
    return replace_table(ENTRY.sub(lambda found: entry(found[1]), page), "other types", others)


def entry(name: str) -> str:
    """Return the list item of a class or a function, given its full name."""
    return _item(name, pkgutil.resolve_name(name))


def _item(name: str, value: Any) -> str:
    source = Path(inspect.getfile(inspect.unwrap(value))).resolve().relative_to(ROOT).as_posix()
    link = f"[`{name}`](../{source})"
    if not inspect.isclass(value):
        prefix = "`async` " if inspect.iscoroutinefunction(value) else ""
        return f"- {prefix}{link}`{_signature(value)}`: {_summary(value)}"
    if value.__module__ == "raftq.client.sync":
        return f"- {link}: The blocking form of `{value.__orig_bases__[0].__args__[0].__name__}`."
    if issubclass(value, Exception) and value.__base__ is not Exception:
        link += f" (a `{value.__bases__[0].__name__}`)"
    elif "Args:" in (value.__doc__ or "") and not is_data(value):  # programs create the other classes only indirectly
        link += f"`{_signature(value.__init__).removesuffix(' -> None')}`"
    lines, fields = [], []
    found = members(value)
    # The order of a struct's fields is the order of its positional arguments.
    ordered = {name: found[name] for name in getattr(value, "__struct_fields__", ()) if name in found} | found
    for member_name, member in ordered.items():
        if inspect.isfunction(member):
            prefix = "async " if inspect.iscoroutinefunction(member) else ""
            lines.append(f"  - `{prefix}{member_name}{_signature(member)}`: {_summary(member)}")
        elif isinstance(member, property):
            lines.append(f"  - `{member_name}: {_type(member.fget.__annotations__['return'])}`: {_summary(member)}")
        else:
            fields.append(f"`{_field(value, member_name)}`")
    return "\n".join(
        [f"- {link}: {_summary(value)}", *([f"  - Fields: {', '.join(fields)}"] if fields else []), *lines]
    )


def _summary(value: Any) -> str:
    """Return the first sentence of the docstring."""
    paragraph = " ".join(inspect.cleandoc(value.__doc__ or "").partition("\n\n")[0].split())
    return re.split(r"(?<=\.) (?=[A-Z`\d])", paragraph)[0]


def _signature(function: Any) -> str:
    signature = inspect.signature(function)
    parameters = [
        each.replace(annotation=_Text(_type(each.annotation))) if each.annotation is not each.empty else each
        for each in signature.parameters.values()
        if each.name not in ("self", "cls")
    ]
    returned = _type(signature.return_annotation)
    if inspect.unwrap(function) is not function and returned.startswith(("Iterator[", "AsyncIterator[")):
        returned = returned.replace("Iterator", "ContextManager", 1)  # the annotation is that of the generator
    text = re.sub(r"<\w+\.(\w+): \w+>", r"\1", str(inspect.Signature(parameters)))  # the name of an enum's member
    return f"{text} -> {returned}"


def _field(owner: Any, name: str) -> str:
    """Return the name and type of a field, and its default if programs create the struct themselves."""
    annotation = next(filter(None, (inspect.get_annotations(base).get(name) for base in owner.__mro__)), None)
    text = f"{name}: {_type(annotation)}" if annotation else name
    if issubclass(owner, msgspec.Struct) and not hasattr(owner, "keys"):
        for field in _struct_fields(owner):
            if field.name == name and not field.required:
                default = field.default_factory() if callable(field.default_factory) else field.default
                text += f" = {default!r}"
    return text


def _type(annotation: Any) -> str:
    """Return the annotation as the source spells it, but without validation limits."""
    text = getattr(annotation, "__forward_arg__", annotation)
    assert isinstance(text, str), f"{annotation}: its module needs `from __future__ import annotations`"
    text = re.sub(r"Annotated\[(.*?), Meta\(.*?\)\]", r"\1", text)
    return re.sub(r"(?<!')\b\w+", lambda word: TYPE_ALIASES.get(word[0]) or word[0], text)


class _Text(str):
    """A string that a signature prints without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def main(folder: Path) -> None:
    page = folder / PAGE
    page.write_text(generate(page.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
