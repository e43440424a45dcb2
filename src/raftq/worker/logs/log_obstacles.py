"""Says why `keep_log` would miss the lines of a function, or bypass the program's redaction."""

import inspect
import logging
import sys
from collections.abc import Callable, Iterator
from logging.handlers import MemoryHandler, QueueHandler
from typing import Any


def obstacles(function: Callable[..., Any], tapped: logging.Handler | None) -> Iterator[str]:
    """Yield a sentence for each problem. The loggers of the function are guessed from the variables of its module."""
    if tapped is None:
        names = ", ".join(type(each).__name__ for each in logging.root.handlers)
        yield (
            f"its log stays empty, since a copy could have secrets that the root logger's handlers ({names}) hide. "
            "Add a standard handler, such as logging.FileHandler(os.devnull), with a filter for any secrets"
        )
        return
    if isinstance(tapped, QueueHandler | MemoryHandler):
        name = type(tapped).__name__
        yield (
            f"its lines are copied at the root logger's {name}, before the handlers behind it. If their filters or "
            f"formatters hide secrets, the {name} needs such a filter too"
        )

    variables = getattr(inspect.unwrap(function), "__globals__", {})
    values = list(variables.values())
    for logger in _loggers(values) or [logging.getLogger(variables.get("__name__"))]:
        if (obstacle := _obstacle_of(logger, tapped)) is not None:
            yield obstacle

    libraries = {_library_of(value) for value in values}
    if "structlog" in libraries and not _structlog_uses_logging():
        yield (
            "the lines of structlog are left out, since it prints them itself: pass "
            "logger_factory=structlog.stdlib.LoggerFactory() to structlog.configure"
        )
    if "loguru" in libraries:
        yield "the lines of loguru are left out, unless one of its sinks passes them to the logging module"


def _loggers(values: list[Any]) -> list[logging.Logger]:
    """This tests types, since `isinstance` would evaluate a lazy proxy."""
    adapted = [value.logger for value in values if issubclass(type(value), logging.LoggerAdapter)]
    return list(dict.fromkeys(value for value in (*values, *adapted) if issubclass(type(value), logging.Logger)))


def _obstacle_of(logger: logging.Logger, tapped: logging.Handler) -> str | None:
    left_out = f"the lines of the logger {logger.name} are left out"
    if logger.disabled:
        return f"{left_out}, since it is disabled: set disable_existing_loggers to False"

    ancestor = logger
    while ancestor.parent is not None:
        if not ancestor.propagate:
            return f"{left_out}, since they do not reach the root logger: let {ancestor.name} propagate"
        ancestor = ancestor.parent

    if not logging.root.handlers and logger.hasHandlers():
        return f"{left_out}, since the root logger has no handler: give it one"
    level = max(logger.getEffectiveLevel(), tapped.level)
    if level > logging.INFO:
        advice = "lower the logger's level, or the levels of the root logger and its handler"
        return f"{left_out} below the level {logging.getLevelName(level)}: {advice}"
    return None


def _library_of(value: Any) -> str:
    name = value.__name__ if type(value) is type(sys) else type(value).__module__
    return str(name).partition(".")[0]


def _structlog_uses_logging() -> bool:
    structlog = sys.modules["structlog"]
    return isinstance(structlog.get_config()["logger_factory"], structlog.stdlib.LoggerFactory)
