"""Expands `docs/reference/python-api.md` into the API reference of the site.

On GitHub, that page lists each public name with its signature and one line. On the site, each list item is replaced by
the docstrings of that name, which Sphinx's autodoc reads.
"""

import builtins
import inspect
import pkgutil
import re
import textwrap
from typing import Any

import msgspec
from public_names import ENTRY, FOR_TOOLS, TYPE_ALIASES, data_types, everyday_members, last_overload

import raftq

__all__ = ["TYPE_ALIASES", "expand", "expand_types", "setup"]

_EXPORTED = "|".join(raftq.__all__)


def expand(page: str) -> str:
    """Replace each list item by its autodoc directive."""
    return ENTRY.sub(lambda entry: _directive(entry[1]), page)


def expand_types(types_page: str, page: str) -> str:
    """Describe the calls for tools, and the types that the names of `page` use."""
    methods = "\n\n".join(f".. automethod:: raftq.AsyncClient.{name}" for name in FOR_TOOLS)
    calls = f"```{{eval-rst}}\n{methods}\n```"
    types_page = re.sub(r"(?s)<!-- calls for tools.*<!-- end of calls for tools -->", calls, types_page)

    listed = [pkgutil.resolve_name(name) for name, _ in ENTRY.findall(page)]
    others = [_directive(f"{kind.__module__}.{kind.__name__}") for kind in data_types(listed)]
    return types_page.partition("<!-- other types")[0] + "".join(others)


def _directive(name: str) -> str:
    owner = pkgutil.resolve_name(name)
    if not inspect.isclass(owner):
        return f"\n```{{eval-rst}}\n.. autofunction:: {name}\n```\n"
    is_exception = issubclass(owner, Exception)
    lines = [f".. autoexception:: {name}\n   :show-inheritance:" if is_exception else f".. autoclass:: {name}"]
    for member_name, member in everyday_members(owner).items():
        if inspect.isfunction(member) and last_overload(owner, member_name):
            lines.append(textwrap.indent(_overloaded_method(member), "   "))
        else:
            kind = "property" if hasattr(member, "fget") else "attribute"
            if inspect.isfunction(member):
                kind = "method"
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
