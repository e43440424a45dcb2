"""Follows a guide in the current folder, as a reader would: `python -m tests.docs.reader docs/writing-jobs/workers.md`.

It saves the modules, and runs the programs and commands. It also supplies what the examples leave out: it awaits a
function `main`, and runs the worker of the latest module for each program that shows an output. What the programs and
their jobs print goes to the standard output.
"""

import asyncio
import importlib
import logging
import os
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from raftq import Client, Worker
from raftq.worker.worker import _workers
from tests.docs.programs import Program, is_continuation, module_name, programs_of

#: The headings under which jobs fail on purpose. Anywhere else, a warning in the log fails the test.
FAILING = {
    "Messages and jobs",
    "Retries",
    "Dead-letter queues (DLQ)",
    "Act after the final failure",
    "Poison messages",
    "Fail single messages",
    "When a step fails",
    "Stop at the first failure",
    "Tell the user what has happened",
    "Long jobs and checkpoints",
    "Stop a slow job",
    "Survive an outage",
    "Retry with the remaining work",
    "Report errors in a middleware",
}
#: For a page that only shows commands for the reader's own worker.
_DEFAULT_TASKS = """from raftq import Worker
worker = Worker()
@worker.task
def work() -> None: ...
"""
_WAITS_FOR_JOBS = re.compile(r"\.(a?result|jobs|wait|watch)\(")


class Reader:
    def __init__(self) -> None:
        self._worker: Worker | None = None
        self._variables: dict[str, Any] = {}

    def follow(self, programs: Iterable[Program]) -> None:
        Path("tasks.py").write_text(_DEFAULT_TASKS)
        for program in programs:
            logging.disable(logging.ERROR if program.heading in FAILING else logging.NOTSET)
            text = program.for_node(os.environ["RAFTQ_URL"])
            if program.language == "sh":
                _run_commands(text)
            elif name := module_name(text):
                self._save(name, text)
            elif self._worker is None or not program.output:
                self._run(text)
            elif _WAITS_FOR_JOBS.search(text):
                asyncio.run(self._run_beside(self._worker, text))
            else:
                self._run(text)
                asyncio.run(self._worker.run(until_empty=True))
        self._end_program()

    def _save(self, name: str, text: str) -> None:
        with Path(f"{name}.py").open("a" if is_continuation(text) else "w") as file:
            file.write(text)
        sys.modules.pop(name, None)
        _workers.clear()  # the reader starts each worker as a program of its own
        importlib.invalidate_caches()
        self._worker = getattr(importlib.import_module(name), "worker", None)

    def _run(self, text: str) -> None:
        if not is_continuation(text):
            self._end_program()
        exec(compile(text, "<example>", "exec", dont_inherit=True), self._variables)  # noqa: S102 - the manual's code
        if main := self._variables.pop("main", None):
            asyncio.run(main())

    async def _run_beside(self, worker: Worker, text: str) -> None:
        """Run a program that waits for its jobs, in a process of its own."""
        await worker.run(until_empty=True)  # the reader has started the worker first, so its queues are set up
        working = asyncio.create_task(worker.run())
        await asyncio.to_thread(subprocess.run, [sys.executable, "-c", text], check=True)
        worker.stop()
        await working

    def _end_program(self) -> None:
        for value in self._variables.values():
            if isinstance(value, Client):
                value.close()
        self._variables = {"__name__": "__main__"}


def _run_commands(text: str) -> None:
    script = re.sub("raftq (worker|dev) ", "raftq worker --until-empty ", text)  # the test has its own node
    ended = subprocess.run(["/bin/sh", "-ec", script], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, f"{script}{ended.stdout}{ended.stderr}"


if __name__ == "__main__":
    Reader().follow(each for each in programs_of(sys.argv[1]) if "def test_" not in each.text)
