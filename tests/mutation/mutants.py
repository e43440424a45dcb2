"""Gets mutants from mutmut, and plants them in the memory of a process. No source file is ever written."""

import ast
import difflib
import inspect
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from importlib import import_module
from pathlib import Path
from types import ModuleType

import libcst
from mutmut.mutation.file_mutation import Mutation, create_mutations, deep_replace

PACKAGE = Path("src/raftq")
_FUNCTION = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass
class Mutant:
    area: str
    path: Path
    tree: ast.Module
    mutation: Mutation

    @property
    def name(self) -> str:
        return f"{self.path.relative_to(PACKAGE)}:{self.mutation.source_span.start_line}"

    @property
    def module(self) -> ModuleType:
        """Imported late, because Django's modules need the settings of their tests."""
        return import_module(".".join(self.path.with_suffix("").parts[1:]).removesuffix(".__init__"))

    @property
    def lines(self) -> range:
        """A test must execute one of these lines to notice the mutant."""
        statement = self._statements[-1]
        function = [each for each in self._statements if isinstance(each, _FUNCTION)][-1]
        # The default of a parameter is on no executed line. A hook is installed only by the first test that needs it.
        if statement is function or any(isinstance(each, _FUNCTION) for each in function.body):
            return range(function.lineno, function.end_lineno + 1)
        return range(statement.lineno, self.mutation.source_span.end_line + 1)

    def diff(self) -> str:
        lines = difflib.ndiff(self._original.splitlines(), self._mutated.splitlines())
        return "\n".join(f"    {line[0]} {line[1:].strip()}" for line in lines if line[0] in "+-")

    def plant(self) -> None:
        self._replace_function(self._mutated)

    def plant_original(self) -> None:
        """For the control run, which shows that planting alone fails no test."""
        self._replace_function(self._original)

    @cached_property
    def _statements(self) -> list[ast.stmt]:
        """The statements around the mutation, from the outside in."""
        line = self.mutation.source_span.start_line
        statements = [node for node in ast.walk(self.tree) if isinstance(node, ast.stmt)]
        return [node for node in statements if node.lineno <= line <= node.end_lineno]

    @property
    def _original(self) -> str:
        return libcst.Module([self.mutation.contained_by_top_level_function]).code

    @property
    def _mutated(self) -> str:
        mutation = self.mutation
        function = deep_replace(mutation.contained_by_top_level_function, mutation.original_node, mutation.mutated_node)
        return libcst.Module([function]).code

    def _replace_function(self, source: str) -> None:
        """Change the function object in place, because other modules and tables already refer to it."""
        name = self.mutation.contained_by_top_level_function.name.value
        owner = self.module
        if isinstance(self._statements[0], ast.ClassDef):
            owner = getattr(owner, self._statements[0].name)
        old = vars(owner)[name]
        for attribute in "fget", "func":  # properties
            old = getattr(old, attribute, old)
        old = inspect.unwrap(old)
        names = dict(vars(self.module))
        exec("class Holder:\n" + textwrap.indent(source, "    "), names)  # noqa: S102 - super() needs a class
        new = vars(names["Holder"])[name]
        old.__code__ = new.__code__
        old.__defaults__ = new.__defaults__
        old.__kwdefaults__ = new.__kwdefaults__


def mutants_of(area: str, path: Path) -> Iterator[Mutant]:
    """Yield the mutants within the functions of a file, except for those in a call of a logger."""
    source = path.read_text()
    tree = ast.parse(source)
    lines = source.splitlines()
    mutable = set(range(1, len(lines) + 1))
    for node in ast.walk(tree):
        for decorator in getattr(node, "decorator_list", ()):  # mutmut would skip a decorated function
            for index in range(decorator.lineno - 1, decorator.end_lineno):
                lines[index] = ""
        if isinstance(node, ast.Expr) and lines[node.lineno - 1].lstrip().startswith(("_log.", "_logger.")):
            mutable -= set(range(node.lineno, node.end_lineno + 1))
    _, mutations, _, _ = create_mutations(str(path), "\n".join(lines) + "\n", mutable)
    for mutation in mutations:
        if isinstance(mutation.contained_by_top_level_function, libcst.FunctionDef):
            yield Mutant(area, path, tree, mutation)
