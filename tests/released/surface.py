"""Everything that programs, scripts and settings can name: `python -m tests.released.surface` prints a line for each.

`surface.txt` has the lines of the last release.
"""

import importlib
import inspect
from collections.abc import Iterator
from enum import Enum
from typing import Any

import click
import msgspec

from raftq.cli.commands import raftq
from raftq.node.exit_codes import Exit
from raftq.node.settings.config import Config
from raftq.testing import Server
from tests.storage.formats.real_node import Request, ask

#: Classes of `raftq` that only the client creates.
_OF_CLIENT = {"Consumer", "Delivery", "Queue", "Stream", "SyncDelivery", "SyncQueue", "SyncStream"}


def names() -> Iterator[str]:
    """Yield what Python programs import, with the parameters of each function."""
    for module in ("raftq", "raftq.testing"):
        exported = importlib.import_module(module)
        for name in getattr(exported, "__all__", ("Server",)):
            found = getattr(exported, name)
            yield f"{module}.{name}"
            if name not in _OF_CLIENT:
                yield from _parameters(f"{module}.{name}", found)
            if inspect.isclass(found):
                own = {one for base in found.__mro__ if base.__module__.startswith("raftq") for one in vars(base)}
                for member in (one for one in own if not one.startswith("_")):
                    yield f"{module}.{name}.{member}"
                    yield from _parameters(f"{module}.{name}.{member}", getattr(found, member))


def _parameters(name: str, called: Any) -> Iterator[str]:
    # The signature of an enum is the standard library's, and differs between versions of Python.
    if not callable(called) or (inspect.isclass(called) and issubclass(called, BaseException | Enum)):
        return
    try:
        parameters = inspect.signature(called).parameters.values()
    except ValueError:  # a builtin
        return
    for at, one in enumerate(parameters):
        if one.name == "self":
            continue
        place = "" if one.kind in (one.KEYWORD_ONLY, one.VAR_KEYWORD, one.VAR_POSITIONAL) else f"{at} "
        yield f"{name}({place}{one.name})"


def commands(path: str = "raftq", command: click.Command = raftq) -> Iterator[str]:
    yield path
    for parameter in command.params:
        yield from (f"{path} {option}" for option in [*parameter.opts, *parameter.secondary_opts])
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (found := command.get_command(context, name)) is not None:
                yield from commands(f"{path} {name}", found)


def served() -> Iterator[str]:
    """Yield routes with their fields, and metrics."""
    with Server() as server:
        port = int(server.url.rpartition(":")[2])
        _, described = ask(port, Request("GET", "/openapi.json"))
        for page in ("/metrics", "/metrics/detailed"):
            text = ask(port, Request("GET", page))[1].decode()
            yield from (f"{page} {line.split()[2]}" for line in text.splitlines() if line.startswith("# TYPE"))
    for path, methods in described["paths"].items():
        for method, route in methods.items():
            name = f"{method.upper()} {path}"
            yield name
            yield from (f"{name} {one['in']} {one['name']}" for one in route.get("parameters", ()) if "name" in one)
            given = {"takes": route.get("requestBody", {})}
            given |= {status: answer for status, answer in route["responses"].items() if status[0] == "2"}
            for what, content in given.items():
                schema = content.get("content", {}).get("application/json", {}).get("schema", {})
                yield from (f"{name} {what}{field}" for field in _fields(schema, described["components"]["schemas"]))


def _fields(schema: Any, schemas: dict[str, Any], above: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the path of each field that JSON of this schema can have."""
    if not isinstance(schema, dict):  # any value
        return
    if (reference := schema.get("$ref", "").rpartition("/")[2]) and reference not in above:
        yield from _fields(schemas[reference], schemas, (*above, reference))
    for part in [*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())]:
        yield from _fields(part, schemas, above)
    yield from (f"[]{field}" for field in _fields(schema.get("items"), schemas, above))
    for name, inner in schema.get("properties", {}).items():
        yield f" {name}"
        yield from (f" {name}{field}" for field in _fields(inner, schemas, above))


def surface() -> list[str]:
    """Return all lines, sorted."""
    settings = (f"setting {field.name}" for field in msgspec.structs.fields(Config))
    codes = (f"exit code {code.value} {code.name}" for code in Exit)
    return sorted({*names(), *commands(), *settings, *codes, *served()})


if __name__ == "__main__":
    print("\n".join(surface()))
