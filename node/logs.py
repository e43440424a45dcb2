"""Sets up a node's structured logging to stderr: JSON or logfmt for machines, or a readable format on a terminal.

One event is always one line, with any traceback as a field, whatever peers or clients put into its values. Records of
the standard `logging` module are included.
"""

import logging
import os
import re
import stat
import sys
from contextlib import suppress
from typing import Any, Literal

import structlog
from structlog.typing import EventDict, Processor

from raftq.common import systemd_journal, terminals
from raftq.node.log_buffer import BufferedHandler

Format = Literal["auto", "json", "logfmt", "human"]

#: Characters that are escaped in log values: they could start a new line, move the terminal's cursor, reverse the text
#: direction or fail to encode. The renderers escape line feeds themselves, and the JSON renderer escapes all of these.
_UNSAFE_CHARACTERS = re.compile(
    r"[\x00-\x09\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)


def setup(level: str, log_format: Format, node_id: str) -> None:
    """Send all log output of this process to stderr, and add the node's name to each line."""

    def name_node(_logger: Any, _method: str, event: EventDict) -> EventDict:
        event["node"] = node_id
        return event

    stamp = structlog.processors.TimeStamper(fmt="iso", utc=True, key="time")
    common: list[Processor] = [structlog.stdlib.add_log_level, stamp, name_node]
    handler = _stderr_handler()
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=common, processors=_final_processors(resolve_format(log_format))
    )
    handler.setFormatter(systemd_journal.with_priorities(formatter))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.captureWarnings(True)
    structlog.configure(
        processors=[structlog.stdlib.filter_by_level, *common, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        wrapper_class=structlog.stdlib.BoundLogger,
        logger_factory=structlog.stdlib.LoggerFactory(),
        cache_logger_on_first_use=True,
    )


def _stderr_handler() -> logging.Handler:
    """A pipe, a socket or a terminal blocks when its reader stops. A file has no reader, and is written directly."""
    with suppress(AttributeError, OSError):  # stderr is closed, or has no file descriptor
        if not stat.S_ISREG(os.fstat(sys.stderr.fileno()).st_mode):
            return BufferedHandler(sys.stderr.fileno(), sys.stderr.encoding)
    return logging.StreamHandler(sys.stderr)


def resolve_format(log_format: Format) -> Literal["json", "logfmt", "human"]:
    if log_format == "auto":
        return "human" if sys.stderr.isatty() else "json"
    return log_format


def _final_processors(log_format: Literal["json", "logfmt", "human"]) -> list[Processor]:
    strip = structlog.stdlib.ProcessorFormatter.remove_processors_meta
    if log_format == "human":
        plain = structlog.dev.plain_traceback
        colors = terminals.is_colored(sys.stderr)
        renderer = structlog.dev.ConsoleRenderer(timestamp_key="time", colors=colors, exception_formatter=plain)
        return [strip, _escape_unsafe, renderer]
    lines = (
        [structlog.processors.JSONRenderer()]
        if log_format == "json"
        else [_escape_unsafe, structlog.processors.LogfmtRenderer()]
    )
    return [strip, structlog.processors.format_exc_info, _order_fields, *lines]


def _escape_unsafe(_logger: Any, _method: str, event: EventDict) -> EventDict:
    """Log processor that escapes `_UNSAFE_CHARACTERS` in every string value."""
    for key, value in event.items():
        if isinstance(value, str) and _UNSAFE_CHARACTERS.search(value):
            event[key] = _UNSAFE_CHARACTERS.sub(lambda matched: matched[0].encode("unicode_escape").decode(), value)
    return event


def _order_fields(_logger: Any, _method: str, event: EventDict) -> EventDict:
    """Log processor that moves the fields common to all lines to the front."""
    first = {key: event.pop(key) for key in ("time", "level", "node", "event") if key in event}
    return {**first, **event}
