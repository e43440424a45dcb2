"""Finds the signatures that a call of a decorated function must fit, without making the call.

`inspect.signature` shows only the innermost function, although a decorator may add, remove or rename arguments.
"""

import ast
import inspect
import textwrap
from annotationlib import Format
from collections.abc import Iterator
from typing import Any, NamedTuple

_LOG_FUNCTIONS = frozenset(("print", "log", "debug", "info", "warning", "error", "exception", "critical"))


class Layer(NamedTuple):
    signature: inspect.Signature
    #: Whether all wrappers around this function certainly pass on the caller's arguments unchanged.
    gets_same_arguments: bool


def layers(function: Any) -> Iterator[Layer]:
    """Yield the wrappers from the outside in, and then the decorated function."""
    gets_same_arguments = True
    innermost = inspect.unwrap(function)
    while True:
        if inspect.isfunction(function):
            # Annotations may use names that are not imported.
            signature = inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF)
            yield Layer(signature, gets_same_arguments)
        if function is innermost:
            return
        gets_same_arguments &= _only_forwards(function)
        function = function.__wrapped__


def _only_forwards(wrapper: Any) -> bool:
    """Return whether the wrapper takes `*args, **kwargs`, and only logs them and passes them on unchanged."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(wrapper.__code__)))
        named, args, kwargs = inspect.getargs(wrapper.__code__)
        closure = inspect.getclosurevars(wrapper).nonlocals
    except AttributeError, OSError, SyntaxError, TypeError, ValueError:  # not a function, or without its source
        return False
    forms = {f"{name}(*{args}, **{kwargs})" for name, value in closure.items() if value is wrapper.__wrapped__}
    calls = sum(isinstance(node, ast.Call) and ast.unparse(node) in forms for node in ast.walk(tree))
    uses = sum(name in (args, kwargs) for name in _unlogged_names(tree))
    return not named and 0 < uses == 2 * calls


def _unlogged_names(node: ast.AST, *, is_logged: bool = False) -> Iterator[str]:
    """Yield each use of a variable, unless its value goes straight into a log line."""
    if isinstance(node, ast.Call):
        is_logged = ast.unparse(node.func).rpartition(".")[2] in _LOG_FUNCTIONS
    elif isinstance(node, ast.Name) and not (is_logged and isinstance(node.ctx, ast.Load)):
        yield node.id
    for child in ast.iter_child_nodes(node):
        yield from _unlogged_names(child, is_logged=is_logged)
