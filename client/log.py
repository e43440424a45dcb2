"""The loggers of the client, and the thread that passes on what `raftq.Client` logs."""

from __future__ import annotations

import logging
import queue
import threading
import time

#: Time after which `RateLimitedLog` repeats a warning.
REPEAT_SECONDS = 60.0
#: Loggers that are used in a client's thread.
LOGGERS = ("raftq.client", "asyncio", "aiohttp.client", "aiohttp.internal", "py.warnings")
#: How long a client that ends waits for the log handlers.
FLUSH_TIMEOUT_SECONDS = 5.0

#: Thread -> its log. Greenlets of one thread share its id.
_logs: dict[int, LogForwarder] = {}


class Log(logging.LoggerAdapter[logging.Logger]):
    """A logger of raftq, which stays enabled when the program sets up its log.

    `logging.config.dictConfig` and `fileConfig` disable all loggers that exist and that they do not name. So errors of
    jobs would not be in the log of a program that imports raftq before it calls them.
    """

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))
        #: Nothing is logged here. If it is disabled, so were all loggers, and the program has not chosen this one.
        self._canary = logging.getLogger(f"{name}.witness")

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802 - the name is that of `logging`
        if self._canary.disabled:
            self._canary.disabled = self.logger.disabled = False
        return super().isEnabledFor(level)


class RateLimitedLog:
    """Logs a repeated warning only once a minute."""

    def __init__(self, log: Log) -> None:
        self._log = log
        #: Text -> monotonic time at which it was logged, for the last minute.
        self._logged_at: dict[str, float] = {}

    def warning(self, text: str) -> None:
        now = time.monotonic()
        self._logged_at = {logged: at for logged, at in self._logged_at.items() if now - at < REPEAT_SECONDS}
        if text not in self._logged_at:
            self._logged_at[text] = now
            self._log.warning("%s", text)


class LogForwarder:
    """Passes what is logged in a client's own thread to the log handlers in another thread. Use it as the context of
    everything that the client's thread does.

    A log handler may wait for the client, or for a lock that a caller of the client holds. If the client's thread
    waited for the handler, too, both would wait forever.
    """

    def __init__(self) -> None:
        self._records: queue.SimpleQueue[logging.LogRecord | None]
        self._thread: threading.Thread | None = None
        self._handled: logging.LogRecord | None = None
        #: Ids of the client's thread and of the one that calls the handlers.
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
            self._records = queue.SimpleQueue()  # not before: gevent may replace this class and threads later
            thread = threading.Thread(target=self._handle, name="raftq-log", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # the program ends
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
