"""Warns of a wrapper above `@worker.handler`, such as a transaction or a lock.

The worker calls the function that it has registered. So a direct call, as in a unit test, runs the wrapper, and a job
does not.
"""

import gc
import sys
from collections.abc import Iterable, Iterator
from types import CellType, FunctionType

from raftq.client.log import Log
from raftq.worker.declaring.bindings import QueueBinding

_log = Log("raftq.worker")


def warn_of_skipped_wrappers(bindings: Iterable[QueueBinding]) -> None:
    for binding in bindings:
        for handler in binding.handlers:
            if _has_skipped_wrapper(handler.declared_function):
                _log.warning(
                    "the jobs of %s skip the decorator above the worker's: put the worker's decorator on top",
                    handler.name,
                )


def _has_skipped_wrapper(function: object) -> bool:
    """Return whether the function's name in its module now stands for a wrapper of the function."""
    module = sys.modules.get(getattr(function, "__module__", ""))
    named = getattr(module, "__dict__", {}).get(getattr(function, "__qualname__", ""))
    is_ours = str(type(named).__module__).startswith("raftq.")
    if named is function or is_ours:
        return False

    seen: set[int] = set()
    pending = [named]
    while pending:
        candidate = pending.pop()
        if candidate is function:
            return True

        may_wrap = callable(candidate) and not issubclass(type(candidate), type)
        if may_wrap and id(candidate) not in seen:
            seen.add(id(candidate))
            pending += _held_values(candidate)
    return False


def _held_values(wrapper: object) -> Iterator[object]:
    """Yield the wrapper's attributes and the variables of its closure, since not every wrapper sets `__wrapped__`.

    This runs none of the program's code, whereas reading an attribute would evaluate a lazy proxy.
    """
    if type(wrapper) is FunctionType:
        parts = [vars(wrapper), *(wrapper.__closure__ or ())]
    else:
        parts = gc.get_referents(wrapper)

    for part in parts:
        is_container = issubclass(type(part), dict | CellType)
        yield from gc.get_referents(part) if is_container else [part]
