"""Generates the list items of docs/reference/python-api.md, for `make docs`. A test checks that the page is up to date.

The page decides which names stand under which heading. The link, the signature and the text of each come from the code.
"""

import inspect
import pkgutil
import re
import sys
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, is_typeddict

import msgspec

from docs.site.public_names import ENTRY, FOR_TOOLS, TYPE_ALIASES, data_types, everyday_members, is_data, members
from raftq import AsyncClient
from tools.docs_tables import replace_table

ROOT = Path(__file__).resolve().parents[1]
PAGE = "reference/python-api.md"
TYPES_PAGE = ROOT / "src/raftq/client/TYPES.md"
LINE_CHARACTERS = 100
_struct_fields = cache(msgspec.structs.fields)


def generate(page: str) -> str:
    """Return the page with its list items rewritten."""
    return ENTRY.sub(lambda found: entry(found[1]), page)


def generate_types(types_page: str, page: str) -> str:
    """Return the second page, with the calls for tools and the types that the names of `page` take or return."""
    methods = [getattr(AsyncClient, name) for name in FOR_TOOLS]
    stubs = "\n\n".join(f"{_comment(method)}\n{_definition(method.__name__, method)}" for method in methods)
    types_page = replace_table(types_page, "calls for tools", f"```pyi\n{stubs}\n```")

    listed = [pkgutil.resolve_name(name) for name, _ in ENTRY.findall(page)]
    others = "\n".join(_other_type(kind) for kind in data_types(listed))
    return replace_table(types_page, "other types", others.replace("](../../", "](../../../"))


def entry(name: str) -> str:
    """Return the list item of a class or a function, given its full name."""
    return _item(name, pkgutil.resolve_name(name))


def _other_type(kind: Any) -> str:
    """Return the list item of a type that is not exported. A response gets only the names of its fields."""
    is_response = issubclass(kind, msgspec.Struct) and hasattr(kind, "keys")
    if not is_response:
        return _item(kind.__name__, kind)
    return f"- {_link(kind.__name__, kind)}: " + ", ".join(f"`{name}`" for name in members(kind))


def _link(name: str, value: Any) -> str:
    source = Path(inspect.getfile(inspect.unwrap(value))).resolve().relative_to(ROOT).as_posix()
    return f"[`{name}`](../../{source})"


def _item(name: str, value: Any) -> str:
    link = _link(name, value)
    if value.__module__ == "raftq.client.sync":
        return f"- {link}: The blocking form of `{value.__orig_bases__[0].__args__[0].__name__}`."
    if inspect.isclass(value) and issubclass(value, Exception) and value.__base__ is not Exception:
        link += f" (a `{value.__bases__[0].__name__}`)"
    if is_typeddict(value):
        link += " (a `dict` with these keys)"
    stub = _class_stub(value) if inspect.isclass(value) else _definition(value.__name__, value)
    return f"- {link}: {_summary(value)}" + (textwrap.indent(f"\n\n```pyi\n{stub}\n```", "  ") if stub else "")


def _class_stub(owner: Any) -> str:
    """Return the fields, the constructor and the methods of a class, laid out as in a stub file."""
    fields = []
    methods = []
    if "Args:" in (owner.__doc__ or "") and not is_data(owner):  # programs create the other classes only indirectly
        methods.append(_definition("__init__", owner.__init__))
    found = everyday_members(owner)
    # The order of a struct's fields is the order of its positional arguments.
    ordered = {name: found[name] for name in getattr(owner, "__struct_fields__", ()) if name in found} | found
    for name, member in ordered.items():
        if inspect.isfunction(member):
            methods.append(f"{_comment(member)}\n{_definition(name, member)}")
        elif isinstance(member, property):
            methods.append(f"{_comment(member)}\n{name}: {_type(_as_written(member.fget)['return'])}")
        else:
            fields.append(_field(owner, name))
    return "\n\n".join(filter(None, ["\n".join(fields), *methods]))


def _comment(value: Any) -> str:
    return textwrap.fill(_summary(value), LINE_CHARACTERS, initial_indent="# ", subsequent_indent="# ")


def _summary(value: Any) -> str:
    """Return the first sentence of the docstring."""
    paragraph = " ".join(inspect.cleandoc(value.__doc__ or "").partition("\n\n")[0].split())
    return re.split(r"(?<=\.) (?=[A-Z`\d])", paragraph)[0]


def _definition(name: str, function: Any) -> str:
    """Return the signature on one line if it fits, and otherwise with one line for each parameter."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parameters: list[str] = []
    for each in signature.parameters.values():
        if each.kind is each.KEYWORD_ONLY and not any(text.startswith("*") for text in parameters):
            parameters.append("*")
        if each.name not in ("self", "cls"):
            typed = each if each.annotation is each.empty else each.replace(annotation=_Text(_type(each.annotation)))
            parameters.append(re.sub(r"<\w+\.(\w+): \w+>", r"\1", str(typed)))  # the name of an enum's member
            if each.kind is each.POSITIONAL_ONLY:
                parameters = [*(text for text in parameters if text != "/"), "/"]
    returned = _type(signature.return_annotation)
    if inspect.unwrap(function) is not function and returned.startswith(("Iterator[", "AsyncIterator[")):
        returned = returned.replace("Iterator", "ContextManager", 1)  # the annotation describes the generator
    start = f"{'async ' if inspect.iscoroutinefunction(function) else ''}def {name}("
    end = f") -> {returned}"
    line = start + ", ".join(parameters) + end
    return line if len(line) <= LINE_CHARACTERS else "\n".join([start, *(f"    {text}," for text in parameters), end])


def _field(owner: Any, name: str) -> str:
    """Return the name and type of a field, and its default if programs create the struct themselves."""
    annotation = next(filter(None, (_as_written(base).get(name) for base in owner.__mro__)), None)
    text = f"{name}: {_type(annotation, vars(sys.modules[owner.__module__]))}" if annotation else name
    if issubclass(owner, msgspec.Struct) and not hasattr(owner, "keys"):
        for field in _struct_fields(owner):
            if field.name == name and not field.required:
                default = field.default_factory() if callable(field.default_factory) else field.default
                text += f" = {default!r}"
    return text


def _as_written(annotated: Any) -> dict[str, str]:
    return get_annotations(annotated, format=Format.STRING)


def _type(annotation: str, names: Mapping[str, Any] = {}) -> str:
    """Return the annotation as the source spells it, but without validation limits.

    `names` are the globals of its module, in which a class may have the name of an alias.
    """
    aliases = {name: plain for name, plain in TYPE_ALIASES.items() if not inspect.isclass(names.get(name))}
    text = re.sub(r"Annotated\[(.*?), Meta\(.*?\)\]", r"\1", annotation)
    return re.sub(r"(?<!')\b\w+", lambda word: aliases.get(word[0]) or word[0], text)


class _Text(str):
    """A string that a signature prints without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def main(folder: Path) -> None:
    page = folder / PAGE
    text = generate(page.read_text(encoding="utf-8"))
    page.write_text(text, encoding="utf-8")
    TYPES_PAGE.write_text(generate_types(TYPES_PAGE.read_text(encoding="utf-8"), text), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
