"""`raftq worker --reload`."""

import os
import signal
import subprocess
import sys

import pytest

from raftq.cli.workers.reloader import require_reloading
from raftq.node.exit_codes import Fatal
from tests.client.fake_nodes import client_of

PROGRAM = """
import time
from raftq import SyncDelivery, Worker

worker = Worker()
worker.on_stop(lambda: print("stopped"))

@worker.handler("jobs")
def work(delivery: SyncDelivery) -> None:
    print("version %d, failures", delivery.failures)
    time.sleep(1000)
"""


async def read_line(stream):
    return (await stream.readline()).decode().strip()


@pytest.mark.slow
async def test_it_survives_a_syntax_error_and_runs_the_interrupted_job_with_the_new_code(raftq, node):
    source = raftq.folder / "tasks.py"
    source.write_text(PROGRAM % 1)
    async with client_of(node) as client:
        await client.queue("jobs").enqueue(1)
    process = await raftq.start("worker", "tasks", "--reload")
    try:
        assert await read_line(process.stdout) == "version 1, failures 0"

        source.write_text("def (")
        await process.stderr.readuntil(b"SyntaxError")
        assert await read_line(process.stdout) == "stopped"

        source.write_text(PROGRAM % 2)
        assert await read_line(process.stdout) == "version 2, failures 0"
    finally:
        process.send_signal(signal.SIGINT)
        out, _ = await process.communicate()

    assert (process.returncode, out) == (0, b"stopped\n")


@pytest.mark.slow
async def test_the_worker_stops_and_releases_its_job_if_the_reloader_is_killed(raftq, node):
    (raftq.folder / "tasks.py").write_text(PROGRAM % 1)
    async with client_of(node) as client:
        await client.queue("jobs").enqueue(1)
        process = await raftq.start("worker", "tasks", "--reload")
        await read_line(process.stdout)

        process.kill()
        await process.communicate()  # the worker holds the pipes until it exits

        assert [message.failures for message in await client.lease("jobs")] == [0]


def test_without_watchfiles_it_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "watchfiles", None)
    with pytest.raises(Fatal, match="pip install watchfiles"):
        require_reloading()


@pytest.mark.sweep
def test_the_terminal_gets_its_echo_back_after_a_worker_has_ended_at_a_debuggers_prompt(tmp_path):
    program = """
import fcntl, termios, tty
from raftq.cli.workers.reloader import Reloader

class Debugged(Reloader):
    def _start_worker(self):
        tty.setcbreak(0)
        self._is_stopping = True

fcntl.ioctl(0, termios.TIOCSCTTY)
Debugged(0).run()
print(bool(termios.tcgetattr(0)[3] & termios.ECHO))
"""
    controller, terminal = os.openpty()
    with os.fdopen(controller, "rb"), os.fdopen(terminal, "rb") as stdin:
        command = [sys.executable, "-c", program]
        assert subprocess.check_output(command, stdin=stdin, start_new_session=True, cwd=tmp_path) == b"True\n"
