"""A worker says what its start waits for."""

import asyncio
import logging

import pytest

from raftq import Worker
from raftq.worker.processes.pool import ProcessPool
from raftq.worker.processes.worker_import import WorkerLocation
from raftq.worker.running import slow_start


@pytest.mark.parametrize("step", ["the hook or lifespan load_model", "its processes"])
async def test_a_slow_start_logs_its_step_repeatedly_and_still_succeeds(node, monkeypatch, caplog, step):
    monkeypatch.setattr(slow_start, "QUIET_SECONDS", 0.01)
    caplog.set_level(logging.INFO, "raftq.worker")
    worker = Worker(node.url)
    worker.place = WorkerLocation(__name__, "worker")
    worker.task(queue="cpu", process=step == "its processes", name="crunch")(lambda: None)

    async def load_model(*_):
        async with asyncio.timeout(30):
            while f"has waited 0.02 s for {step}" not in caplog.text:
                await asyncio.sleep(0.01)

    if step == "its processes":
        monkeypatch.setattr(ProcessPool, "start", load_model)
        monkeypatch.setattr("raftq.worker.running.run_loop.WorkerRun._serve_queue", lambda *_: asyncio.sleep(0))
    else:
        worker.on_start(load_model)
    await worker.run(until_empty=True, signals=False)

    logged = caplog.text.count("no queue is served yet")
    await asyncio.sleep(0.2)
    assert caplog.text.count("no queue is served yet") == logged
