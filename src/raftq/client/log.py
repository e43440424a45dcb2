"""Logging helpers of the client: loggers that survive `dictConfig`, rate-limited warnings, and a thread that calls log
handlers.
"""

import logging
import queue
import threading
import time
from contextlib import suppress
from weakref import WeakKeyDictionary

from raftq.common.url_secrets import without_secrets

#: Minimum interval between two identical warnings of a `RateLimitedLog`.
REPEAT_SECONDS = 60.0
#: Loggers that may be used in the blocking client's background thread.
LOGGERS = ("raftq.client", "asyncio", "aiohttp.client", "aiohttp.internal", "py.warnings")
#: How long a closing client waits for its queued log records to be handled.
FLUSH_TIMEOUT_SECONDS = 5.0

#: Native thread id of a client's background thread -> the `LogForwarder` of that thread. The native id is used because
#: under gevent it is the same for all greenlets of a thread.
_logs: dict[int, LogForwarder] = {}
#: A record of raftq -> its message without secrets. An attribute of the record would show in logs as an `extra` field.
_hidden_messages = WeakKeyDictionary[logging.LogRecord, str]()


class Log(logging.LoggerAdapter[logging.Logger]):
    """A raftq logger that stays enabled when the program configures logging, and hides the secrets of URLs.

    `logging.config.dictConfig` and `fileConfig` disable all existing loggers that they do not name. Without this class,
    job errors would be missing from the log of a program that imports raftq before it configures logging.
    """

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))
        self.logger.addFilter(_hide_secrets)
        #: A logger that nothing logs to and no program names. If it is disabled, `dictConfig` or `fileConfig` has
        #: disabled all existing loggers, so the real logger was not disabled on purpose and may be enabled again.
        self._canary = logging.getLogger(f"{name}.witness")
        self._warned: set[object] = set()

    def warning_once(self, text: str, key: object = None) -> None:
        """Log the warning, unless one with the same key was logged before. The default key is the text."""
        if (key := key or text) not in self._warned:
            self._warned.add(key)
            self.warning("%s", text)

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802 - the name is that of `logging`
        if self._canary.disabled:
            self._canary.disabled = self.logger.disabled = False
        return super().isEnabledFor(level)


def _hide_secrets(record: logging.LogRecord) -> bool:
    """Change only a message that has a secret, since tools group records by their template. The exception stays."""
    with suppress(Exception):  # the handler meets the same error, and reports it
        message = record.getMessage()
        hidden = message if has_no_secrets(record, message) else without_secrets(message)
        if hidden != message:
            record.msg = hidden
            record.args = ()
        _hidden_messages[record] = hidden
    return True


def has_no_secrets(record: logging.LogRecord, message: str) -> bool:
    """Return whether this message of the record was already searched. A program's filter may have changed it since."""
    return _hidden_messages.get(record) == message


def is_of_raftq(record: logging.LogRecord) -> bool:
    return str(record.name).partition(".")[0] == "raftq"  # a record of `makeLogRecord` may have no name


class RateLimitedLog:
    """Logs a repeated warning only once a minute."""

    def __init__(self, log: Log) -> None:
        self._log = log
        #: Text of each warning of the last minute -> monotonic time at which it was logged.
        self._logged_at: dict[str, float] = {}

    def warning(self, text: str, example: str = "") -> None:
        """`example` is appended to the text. Warnings that differ only in it count as repeated."""
        now = time.monotonic()
        earlier = self._logged_at.copy()  # another thread may add a warning meanwhile
        self._logged_at = {logged: at for logged, at in earlier.items() if now - at < REPEAT_SECONDS}
        if text not in self._logged_at:
            self._logged_at[text] = now
            self._log.warning("%s", text + example)


class LogForwarder:
    """Forwards log records from the client's background thread to a separate thread, which calls the log handlers. Use
    it as a context manager around everything that the background thread does.

    A log handler may wait for the client, or for a lock that a caller of the client holds. If the background thread
    also waited for that handler, they would deadlock.
    """

    def __init__(self) -> None:
        self._records: queue.SimpleQueue[logging.LogRecord | None]
        self._thread: threading.Thread | None = None
        self._handled: logging.LogRecord | None = None
        #: Native ids of the client's background thread and of the thread that calls the log handlers.
        self.threads: set[int] = set()

    def __enter__(self) -> None:
        self.threads.add(threading.get_native_id())
        _logs[threading.get_native_id()] = self
        for name in LOGGERS:
            logging.getLogger(name).addFilter(_is_handled_here)

    def __exit__(self, *_: object) -> None:
        if self._thread is not None:
            self._records.put(None)
            self._thread.join(FLUSH_TIMEOUT_SECONDS)
        del _logs[threading.get_native_id()]

    def is_handled_here(self, record: logging.LogRecord) -> bool:
        if record is self._handled:
            return True
        if self._thread is None:
            # Create the queue only now, since gevent may patch `SimpleQueue` and `threading` after the client was
            # created.
            self._records = queue.SimpleQueue()
            thread = threading.Thread(target=self._handle, name="raftq-log", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # the interpreter is shutting down, so handle the record in this thread
                return True
            self._thread = thread
        self._records.put(record)
        return False

    def _handle(self) -> None:
        self.threads.add(threading.get_native_id())
        while (record := self._records.get()) is not None:
            self._handled = record
            logging.getLogger(record.name).handle(record)


def _is_handled_here(record: logging.LogRecord) -> bool:
    log = _logs.get(threading.get_native_id())
    return log is None or log.is_handled_here(record)
