"""Sets up the log of `raftq worker`: flags first, then the application's configuration, then raftq's defaults."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, NamedTuple

from raftq.cli.workers.log_formats import set_format
from raftq.client.connection import development
from raftq.client.lease_guard import guard

#: Has a record of the level DEBUG for each finished job.
_JOBS_LOGGER = "raftq.worker.jobs"
_LOGGERS = ("raftq", "raftq.client", "raftq.worker", _JOBS_LOGGER)


class LogFlags(NamedTuple):
    """The values of --log-format and --log-level. None: the flag was not given."""

    format: str | None = None
    level: str | None = None


def setup_logging(log_format: str) -> logging.Handler:
    """Unless logging is configured, send records of level INFO and above to stderr, through the returned handler."""
    handler = _stderr_handler(log_format)
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    guard.log_format = log_format
    return handler


@contextmanager
def logging_defaults(flags: LogFlags) -> Iterator[None]:
    """Import the application in this block. Its `logging.basicConfig` then replaces the default handler.

    That function does nothing while the root logger has a handler, so the block wraps it. Adding the default handler
    only afterwards would lose the records of the import, and any `logging.info` would count as a configuration.
    """
    default_handler = setup_logging(flags.format or "text")
    _apply_flags(flags)
    basic_config = logging.basicConfig

    @wraps(basic_config)
    def replace_default(**options: Any) -> None:
        is_default = default_handler in logging.root.handlers
        if is_default and options.keys() <= {"level"}:  # the application has chosen no format and no destination
            logging.root.setLevel(logging.root.level if options.get("level") is None else options["level"])
        else:
            if logging.root.handlers == [default_handler]:  # beside other handlers, the call would replace nothing
                logging.root.removeHandler(default_handler)
            basic_config(**options)
        _apply_flags(flags)

    logging.basicConfig = replace_default
    try:
        yield
    finally:
        logging.basicConfig = basic_config
    adjust_logging(flags, is_development=development.is_active())


def adjust_logging(flags: LogFlags, *, is_development: bool = False) -> None:
    """Call this once, after the application has configured logging. `raftq dev` shows more than warnings."""
    _apply_flags(flags)

    # Only a configuration that names one of raftq's loggers hides these records on purpose.
    shown_level = logging.INFO if is_development else logging.WARNING
    ours = logging.getLogger("raftq")
    if flags.level is None and ours.level == logging.NOTSET and logging.root.level > shown_level:
        ours.setLevel(shown_level)

    is_terminal = sys.stderr.isatty()
    jobs = logging.getLogger(_JOBS_LOGGER)
    if is_terminal and jobs.level == logging.NOTSET and jobs.getEffectiveLevel() <= logging.INFO:
        jobs.setLevel(logging.DEBUG)

    if not ours.handlers and ours.propagate:
        fallback = _stderr_handler(flags.format or "text")
        fallback.setLevel(logging.NOTSET if is_terminal or flags.level else shown_level)
        fallback.filters.insert(0, _is_hidden)
        ours.addHandler(fallback)


def _apply_flags(flags: LogFlags) -> None:
    if flags.level is not None:
        logging.root.setLevel(flags.level.upper())
        for name in _LOGGERS:
            logging.getLogger(name).setLevel(logging.NOTSET)

    if flags.format is not None:
        for name in ("", *_LOGGERS):
            for handler in filter(_is_console, logging.getLogger(name).handlers):
                set_format(handler, flags.format)
        if not any(map(_is_console, logging.root.handlers)):
            logging.root.addHandler(_stderr_handler(flags.format))


def _stderr_handler(log_format: str) -> logging.Handler:
    handler = logging.StreamHandler()
    handler.is_of_raftq = True  # type: ignore[attr-defined]  # `keep_log` prefers the application's handlers
    set_format(handler, log_format)
    return handler


def _is_console(handler: logging.Handler) -> bool:
    return isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stderr, sys.stdout)


def _is_hidden(record: logging.LogRecord) -> bool:
    """Return whether no handler prints the record. One of an unknown class, such as Rich's, is assumed to."""
    handlers = [*logging.getLogger(record.name).handlers, *logging.root.handlers]
    printing = [each for each in handlers if not isinstance(each, logging.FileHandler | logging.NullHandler)]
    return all(record.levelno < handler.level for handler in printing)
