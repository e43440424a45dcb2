"""`raftq worker --reload`."""

import signal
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
