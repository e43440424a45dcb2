"""A log handler that writes in a thread of its own, so that a node keeps running when nobody reads its stderr.

Lines wait in a bounded buffer, and keep their order. When the buffer is full, new lines are dropped and counted. The
gap is logged as soon as the reader has caught up.
"""

import logging
import os
import select
import threading
from collections import deque
from datetime import UTC, datetime
from typing import Final, NamedTuple

import structlog

#: Ordinary lines may fill half of the buffer. The other half is for audit lines, and for the reason of an exit.
BUFFER_BYTES: Final = 8 << 20
#: How long an exiting process waits for the reader.
_FLUSH_SECONDS: Final = 5.0
_AUDIT_LOGGER: Final = "raftq.audit"

_log = structlog.get_logger("raftq.node")


class Dropped(NamedTuple):
    lines: int = 0
    #: The audit lines among `lines`.
    audit_lines: int = 0

    def plus_one(self, *, is_audit: bool) -> Dropped:
        return Dropped(self.lines + 1, self.audit_lines + is_audit)


class BufferedHandler(logging.Handler):
    def __init__(self, file: int, encoding: str) -> None:
        super().__init__()
        self._file = file
        self._encoding = encoding
        #: Guards all attributes below.
        self._changed = threading.Condition()
        #: (line, whether it is an audit line). A line stays here until it is written.
        self._lines: deque[tuple[bytes, bool]] = deque()
        self._bytes = 0
        #: The lines that were dropped since the start, and the lines of the gap that is not logged yet.
        self.total = self.gap = Dropped()
        self._gap_since = self._gap_until = datetime.now(UTC)
        threading.Thread(target=self._run, name="raftq-logs", daemon=True).start()

    def handle(self, record: logging.LogRecord) -> bool:
        """Skip the handler's lock: `logging.shutdown` holds it during `flush`, while the writer may log a gap."""
        self.emit(record)
        return True

    def emit(self, record: logging.LogRecord) -> None:
        is_audit = record.name == _AUDIT_LOGGER
        try:
            line = f"{self.format(record)}\n".encode(self._encoding, "backslashreplace")
        except Exception:  # `handleError` would write to stderr, and could block
            self._drop(is_audit=is_audit)
            return
        limit = BUFFER_BYTES if is_audit or record.levelno >= logging.CRITICAL else BUFFER_BYTES // 2
        with self._changed:
            if self._bytes + len(line) > limit:
                self._drop(is_audit=is_audit)
            else:
                self._lines.append((line, is_audit))
                self._bytes += len(line)
                self._changed.notify_all()

    def flush(self) -> None:
        """Wait until the buffer is written, but not forever. `logging` calls this when the process exits."""
        with self._changed:
            self._changed.wait_for(lambda: not self._lines, _FLUSH_SECONDS)

    def _drop(self, *, is_audit: bool) -> None:
        with self._changed:
            self._gap_until = datetime.now(UTC)
            if not self.gap.lines:
                self._gap_since = self._gap_until
            self.total = self.total.plus_one(is_audit=is_audit)
            self.gap = self.gap.plus_one(is_audit=is_audit)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                line, is_audit = self._lines[0]
            if not self._write(line):
                self._drop(is_audit=is_audit)
            elif self.gap.lines and self._bytes <= BUFFER_BYTES // 4:
                self._log_gap()
            with self._changed:
                self._lines.popleft()
                self._bytes -= len(line)
                self._changed.notify_all()

    def _write(self, line: bytes) -> bool:
        """Return whether the line was written. `sys.stderr` is avoided, because the interpreter locks it at exit."""
        while line:
            try:
                line = line[os.write(self._file, line) :]
            except BlockingIOError:  # the parent process has made the pipe non-blocking
                select.select([], [self._file], [])
            except OSError:
                return False
        return True

    def _log_gap(self) -> None:
        with self._changed:
            gap = self.gap
            since = self._gap_since
            until = self._gap_until
            self.gap = Dropped()
        _log.error("log lines were dropped", **gap._asdict(), since=since.isoformat(), until=until.isoformat())


def dropped_total() -> Dropped:
    """Return the lines that this process has dropped since its start."""
    return next((handler.total for handler in _installed()), Dropped())


def current_gap() -> Dropped:
    """Return the lines that this process has dropped since the reader last caught up."""
    return next((handler.gap for handler in _installed()), Dropped())


def _installed() -> list[BufferedHandler]:
    return [handler for handler in logging.getLogger().handlers if isinstance(handler, BufferedHandler)]
