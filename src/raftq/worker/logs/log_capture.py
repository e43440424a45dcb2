"""Copies the lines that the worker's own log gets during an attempt, for `keep_log`.

The tap is part of the program's handler. Another root handler would turn off `basicConfig` and `logging.lastResort`,
and would bypass the filters and the formatter with which a program hides its secrets.
"""

import copy
import logging
import threading
from collections import deque
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Protocol
from weakref import WeakSet

from raftq.client.consuming.current_delivery import current_delivery
from raftq.common.url_secrets import without_secrets

#: An attempt keeps the end of its log, and a record keeps both of its ends.
ATTEMPT_BYTES_MAX: Final = 16 << 10
RECORD_BYTES_MAX: Final = 8 << 10
#: These format each record once, and write that text. A subclass may change it, to hide a secret.
_PLAIN_HANDLERS: Final = (logging.StreamHandler, logging.FileHandler)


class Sink(Protocol):
    """Takes the lines of one attempt."""

    message_id: str

    @property
    def guard(self) -> AbstractContextManager[Any]:
        """Entered while a record is formatted and added."""

    def add(self, line: str) -> None: ...


current_sink: ContextVar[Sink | None] = ContextVar("raftq_log_sink", default=None)


def own_sink() -> Sink | None:
    """Return the sink of the current job. The task of another job may have inherited the variable."""
    sink = current_sink.get()
    if sink is None:
        return None
    delivery = current_delivery.get()
    return sink if delivery is not None and delivery.id == sink.message_id else None


class AttemptLines:
    """The last lines of one attempt. Any thread may add to them."""

    guard = nullcontext()

    def __init__(self, message_id: str) -> None:
        self.message_id = message_id
        #: Never held while code of the program runs. It is reentrant, since a signal handler may log.
        self._lock = threading.RLock()
        #: None once the attempt has ended. Its thread may still run.
        self._lines: deque[bytes] | None = deque()
        self._bytes = 0
        self._dropped = 0

    def add(self, line: str) -> None:
        data = line.encode(errors="replace")
        if len(data) > RECORD_BYTES_MAX:
            data = shortened(line).encode(errors="replace")

        with self._lock:
            if (lines := self._lines) is None:
                return
            lines.append(data)
            self._bytes += len(data) + 1
            while self._bytes > ATTEMPT_BYTES_MAX:
                self._bytes -= len(lines.popleft()) + 1
                self._dropped += 1

    def close(self) -> bytes:
        """Return the log as UTF-8, and ignore later lines."""
        with self._lock:
            lines = self._lines or ()
            self._lines = None
        note = f"[{self._dropped:,} earlier records are not kept]\n" if self._dropped else ""
        return note.encode() + b"\n".join([*lines, b""])


def shortened(line: str) -> str:
    """Keep both ends of a long record, since a traceback ends with its error."""
    if len(line) <= RECORD_BYTES_MAX and len(line.encode(errors="replace")) <= RECORD_BYTES_MAX:
        return line

    half = RECORD_BYTES_MAX // 2
    start = line[:half].encode(errors="replace")[:half]
    end = line[-half:].encode(errors="replace")[-half:]
    return f"{start.decode(errors='ignore')} [...] {end.decode(errors='ignore')}"


def _copy_of(record: logging.LogRecord) -> logging.LogRecord:
    """Return a record that can be formatted without an effect on the program's own log.

    `logging` caches the text of a traceback in the record, and later formatters then hide no secret in that text.
    A formatter may also change the record in place, including a dict or list that is its message, arguments or extra.
    """
    copied = copy.copy(record)
    containers = {name: value.copy() for name, value in vars(copied).items() if type(value) in (dict, list)}
    vars(copied).update(containers)
    return copied


#: The formatters of `raftq worker`, whose lines need no second search for secrets.
hiding_formatters = WeakSet[logging.Formatter]()


def _hidden(handler: logging.Handler, line: str) -> str:
    """A subclass of a handler may have a `format` that does not use its formatter."""
    is_hidden = type(handler) in _PLAIN_HANDLERS and handler.formatter in hiding_formatters
    return line if is_hidden else without_secrets(line)


class _Tap:
    def __init__(self) -> None:
        self.handler: logging.Handler | None = None
        self.is_filter = False

    def filter(self, record: logging.LogRecord) -> bool:
        if (sink := own_sink()) is None or (handler := self.handler) is None:
            return True

        with sink.guard:
            token = current_sink.set(None)  # a `__str__` may log
            try:
                sink.add(_hidden(handler, handler.format(_copy_of(record))))
            except Exception:  # noqa: S110 - the handler meets the same error, and reports it
                pass
            finally:
                current_sink.reset(token)
        return True

    def format(self, handler: logging.Handler, record: logging.LogRecord) -> str:
        """Stands in for the `format` of a plain handler. Formatting twice would be most of the cost of a kept log."""
        line = logging.Handler.format(handler, record)
        if handler is self.handler and (sink := own_sink()) is not None:
            sink.add(_hidden(handler, line))
        return line

    def remove(self) -> None:
        if self.handler is None:
            return

        if self.is_filter:
            # A new list, because other threads may be iterating over the old one.
            self.handler.filters = [each for each in self.handler.filters if each is not self]
        elif getattr(vars(self.handler).get("format"), "func", None) == self.format:
            del self.handler.format
        self.handler = None


_tap = _Tap()


def tapped_handler() -> logging.Handler | None:
    """Return the handler whose lines are copied: the root logger's standard handler with the lowest level.

    raftq's own handler counts only if the program has none, since it lacks the program's redaction.
    """
    of_root = logging.root.handlers[:]
    if not of_root:
        return logging.lastResort
    if len(of_root) == 1 and type(of_root[0]) in _PLAIN_HANDLERS:
        return of_root[0]

    handlers = [each for each in of_root if not isinstance(each, logging.NullHandler)]
    of_program = [each for each in handlers if not hasattr(each, "is_of_raftq")]
    return min(filter(_is_standard, of_program or handlers), key=lambda each: each.level, default=None)


def _is_standard(handler: logging.Handler) -> bool:
    """Any other handler may hide a secret after its filters, so that a copy would still have it."""
    if type(handler) in _PLAIN_HANDLERS:
        return True
    methods = [getattr(handler, name) for name in ("handle", "emit", "prepare") if hasattr(handler, name)]
    has_own_code = any(getattr(method, "__module__", None) not in ("logging", "logging.handlers") for method in methods)
    return not has_own_code


def install(handler: logging.Handler | None, *, as_filter: bool = False) -> None:
    """Copy the lines of this handler only. Call it for each attempt, since logging can change.

    as_filter: needed if the sink has a guard, since a handler would catch the error that the guard has delayed.
    """
    is_displaced = handler is not None and _tap.is_filter and handler.filters[-1:] != [_tap]
    if handler is _tap.handler and not is_displaced:
        return

    _tap.remove()
    if handler is None:
        return

    is_plain = type(handler) in _PLAIN_HANDLERS and "format" not in vars(handler)
    _tap.is_filter = as_filter or not is_plain
    _tap.handler = handler
    if _tap.is_filter:
        handler.filters = [*handler.filters, _tap]
    else:
        vars(handler)["format"] = partial(_tap.format, handler)
