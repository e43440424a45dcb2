"""Sends the sample values to a `raftq worker`, which may be of another version, and writes what the routes saw.

The node has the producer's version. Warnings are not observed, since all values share the worker's log.

Usage: python -m tests.released.oracle.observe_apart OUTPUT WORKER_SOURCE [FLAG...]
See application.py for the variables.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import raftq
from raftq.testing import Server
from tests.released.oracle import application, journal, sides
from tests.released.oracle.program import DEADLINE_SECONDS


def work_until_idle(source, flags):
    command = [sys.executable, "-P", "-m", "raftq.cli", "worker", f"{application.__name__}:worker", *flags]
    environ = sides.environment(source) | {"RAFTQ_URL": os.environ["RAFTQ_URL"]}
    deadline = time.monotonic() + DEADLINE_SECONDS

    with subprocess.Popen(command, env=environ) as worker:
        try:
            while not application.shared.is_idle():
                assert worker.poll() is None, "the worker has exited"
                assert time.monotonic() < deadline, "the worker does not finish its jobs"
                time.sleep(0.2)
        finally:
            worker.terminate()
    assert worker.returncode == 0, f"the worker has exited with {worker.returncode}"


def observe(worker_source, flags):
    with Server(seconds=DEADLINE_SECONDS) as server, raftq.Client(server.url) as client:
        os.environ["RAFTQ_URL"] = server.url
        for run in (application.shared, *application.runs):
            run.client = client

        for route in application.routes:
            route.send()
        work_until_idle(worker_source, flags)
        for route in application.routes:
            route.read()

    writers = {run.name: run.seen for run in application.runs}
    journal.replay(writers)
    return {subject: writer.as_json() for subject, writer in writers.items()}


def main(output, worker_source, *flags):
    observations = observe(Path(worker_source), flags) if application.runs else {}
    Path(output).write_text(json.dumps(observations, indent=1))


if __name__ == "__main__":
    main(*sys.argv[1:])
