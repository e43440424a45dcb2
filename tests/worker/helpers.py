import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftq.client.client import AsyncClient
from raftq.client.models import NewMessage
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node

PROGRAM = """
import asyncio, multiprocessing, signal, time
from raftq import Worker
from raftq.worker import os_signals

worker = Worker(concurrency=1)
fork = multiprocessing.get_context("fork")

@worker.handler("jobs")
def work(body: str) -> None:
    print("begun", flush=True)
"""


async def ended(folder: Path, node: Node, program: str, number: signal.Signals | None = None) -> tuple[int | None, str]:
    """Run a program, and return its exit code and output. Send it the signal when its handler has begun."""
    await asyncio.to_thread((folder / "program.py").write_text, PROGRAM + program)
    command, environment = (sys.executable, "-W", "ignore", "program.py"), {"RAFTQ_URL": node.url}
    process = await asyncio.create_subprocess_exec(*command, cwd=folder, stdout=subprocess.PIPE, env=environment)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(90):
            if number is not None:
                assert await process.stdout.readline() == b"begun\n"
                process.send_signal(number)
            said, _ = await process.communicate()
    except TimeoutError:
        process.kill()
        raise
    return process.returncode, said.decode()


QUEUE = "jobs"


@asynccontextmanager
async def at_work(worker: Worker) -> AsyncIterator[asyncio.Task[None]]:
    running = asyncio.create_task(worker.run(signals=False))
    try:
        yield running
    finally:
        if not worker.is_stopping:  # a second stop() would cancel handlers
            worker.stop()
        await running


async def enqueued(client: AsyncClient, *bodies: Any) -> None:
    await client.enqueue(QUEUE, [NewMessage(body=body) for body in bodies])


#: A value for each handler option, which differs from its default.
OPTION_VALUES = {
    "retries": 3,
    "backoff_seconds": 7.0,
    "retry_on": OSError,
    "circuit_breaker_seconds": 60.0,
    "dead_letter_queue": "elsewhere",
    "timeout_seconds": 9.0,
    "progress_timeout_seconds": 8.0,
    "result_seconds": 600.0,
    "keep_log": True,
    "process": True,
    "kind": "other",
    "concurrency": 2,
    "prefetch": 4,
    "lease_seconds": 11.0,
    "groups": ["ada"],
    "strict_order": True,
    "max_leased_per_group": 2,
    "fair": True,
    "max_leased": 3,
    "rate_limit": 5,
    "rate_seconds": 60.0,
}
