"""Ends a process that a handler has forked, as soon as that process leaves the handler.

Otherwise the fork would continue in the worker's code, even after `sys.exit()`. A copy of a handler thread would wait
for jobs forever. A copy of a handler process would send its own outcome through the shared pipe, so that later jobs
would get the outcomes of other jobs. A copy of an event loop shares its selector with the original, which would no
longer wake up after the copy has closed.
"""

import os
import threading
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, NoReturn

#: How long a fork waits for its buffered output to be written before it exits.
FLUSH_SECONDS = 5.0

#: Number of forks that lead to this process. Reading it is cheaper than `os.getpid()`.
_depth = 0


def _count_fork() -> None:
    global _depth
    _depth += 1


if hasattr(os, "register_at_fork"):  # missing on Windows, which has no fork
    os.register_at_fork(after_in_child=_count_fork)


def call_and_end_forks(call: Callable[[], Any]) -> Any:
    """Make the call. Return or raise only in the process that made it."""
    depth_before = _depth
    try:
        value = call()
    except BaseException as error:
        if _depth != depth_before:
            _exit(error)
        raise
    if _depth != depth_before:
        _exit(SystemExit())
    return value


async def await_and_end_forks(work: Awaitable[Any]) -> Any:
    """Like `call_and_end_forks`, for a coroutine."""
    depth_before = _depth
    try:
        value = await work
    except BaseException as error:
        if _depth != depth_before:
            _exit(error)
        raise
    if _depth != depth_before:
        _exit(SystemExit())
    return value


def _exit(error: BaseException) -> NoReturn:
    """Exit with the code and the output that Python has for this exception, but skip the worker's exit handlers.

    A stream stays locked forever if another thread was using it during the fork. So errors bypass `sys.stderr`, and
    the wait for `sys.stdout` has a timeout.
    """
    code = 1
    text = ""
    try:
        if not isinstance(error, SystemExit):
            text = "".join(traceback.format_exception(error))
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            text = f"{error.code}\n"
        with suppress(OSError):
            os.write(2, text.encode(errors="backslashreplace"))
        flushing = threading.Thread(target=_flush_output)
        flushing.start()
        flushing.join(FLUSH_SECONDS)
    finally:
        os._exit(code)


def _flush_output() -> None:
    with suppress(OSError, ValueError):  # standard output may be closed, or have no reader
        print(end="", flush=True)
