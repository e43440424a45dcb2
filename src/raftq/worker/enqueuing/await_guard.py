"""Reports a call such as `aenqueue` that is never awaited, and so does nothing.

Python's own warning appears only once for each line, and reaches neither the log nor an error tracker. Raising is no
option, since the caller may pass the coroutine on, or await it later.
"""

import asyncio
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from functools import partial, update_wrapper
from types import FrameType
from typing import Any, cast

from raftq.client.log import Log

#: How long a notebook may keep a coroutine without awaiting it, before a warning is logged.
UNAWAITED_SECONDS = 1.0

_log = Log("raftq.worker")
#: The threads that are logging a dropped call. A logging handler may itself drop a call for each record.
_reporting: set[int] = set()


def guarded[T](coroutine: Coroutine[Any, Any, T], call: str, instead: str | None = None) -> Coroutine[Any, Any, T]:
    """Return a coroutine that runs `coroutine`, or logs an error if it is freed before it has started.

    call: what the program has called, such as "welcome.enqueue".
    instead: what the program should await, if that is another method, such as "welcome.aenqueue".
    """
    caller = calling_frame()
    guard = _Guard(coroutine, call, instead or call, f"{caller.f_code.co_filename}:{caller.f_lineno}")

    # A notebook keeps its variables and outputs, so its coroutines are not freed.
    if caller.f_code.co_name == "<module>" and (loop := asyncio._get_running_loop()) is not None:
        loop.call_later(UNAWAITED_SECONDS, _warn_if_kept, weakref.ref(guard))

    outer = guard.run()
    # For Python's warning, and for the failure of a job that drops the call.
    outer.__qualname__ = call  # type: ignore[attr-defined]
    return outer


def guarded_method[F: Callable[..., Coroutine[Any, Any, Any]]](method: F) -> F:
    """Decorate an async method, so that its coroutines are `guarded`."""
    return cast("F", update_wrapper(_GuardedPartial(method), method))


class _GuardedPartial(partial[Any]):
    """`inspect.iscoroutinefunction` looks through a `partial`, so mocks and frameworks still await the method."""

    def __get__(self, instance: object, _owner: type | None = None) -> Any:
        return self.func if instance is None else _GuardedPartial(self.func, instance)

    def __call__(self, /, *arguments: Any, **options: Any) -> Any:
        [instance] = self.args
        owner = getattr(instance, "name", type(instance).__name__)
        return guarded(super().__call__(*arguments, **options), f"{owner}.{self.func.__name__}")


class _Guard:
    """Only the coroutine of `run` refers to its guard, so both are freed together."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], call: str, instead: str, location: str) -> None:
        self._coroutine = coroutine
        self._call = call
        self._instead = instead
        self._location = location
        self._has_started = False

    async def run(self) -> Any:
        self._has_started = True
        return await self._coroutine

    def warn_if_unstarted(self) -> None:
        if not self._has_started:
            _log.warning(
                "%s() was not awaited, and has done nothing yet: write `await %s(...)`", self._call, self._instead
            )

    def __del__(self) -> None:
        if self._has_started:
            return

        self._coroutine.close()  # otherwise Python would warn of both coroutines
        if (thread := threading.get_ident()) in _reporting:
            return

        _reporting.add(thread)
        try:
            _log.error(
                "%s() at %s did nothing, because it was never awaited, or was cancelled before it started: "
                "write `await %s(...)`",
                self._call,
                self._location,
                self._instead,
            )
        finally:
            _reporting.discard(thread)


def _warn_if_kept(reference: weakref.ref[_Guard]) -> None:
    if (guard := reference()) is not None:
        guard.warn_if_unstarted()


def calling_frame() -> FrameType:
    """Return the innermost frame outside raftq."""
    frame = sys._getframe(1)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("raftq."):
        frame = frame.f_back
    return frame
