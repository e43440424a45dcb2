"""Keeps optional libraries, such as Django and OpenTelemetry, from changing the outcome of a job or a request.

raftq supports such a library only if the program has imported it.
"""

import sys
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

from raftq.client.errors import one_line
from raftq.client.log import Log

_log = Log("raftq.client")


def imported(name: str) -> Any:
    """Return the module if its import has finished, or else None.

    While another thread imports a module, the module is already in `sys.modules`, but lacks attributes. Waiting for
    that import could block an event loop.
    """
    module = sys.modules.get(name)
    if module is None:
        return None

    spec = getattr(module, "__spec__", None)
    return None if getattr(spec, "_initializing", False) else module  # the `import` statement reads the same flag


def report_failure(library: str, error: Exception) -> None:
    """Log the first error of each class."""
    text = f"the integration with {library} failed, and the work goes on without it: {one_line(error)}"
    _log.warning_once(text, key=(library, type(error)))


class BestEffort:
    """Wraps a library's context manager. If entering or leaving it fails, the block runs and ends as without it."""

    __slots__ = ("_context", "_is_entered", "_library")

    def __init__(self, library: str, context: AbstractContextManager[object]) -> None:
        self._library = library
        self._context = context
        self._is_entered = False

    def __enter__(self) -> None:
        try:
            self._context.__enter__()
        except Exception as failure:
            report_failure(self._library, failure)
        else:
            self._is_entered = True

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._is_entered:
            return

        try:
            self._context.__exit__(kind, error, trace)
        except Exception as failure:
            report_failure(self._library, failure)
