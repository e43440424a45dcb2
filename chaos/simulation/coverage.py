"""Measures branch coverage of the replication engine in simulated runs, with counters added to its source at import.

A branch is the body of a function, an `if`, an `else`, a loop or an exception handler. It is named
`module:line condition`.
"""

import ast
from importlib.util import find_spec
from pathlib import Path

#: How often each branch was executed, indexed by branch number.
hits: list[int] = []
#: Name of each branch, indexed by branch number.
branches: list[str] = []


def modules() -> list[str]:
    """Return the names of the replication engine's modules, except for the network code, which the
    simulator replaces.
    """
    engine = find_spec("raftq.replication")
    assert engine is not None
    assert engine.submodule_search_locations is not None
    folder = Path(engine.submodule_search_locations[0])
    paths = (path.relative_to(folder) for path in sorted(folder.rglob("*.py")) if path.name != "__init__.py")
    return [".".join([engine.name, *path.with_suffix("").parts]) for path in paths if path.parts[0] != "network"]


def add_counters(name: str, tree: ast.Module) -> ast.Module:
    """Add a hit counter to each branch of the module. This is an `import_hook.TreeTransformer`."""
    module = name.rpartition(".")[2]
    _BranchInstrumenter(module).visit(tree)
    after = next(index for index, node in enumerate(tree.body) if not _must_stay_first(node))
    tree.body.insert(after, ast.parse(f"from {__name__} import hits as __hits__").body[0])
    return tree


def hit_counts() -> dict[str, int]:
    """Return branch name -> number of executions since the last `reset`."""
    return dict(zip(branches, hits, strict=True))


def reset() -> None:
    hits[:] = [0] * len(hits)


def _must_stay_first(node: ast.stmt) -> bool:
    """Return whether the statement must stay first: the docstring, or an import from `__future__`."""
    return (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)) or (
        isinstance(node, ast.ImportFrom) and node.module == "__future__"
    )


class _BranchInstrumenter(ast.NodeVisitor):
    def __init__(self, module: str) -> None:
        self._module = module
        self._function_names: list[str] = []

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        if not any(isinstance(base, ast.Name) and base.id == "Protocol" for base in node.bases):
            self.generic_visit(node)

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        self._function_names.append(node.name)
        self.generic_visit(node)
        docstring = isinstance(node.body[0], ast.Expr) and isinstance(node.body[0].value, ast.Constant)
        self._add_counter(node.body, node.lineno, "", 1 if docstring else 0)
        self._function_names.pop()

    visit_AsyncFunctionDef = visit_FunctionDef  # noqa: N815

    def visit_If(self, node: ast.If) -> None:
        self.generic_visit(node)
        if not self._function_names:
            return
        condition = f"if {ast.unparse(node.test)}"
        elif_follows = len(node.orelse) == 1 and isinstance(node.orelse[0], ast.If)
        self._add_counter(node.body, node.lineno, condition)
        if node.orelse and not elif_follows:
            self._add_counter(node.orelse, node.orelse[0].lineno, f"else of {condition}")

    def visit_For(self, node: ast.For) -> None:
        self.generic_visit(node)
        self._add_counter(node.body, node.lineno, f"for {ast.unparse(node.target)} in {ast.unparse(node.iter)}")

    def visit_While(self, node: ast.While) -> None:
        self.generic_visit(node)
        self._add_counter(node.body, node.lineno, f"while {ast.unparse(node.test)}")

    def visit_ExceptHandler(self, node: ast.ExceptHandler) -> None:
        self.generic_visit(node)
        self._add_counter(node.body, node.lineno, f"except {ast.unparse(node.type) if node.type else ''}")

    def _add_counter(self, body: list[ast.stmt], line: int, condition: str, index: int = 0) -> None:
        function = ".".join(self._function_names)
        branches.append(f"{self._module}:{line} {function} {condition}".rstrip())
        hits.append(0)
        body.insert(index, ast.parse(f"__hits__[{len(hits) - 1}] += 1").body[0])
