"""An import hook that rewrites the source of modules as they are imported, for mutation tests and branch coverage.

Text transformers (mutations) run first, then syntax tree transformers (branch counters). A module that is already
imported cannot be changed.
"""

import ast
import importlib.abc
import importlib.machinery
import sys
from collections.abc import Callable, Mapping, Sequence
from types import CodeType, ModuleType

#: Rewrites the source text of a module. Raises ValueError if its edit does not apply to that source.
SourceTransformer = Callable[[str], str]
#: Rewrites the syntax tree of a module. The first argument is the module's name.
TreeTransformer = Callable[[str, ast.Module], ast.Module]


def install(sources: Mapping[str, SourceTransformer], trees: Mapping[str, TreeTransformer] | None = None) -> None:
    """Install the hook, so that this process applies the transformers, keyed by module name, when it imports those
    modules.
    """
    changed = {*sources, *(trees or {})}
    imported = sorted(name for name in changed if name in sys.modules)
    if imported:
        raise RuntimeError(f"{', '.join(imported)} is imported already: change its source earlier")
    sys.meta_path.insert(0, _Finder(dict(sources), dict(trees or {})))


class _Finder(importlib.abc.MetaPathFinder):
    def __init__(self, sources: dict[str, SourceTransformer], trees: dict[str, TreeTransformer]) -> None:
        self._sources = sources
        self._trees = trees

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname not in self._sources and fullname not in self._trees:
            return None
        spec = importlib.machinery.PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.origin is not None:
            spec.loader = _Loader(fullname, spec.origin, self._sources.get(fullname), self._trees.get(fullname))
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, source: SourceTransformer | None, tree: TreeTransformer | None) -> None:
        super().__init__(name, path)
        self._source = source
        self._tree = tree

    def get_code(self, fullname: str) -> CodeType:
        """Compile the changed source. Cached bytecode is neither read nor written."""
        text = self.get_source(fullname)
        assert text is not None
        if self._source is not None:
            text = self._source(text)
        tree = ast.parse(text, self.path)
        if self._tree is not None:
            tree = ast.fix_missing_locations(self._tree(fullname, tree))
        code = compile(tree, self.path, "exec", dont_inherit=True)
        assert isinstance(code, CodeType)
        return code
