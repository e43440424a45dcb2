"""Reports statements that fold several ideas into one. `make check` runs it, because ruff has no such rules.

Usage: `python -m tools.folded_statements FOLDER...`. The exit code is 1 if there is a finding.
"""

import ast
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

PACKED = "packed assignment: give each value its own line"
NESTED = "nested conditional expression: use `if`, or name the inner value"
ACCUMULATED = "repeated target: write `x += y` or `x -= y`, but copy a shared list with `x = [*x, *y]`"


def findings(source: str) -> list[tuple[int, str]]:
    """Return the line number and the message of each folded statement."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Assign):
            if any(_is_packed(target, node.value) for target in node.targets):
                found.add((node.lineno, PACKED))
            if _is_accumulation(node):
                found.add((node.lineno, ACCUMULATED))
        elif isinstance(node, ast.IfExp) and _has_inner_conditional(node):
            found.add((node.lineno, NESTED))
    return sorted(found)


def _is_packed(targets: ast.expr, values: ast.expr) -> bool:
    if isinstance(values, ast.IfExp):
        return _is_packed(targets, values.body) or _is_packed(targets, values.orelse)
    if not isinstance(targets, ast.Tuple) or not isinstance(values, ast.Tuple):
        return False
    if any(isinstance(part, ast.Starred) for part in targets.elts + values.elts):
        return False
    return not _is_simultaneous(targets.elts, values.elts)


def _is_simultaneous(targets: list[ast.expr], values: list[ast.expr]) -> bool:
    """Return whether a value reads an earlier target, as in a swap. Separate lines would then give another result."""
    earlier_targets: set[str] = set()
    for target, value in zip(targets, values, strict=False):
        if any(ast.unparse(part) in earlier_targets for part in ast.walk(value)):
            return True
        earlier_targets.add(ast.unparse(target))
    return False


def _is_accumulation(assignment: ast.Assign) -> bool:
    """Return whether the statement is `x = x + y` or `x = x - y`.

    Other operators are left alone: `x = x | y` copies a set or a dictionary, which `x |= y` would change in place.
    """
    value = assignment.value
    if len(assignment.targets) > 1 or not isinstance(value, ast.BinOp):
        return False
    return isinstance(value.op, ast.Add | ast.Sub) and ast.unparse(value.left) == ast.unparse(assignment.targets[0])


def _has_inner_conditional(outer: ast.IfExp) -> bool:
    return any(isinstance(part, ast.IfExp) and part is not outer for part in ast.walk(outer))


def _python_files(folder: str) -> Iterator[Path]:
    for parent, _, names in os.walk(folder, followlinks=True):  # `src/raftq/` links to the packages
        yield from (Path(parent, name) for name in names if name.endswith(".py"))


def main(folders: Sequence[str]) -> int:
    problems = []
    for folder in folders:
        paths = sorted(_python_files(folder))
        if not paths:
            problems.append(f"{folder}: there is no Python file in this folder")
        for path in paths:
            problems += [f"{path}:{line}: {message}" for line, message in findings(path.read_text(encoding="utf-8"))]
    for problem in problems:
        print(problem)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
