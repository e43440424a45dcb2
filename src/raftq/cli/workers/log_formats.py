"""The two formats of a worker's log: text and JSON. Both hide the secrets of URLs, which libraries log too."""

import json
import logging
import time
from typing import Any

from raftq.client.consuming.current_delivery import current_delivery
from raftq.client.log import has_no_secrets, is_of_raftq
from raftq.common.systemd_journal import with_priorities
from raftq.common.terminals import escape_lines
from raftq.common.url_secrets import without_secrets
from raftq.worker.log_fields import NAMES as FIELD_NAMES
from raftq.worker.log_fields import LogFields
from raftq.worker.logs.log_capture import hiding_formatters

_FIELDS = LogFields()


def set_format(handler: logging.Handler, log_format: str) -> None:
    handler.addFilter(_FIELDS)
    formatter = with_priorities(_JsonFormatter() if log_format == "json" else _TextFormatter())
    handler.setFormatter(formatter)
    hiding_formatters.add(formatter)


class _TextFormatter(logging.Formatter):
    """Formats each log record as text, with the time in UTC. The lines of a job have its id."""

    default_msec_format = "%s.%03d UTC"

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")
        self.converter = time.gmtime

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides `logging.Formatter`
        delivery = current_delivery.get()
        if delivery is None or is_of_raftq(record):  # raftq's own records name their job
            return super().formatMessage(record)
        return f"{record.asctime} {record.levelname} {record.name} [{delivery.id}]: {record.message}"

    def format(self, record: logging.LogRecord) -> str:
        """Escape raftq's own records, which quote messages and errors. The application may use colors on purpose."""
        text = super().format(record)
        searched = len(self.formatMessage(record)) if has_no_secrets(record, record.message) else 0
        text = text[:searched] + without_secrets(text[searched:])
        return escape_lines(text) if is_of_raftq(record) else text


class _JsonFormatter(logging.Formatter):
    """Formats each log record as one line of JSON, including its traceback and the application's `extra` fields."""

    def format(self, record: logging.LogRecord) -> str:
        timestamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{record.msecs:03.0f}Z"
        level = record.levelname.lower()
        message = record.getMessage()
        event = message if has_no_secrets(record, message) else without_secrets(message)
        line: dict[str, Any] = {"time": timestamp, "level": level, "logger": record.name, "event": event}
        if record.exc_info:
            line["exception"] = without_secrets(self.formatException(record.exc_info))
        elif record.exc_text:  # a traceback that was already formatted in a handler subprocess
            line["exception"] = without_secrets(record.exc_text)
        for name, value in vars(record).items():
            if name not in _STANDARD_RECORD_FIELDS and not (value is None and name in FIELD_NAMES):
                line[f"extra_{name}" if name in line else name] = _extra_field(value)
        return json.dumps(line, default=str, skipkeys=True)


def _extra_field(value: Any) -> Any:
    """Return the value as JSON data without secrets. Masking its JSON text instead would stop at each escape."""
    if not isinstance(value, str | int | float):
        value = json.loads(json.dumps(value, default=str, skipkeys=True))
    return _masked(value)


def _masked(data: Any) -> Any:
    if isinstance(data, dict):
        return {without_secrets(key): _masked(item) for key, item in data.items()}
    if isinstance(data, list):
        return [_masked(item) for item in data]
    return without_secrets(data) if isinstance(data, str) else data


#: Attributes that every `logging.LogRecord` has. Any other attribute is logged as an extra field.
_STANDARD_RECORD_FIELDS = {*vars(logging.makeLogRecord({})), "asctime", "message", "taskName"}
