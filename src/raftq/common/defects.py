"""Fails a test, benchmark or chaos run in which raftq logs a defect of its own, even if a retry hides the error.

`collect` names a file in an environment variable. Every process that inherits the variable and imports raftq appends
the defects that it logs to that file, so no run has to find and read the logs. `in_log` reads the log of a process that
inherits nothing, as in a container. A defect that a run plants on purpose has the word "planted" in its exception.
"""

import logging
import os
import re
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from opcode import opname
from pathlib import Path
from typing import Any, Final

#: Also named in `__init__.py`. Without the prefix RAFTQ_, because runs remove such variables from their processes.
VARIABLE: Final = "DEFECTS_OF_RAFTQ"
_REPORT_IT: Final = "please report it"
_PLANTED: Final = re.compile("planted", re.IGNORECASE)
_LOG_LINE: Final = re.compile(rf'(\bexception|\btraceback)(=|": )|{_REPORT_IT}')
#: In raftq's code, these are bugs, unless a `raise` statement reports a mistake of the caller with them.
_BUGS: Final = (
    *(AttributeError, IndexError, KeyError, NameError, UnboundLocalError),
    *(RuntimeError, TypeError, ValueError, ZeroDivisionError),
)


class DefectsLogged(Exception):
    """raftq has logged internal errors during a run, so its results do not count."""


@contextmanager
def collect() -> Iterator[Callable[[], list[str]]]:
    """Yield a function that returns the defects that this process and its children logged since its last call."""
    install()
    outer = os.environ.get(VARIABLE)
    with tempfile.NamedTemporaryFile("r", encoding="utf-8", prefix="raftq-defects-") as file:
        Path(file.name).chmod(0o622)  # a node may run as another user
        os.environ[VARIABLE] = file.name
        try:
            yield lambda: [text.strip() for text in file.read().split("\0") if text]
        finally:
            os.environ.pop(VARIABLE, None)
            os.environ.update({} if outer is None else {VARIABLE: outer})


@contextmanager
def forbid() -> Iterator[None]:
    """Raise DefectsLogged at the end of the block if a defect was logged in it."""
    with collect() as take:
        try:
            yield
        finally:  # also after `sys.exit(0)`
            if found := take():
                raise DefectsLogged(f"raftq has logged {len(found)} internal errors. The first is:\n{found[0]}")


def in_log(text: str) -> list[str]:
    """Return the lines of a node's log that report a defect."""
    return [line for line in text.splitlines() if _LOG_LINE.search(line) and not _PLANTED.search(line)]


@cache
def install() -> None:
    """Inspect every log record of this process. A handler would change how the program's own logging behaves."""
    create = logging.getLogRecordFactory()

    def create_and_inspect(*arguments: Any, **options: Any) -> logging.LogRecord:
        record = create(*arguments, **options)
        if isinstance(record.msg, Mapping):
            inspect_event(None, record.levelname.lower(), record.msg)
        elif _is_defect(record, error := record.exc_info[1] if record.exc_info else None):
            _append(f"{record.name}: {record.getMessage()}", error)
        return record

    logging.setLogRecordFactory(create_and_inspect)


def inspect_event(_logger: Any, level: str, event: Mapping[str, Any]) -> Mapping[str, Any]:
    """A structlog processor for the events of a node, which logs a traceback only for a defect."""
    given = event.get("exc_info")
    error = sys.exception() if given is True else given
    if level in ("error", "exception", "critical") and (error or "traceback" in event or _REPORT_IT in str(event)):
        _append(str(event), error)
    return event


def _is_defect(record: logging.LogRecord, error: BaseException | None) -> bool:
    """A worker also logs the exceptions of jobs, so the place of an exception decides."""
    if error is None or record.levelno < logging.WARNING:
        return False
    entry = error.__traceback__
    modules = []
    is_raised = False
    while entry is not None:
        modules.append(entry.tb_frame.f_globals.get("__name__", ""))
        is_raised = opname[entry.tb_frame.f_code.co_code[entry.tb_lasti]] == "RAISE_VARARGS"
        entry = entry.tb_next
    if record.name in ("asyncio", "aiohttp.server"):  # is it a task, a callback or a request of raftq that has failed?
        outermost = next((name for name in modules if not name.startswith(("asyncio", "aiohttp", "uvloop"))), "")
        return outermost.startswith("raftq.")
    is_bug = type(error) is AssertionError or (type(error) in _BUGS and not is_raised)
    return is_bug and bool(modules) and modules[-1].startswith("raftq.")


def _append(text: str, error: BaseException | None) -> None:
    summary = f"{text}\n{error!r}"
    if (path := os.environ.get(VARIABLE)) and not _PLANTED.search(summary):
        details = "".join(traceback.format_exception(error)) if error else ""
        # The run may have ended, and its file must not be created again.
        with suppress(OSError), os.fdopen(os.open(path, os.O_WRONLY | os.O_APPEND), "wb") as file:
            file.write(f"process {os.getpid()}: {text}\n{details}\0".encode(errors="replace"))
