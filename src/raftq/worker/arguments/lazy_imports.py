"""Finds out whether reading a function's annotations would run a `lazy import`.

A decorator must not run one. The program may have made the import lazy to break a cycle, or to save its time.
"""

import re
import traceback
import types
from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any, TypeVar, get_args, get_origin

from raftq.client.values.aliases import is_alias

#: None on Python 3.14.
_LAZY_IMPORT = getattr(types, "LazyImportType", None)


def is_pending(value: Any) -> bool:
    """Return whether a value from the dict of a module stands for an import that has not run yet."""
    return type(value) is _LAZY_IMPORT


def is_import_failure(error: BaseException) -> bool:
    """Return whether a lazy import has raised this error while an annotation was evaluated.

    Python makes an ImportError the cause, unless the imported module has given its error another one.
    """
    codes = (frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__))
    has_left_module = any(code.co_name == "<module>" and code.co_filename.endswith(".py") for code in codes)
    return has_left_module or isinstance(error, ImportError) or isinstance(error.__cause__, ImportError)


def has_pending_import(function: FunctionType) -> bool:
    """Search the function's annotations, and the aliases and bounds in them. A doubt counts as a pending import."""
    if _LAZY_IMPORT is None:
        return False

    pending = [*_values_read_by(function.__annotate__), *function.__type_params__]
    seen = set[int]()
    for value in pending:
        if is_pending(value):
            return True
        if id(value) not in seen:
            seen.add(id(value))
            pending += _parts(value)
    return False


def _parts(value: Any) -> Iterator[Any]:
    if is_alias(value):
        yield from _values_read_by(getattr(value, "evaluate_value", None))
        yield from value.__type_params__
    elif type(value) is TypeVar:
        for evaluate in value.evaluate_bound, value.evaluate_constraints, value.evaluate_default:
            yield from _values_read_by(evaluate)
    elif type(value).__module__ in ("types", "typing"):
        yield get_origin(value)
        yield from get_args(value)


def _words_in(constant: Any) -> list[str]:
    if isinstance(constant, tuple):
        return [word for item in constant for word in _words_in(item)]
    return re.findall(r"\w+", constant) if isinstance(constant, str) else []


def _values_read_by(evaluate: Any) -> Iterator[Any]:
    """Yield the values that one of Python's functions for deferred annotations may read, also in quoted names."""
    if not isinstance(evaluate, FunctionType):
        return

    code = evaluate.__code__
    names = {*code.co_names, *_words_in(code.co_consts)}
    for cell in evaluate.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents

    namespaces = [evaluate.__globals__]
    for namespace in namespaces:
        for value in (namespace[name] for name in names if name in namespace):
            yield value
            if type(value) is ModuleType and not any(vars(value) is each for each in namespaces):
                namespaces.append(vars(value))
