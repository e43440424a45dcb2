"""A node whose stderr is not read keeps running: it buffers its log, drops audit lines last, and logs the gap."""

import json
import logging
import os
import subprocess
import sys
from contextlib import suppress

import pytest
import structlog

from raftq.node import log_buffer, logs
from raftq.node.local.polling import wait_until
from tests.node.logs_helpers import logging_as_before  # noqa: F401 - a fixture


@pytest.fixture
def pipe(monkeypatch):
    """A pipe that is full of line feeds."""
    monkeypatch.setattr(log_buffer, "BUFFER_BYTES", 8000)
    monkeypatch.setattr(log_buffer, "_log", structlog.get_logger("raftq.node"))
    ends = os.pipe()
    with os.fdopen(ends[0]) as reader, os.fdopen(ends[1], "w") as writer:
        os.set_blocking(ends[1], False)
        with suppress(BlockingIOError):
            while True:
                os.write(ends[1], b"\n" * 4096)
        yield reader, writer


def log_to(writer):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stderr", writer)
        logs.setup("info", "json", "n1")


@pytest.mark.parametrize("blocks", [True, False])
def test_audit_lines_are_dropped_last_and_the_gap_is_logged(pipe, blocks):
    reader, writer = pipe
    os.set_blocking(writer.fileno(), blocks)
    log_to(writer)
    for name in ("node", "audit"):
        assert log_buffer.dropped_total().audit_lines == 0
        for number in range(100):
            structlog.get_logger(f"raftq.{name}").info(name, number=number)
    dropped = log_buffer.current_gap()
    kept = {"node": [], "audit": []}
    for line in map(json.loads, filter(str.strip, reader)):
        if line["event"] == "log lines were dropped":
            break
        kept[line["event"]].append(line["number"])
    assert (line["lines"], line["audit_lines"]) == dropped == log_buffer.dropped_total()
    assert kept["audit"] == list(range(100 - dropped.audit_lines)) != []
    assert kept["node"] == list(range(100 - dropped.lines + dropped.audit_lines)) != []
    assert log_buffer.current_gap() == (0, 0)


def test_lines_for_a_reader_that_has_exited_are_counted(pipe):
    reader, writer = pipe
    log_to(writer)
    reader.close()
    logging.getLogger("raftq.audit").info("lost")
    wait_until(lambda: log_buffer.dropped_total() == (1, 1), 60, "the count")


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [True, False])
def test_an_exit_writes_the_buffer_but_does_not_wait_forever(is_read):
    program = f"""
import logging
from raftq.node import log_buffer, logs
log_buffer._FLUSH_SECONDS = {60 if is_read else 0.01}
logs.setup("info", "json", "n1")
for _ in range(200):
    logging.info("x" * 10_000)
print(flush=True)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.readline()
        if is_read:
            assert len(process.stderr.readlines()) == 200
        assert process.wait(60) == 0
