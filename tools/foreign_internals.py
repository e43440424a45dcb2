"""Reports where the use of other code's internals differs from `foreign_internals.toml`. `make check` runs it.

It finds private names that raftq does not define, private names in `getattr` and its relatives, and calls that read
frames or replace a part of pickle. It misses names without an underscore, and those that raftq defines too.

Usage: `python -m tools.foreign_internals`, in the root of the repository. The exit code is 1 if there is a difference.
"""

import ast
import re
import sys
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

LIST = Path("tools/foreign_internals.toml")
PARTS = ("api", "node", "replication", "storage", "src/raftq")

_PRIVATE = re.compile(r"_[a-zA-Z]\w*|__pydantic_\w+")
_DOCUMENTED = {"_asdict", "_exit", "_field_defaults", "_fields", "_make", "_replace"}
_INSPECTING = {
    "Pickler",
    "core_schema",
    "currentframe",
    "f_globals",
    "f_locals",
    "get_referents",
    "getgeneratorlocals",
    "pythonapi",
    "walk_stack",
}


def uses(sources: Mapping[str, str]) -> dict[str, set[str]]:
    """Return the foreign names of each file that has some. sources: the text of all files, by their paths."""
    defined = set(_DOCUMENTED)
    accessed = {}
    certain = {}
    for path, source in sources.items():
        nodes = list(ast.walk(ast.parse(source)))
        defined.update(_definitions(nodes))
        accessed[path] = set(_private_attributes(nodes))
        certain[path] = set(_inspections(nodes))

    found = {path: (accessed[path] - defined) | certain[path] for path in sources}
    return {path: names for path, names in found.items() if names}


def _definitions(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                yield name


def _private_attributes(nodes: list[ast.AST]) -> Iterator[str]:
    return (node.attr for node in nodes if isinstance(node, ast.Attribute) and _PRIVATE.fullmatch(node.attr))


def _inspections(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield the names that count even if raftq defines them too."""
    for node in nodes:
        match node:
            case ast.Attribute(attr=name) if name in _INSPECTING:
                yield name
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(str(name)), *_]):
                if _PRIVATE.fullmatch(name) and name not in _DOCUMENTED:
                    yield name
            case ast.ImportFrom(str(module), aliases) if not module.startswith("raftq"):
                yield from (each.name for each in aliases if each.name[0] == "_" or each.name in _INSPECTING)


def differences(found: Mapping[str, set[str]], listed: Mapping[str, Any]) -> Iterator[str]:
    for path in sorted({*found, *listed}):
        entry = listed.get(path, {})
        names = found.get(path, set())
        listed_names = set(entry.get("names", ()))

        if added := sorted(names - listed_names):
            yield f"{path} now relies on {', '.join(added)}: use a documented interface, or explain it in {LIST}"
        if removed := sorted(listed_names - names):
            yield f"{path} no longer uses {', '.join(removed)}: remove that from {LIST}"
        if path in listed and not entry.get("reason", "").strip():
            yield f"{path} has no reason in {LIST}"


def main() -> int:
    # `rglob` does not follow the symlinks of src/raftq, so each file appears once.
    paths = [path for part in PARTS for path in Path(part).rglob("*.py")]
    found = uses({path.as_posix(): path.read_text(encoding="utf-8") for path in paths})

    lines = list(differences(found, tomllib.loads(LIST.read_text(encoding="utf-8"))))
    for line in lines:
        print(line)
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main())
