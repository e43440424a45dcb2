"""Gives log lines their priority in systemd's journal, so that `journalctl -p warning` finds the warnings.

The journal takes the priority from a prefix such as `<4>`, and removes the prefix: see sd-daemon(3).
"""

import logging
import os
import sys

#: The lowest level of `logging` for each syslog priority.
_PRIORITIES = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6), (logging.NOTSET, 7))


def with_priorities(formatter: logging.Formatter) -> logging.Formatter:
    """Return the formatter for a handler that writes to stderr."""
    return _PriorityFormatter(formatter) if _is_stderr() else formatter


def as_error(text: str) -> str:
    """Return an error message as it must be written to stderr."""
    return _prefixed(text, logging.ERROR) if _is_stderr() else text


def as_warning(text: str) -> str:
    """Return a warning as it must be written to stderr."""
    return _prefixed(text, logging.WARNING) if _is_stderr() else text


def _is_stderr() -> bool:
    """The variable alone proves nothing, because a process whose stderr is redirected inherits it too."""
    try:
        stream = os.fstat(sys.stderr.fileno())
    except AttributeError, OSError, ValueError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"


def _prefixed(text: str, level: int) -> str:
    prefix = next(f"<{priority}>" for lowest, priority in _PRIORITIES if level >= lowest)
    return prefix + text.replace("\n", f"\n{prefix}")


class _PriorityFormatter(logging.Formatter):
    def __init__(self, formatter: logging.Formatter) -> None:
        super().__init__()
        self._formatter = formatter

    def format(self, record: logging.LogRecord) -> str:
        return _prefixed(self._formatter.format(record), record.levelno)
