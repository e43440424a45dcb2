"""Copies the lines that the worker's own log gets during an attempt, for `keep_log`.

The tap is a filter and no handler. Another root handler would turn off `basicConfig` and `logging.lastResort`, and
would bypass the filters and the formatter with which a program hides its secrets.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Protocol

from raftq.client.consuming.current_delivery import current_delivery

#: An attempt keeps the end of its log, and a record keeps both of its ends.
ATTEMPT_BYTES_MAX: Final = 16 << 10
RECORD_BYTES_MAX: Final = 8 << 10
_CHARACTER_BYTES_MAX: Final = 4
#: These do not change a record between their filters and their formatter. A subclass may, to hide a secret.
_PLAIN_HANDLERS: Final = (logging.StreamHandler, logging.FileHandler)


class Sink(Protocol):
    """Takes the lines of one attempt."""

    message_id: str

    @property
    def guard(self) -> AbstractContextManager[Any] | None:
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

    guard = None

    def __init__(self, message_id: str) -> None:
        self.message_id = message_id
        #: Never held while code of the program runs. It is reentrant, since a signal handler may log.
        self._lock = threading.RLock()
        #: None once the attempt has ended. Its thread may still run.
        self._lines: deque[bytes] | None = deque()
        self._bytes = 0
        self._dropped = 0

    def add(self, line: str) -> None:
        data = f"{shortened(line)}\n".encode(errors="replace")
        with self._lock:
            if (lines := self._lines) is None:
                return
            lines.append(data)
            self._bytes += len(data)
            while self._bytes > ATTEMPT_BYTES_MAX:
                self._bytes -= len(lines.popleft())
                self._dropped += 1

    def close(self) -> bytes:
        """Return the log as UTF-8, and ignore later lines."""
        with self._lock:
            lines = self._lines or ()
            self._lines = None
        note = f"[{self._dropped:,} earlier records are not kept]\n" if self._dropped else ""
        return note.encode() + b"".join(lines)


def shortened(line: str) -> str:
    """Keep both ends of a long record, since a traceback ends with its error."""
    if len(line) <= RECORD_BYTES_MAX // _CHARACTER_BYTES_MAX:
        return line
    if len(line) <= RECORD_BYTES_MAX and len(line.encode(errors="replace")) <= RECORD_BYTES_MAX:
        return line

    half = RECORD_BYTES_MAX // 2
    start = line[:half].encode(errors="replace")[:half]
    end = line[-half:].encode(errors="replace")[-half:]
    return f"{start.decode(errors='ignore')} [...] {end.decode(errors='ignore')}"


class _Tap:
    def __init__(self) -> None:
        self.handler: logging.Handler | None = None
        #: The record that was copied last, with its text, until the handler has asked for that.
        self._formatted: tuple[logging.LogRecord, str] | None = None

    def filter(self, record: logging.LogRecord) -> bool:
        if (sink := own_sink()) is None or (handler := self.handler) is None:
            return True
        if (guard := sink.guard) is None:
            self._copy(record, handler, sink)
        else:
            with guard:
                self._copy(record, handler, sink)
        return True

    def _copy(self, record: logging.LogRecord, handler: logging.Handler, sink: Sink) -> None:
        token = current_sink.set(None)  # a `__str__` may log
        try:
            line = handler.format(record)
            sink.add(line)
            self._formatted = (record, line) if type(handler) in _PLAIN_HANDLERS else None
        except Exception:  # noqa: S110 - the handler meets the same error, and reports it
            pass
        finally:
            current_sink.reset(token)

    def format_once(self, handler: logging.Handler, record: logging.LogRecord) -> str:
        """Stands in for the `format` of a plain handler. Formatting twice would be most of the cost of a kept log."""
        # A filter that the program has added after the tap may have changed the record.
        formatted = self._formatted
        if formatted is None or formatted[0] is not record or handler.filters[-1:] != [self]:
            return logging.Handler.format(handler, record)
        self._formatted = None
        return formatted[1]


_tap = _Tap()


def tapped_handler() -> logging.Handler | None:
    """Return the handler whose lines are copied: the root logger's standard handler with the lowest level.

    raftq's own handler counts only if the program has none, since it lacks the program's redaction.
    """
    if not logging.root.handlers:
        return logging.lastResort

    handlers = [each for each in logging.root.handlers if not isinstance(each, logging.NullHandler)]
    of_program = [each for each in handlers if not hasattr(each, "is_of_raftq")]
    return min(filter(_is_standard, of_program or handlers), key=lambda each: each.level, default=None)


def _is_standard(handler: logging.Handler) -> bool:
    """Any other handler may hide a secret after its filters, so that a copy would still have it."""
    if type(handler) in _PLAIN_HANDLERS:
        return True
    methods = [getattr(handler, name) for name in ("handle", "emit", "prepare") if hasattr(handler, name)]
    has_own_code = any(getattr(method, "__module__", None) not in ("logging", "logging.handlers") for method in methods)
    return not has_own_code


def install(handler: logging.Handler | None) -> None:
    """Make the tap the last filter of this handler only. Call it for each attempt, since logging can change."""
    if handler is _tap.handler and (handler is None or handler.filters[-1:] == [_tap]):
        return

    # New lists, because other threads may be iterating over the old ones.
    if _tap.handler is not None:
        _tap.handler.filters = [each for each in _tap.handler.filters if each is not _tap]
    _tap.handler = handler
    if handler is not None:
        handler.filters = [*handler.filters, _tap]
    if handler is not None and type(handler) in _PLAIN_HANDLERS:
        vars(handler).setdefault("format", partial(_tap.format_once, handler))
