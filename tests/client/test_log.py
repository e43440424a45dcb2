"""raftq's log records reach the program's log, however the program configures logging."""

import logging
import logging.config
from collections.abc import Callable, Iterator
from io import StringIO
from pathlib import Path

import pytest

import raftq
from raftq.client.log import Log
from raftq.worker.processes.child_process import _log_if_record
from raftq.worker.processes.messages import ForwardedLogRecord

FILE = """
[loggers]
keys=root
[handlers]
keys=
[formatters]
keys=
[logger_root]
handlers=
"""


class Lines(logging.Handler):
    """Keeps what is logged."""

    def __init__(self) -> None:
        super().__init__()
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.texts.append(record.getMessage())


@pytest.fixture
def lines() -> Iterator[Lines]:
    """Restore the log of the tests at the end."""
    root = logging.root
    loggers = [each for each in root.manager.loggerDict.values() if isinstance(each, logging.Logger)]
    level, handlers, disabled = root.level, root.handlers[:], [each.disabled for each in loggers]
    yield Lines()
    root.handlers[:] = handlers
    root.setLevel(level)
    for logger, was_disabled in zip(loggers, disabled, strict=True):
        logger.disabled = was_disabled


@pytest.mark.parametrize(
    "set_up",
    [lambda: logging.config.dictConfig({"version": 1}), lambda: logging.config.fileConfig(StringIO(FILE))],
    ids=["dictConfig", "fileConfig"],
)
def test_a_program_that_sets_up_its_log_finds_raftq_there(lines: Lines, set_up: Callable[[], None]) -> None:
    log = Log("raftq.set_up")
    for text in ("a job failed", "a second one failed"):
        set_up()
        assert log.logger.disabled
        logging.root.addHandler(lines)
        log.error(text)
    set_up()
    logging.root.addHandler(lines)
    record = logging.makeLogRecord({"name": "raftq.set_up", "levelno": logging.ERROR, "msg": "of a process"})
    assert _log_if_record(ForwardedLogRecord(vars(record), None))
    assert lines.texts == ["a job failed", "a second one failed", "of a process"]


def test_a_program_can_silence_raftq(lines: Lines) -> None:
    log = Log("silenced.worker")
    logging.config.dictConfig({"version": 1, "loggers": {"silenced": {"level": "ERROR"}}})
    logging.root.addHandler(lines)
    log.warning("below the level")
    log.error("above the level")
    log.logger.disabled = True
    log.error("disabled by name")
    assert lines.texts == ["above the level"]


def test_the_client_and_the_worker_have_no_other_loggers() -> None:
    """`dictConfig` would disable them."""
    folders = [Path(raftq.__file__).parent / name for name in ("client", "worker", "testing", "django")]
    files = [file for folder in folders for file in folder.rglob("*.py")]
    assert "log.py" in {file.name for file in files}
    assert [file.name for file in files if 'getLogger("raftq' in file.read_text(encoding="utf-8")] == []
