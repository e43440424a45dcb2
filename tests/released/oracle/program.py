"""The registry of programs, and what they share.

A program is a function of a `Run`. It may use only public names of raftq, since it also runs with the last release.
"""

import asyncio
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import raftq
from tests.released.oracle.observation import Observation

#: No program needs nearly as long, even on a busy machine.
DEADLINE_SECONDS = 600
#: The name of each program, as SUBJECT/VARIANT -> its `Program`.
PROGRAMS = {}


class WorkerFailed(Exception):
    """The worker's `run` has raised the cause of this error."""


@dataclass(frozen=True)
class Program:
    function: Callable
    #: False for a program that runs under the `Recorder`, and so leaves no queues.
    uses_node: bool


def register(name, function, *, uses_node=True):
    assert name not in PROGRAMS, f"two programs are named {name}"
    PROGRAMS[name] = Program(function, uses_node)


def check_source():
    source = os.environ["ORACLE_SOURCE"]
    assert Path(raftq.__file__).is_relative_to(source), f"raftq comes from {raftq.__file__}, and not from {source}"


def program(function):
    """Register a function as a variant of the subject that its module names."""
    register(f"{function.__module__.rpartition('.')[2]}/{function.__name__}", function)
    return function


@dataclass
class Run:
    """One run of a program. RAFTQ_URL names a real node without queues."""

    name: str
    seen: Observation
    #: None in a worker's own process, which only declares functions.
    client: raftq.Client | None

    def queue(self, name="jobs"):
        """Return a queue name that no other program uses, since raftq gives some warnings once for each queue."""
        return re.sub(r"\W", ".", f"{self.name}.{name}")

    def worker(self, **options):
        """A failed job is retried once, and at once, so a repetition shows."""
        defaults = {"retries": 1, "backoff_seconds": 0, "dead_letter_queue": self.queue("dead")}
        return raftq.Worker(task_queue=self.queue("tasks"), **defaults | options)

    def work(self, worker):
        """Run the worker until no job is due, and note how many messages are left: dead letters, and jobs that wait."""
        has_started = asyncio.Event()

        @worker.task(name="started")
        async def started():
            """Without any job, the worker could be stopped during its start."""
            has_started.set()

        async def serve():
            try:
                await worker.run()
            except Exception as error:
                raise WorkerFailed from error

        async def stop_when_idle():
            await has_started.wait()
            while not await asyncio.to_thread(self.is_idle):
                await asyncio.sleep(0.02)
            worker.stop()

        async def main():
            async with asyncio.timeout(DEADLINE_SECONDS):
                await asyncio.gather(serve(), stop_when_idle())

        started.enqueue()
        asyncio.run(main())
        self.note_messages_left()

    def note_messages_left(self):
        if not _messages(self.client.stats(), "ready", "delayed", "leased"):
            return

        for name in self._queue_names():
            stats = self.client.stats(name)
            if _messages(stats, "ready", "delayed", "leased"):
                counts = {"stored": _messages(stats, "ready", "delayed"), "leased": stats["leased"]}
                self.seen.arrived(f"left in {name.removeprefix(self.queue(''))}", counts)

    def delete_queues(self):
        for name in self._queue_names():
            self.client.delete_queue(name)

    def is_idle(self):
        """One request counts all queues, so that a step is not missed on its way between two of them."""
        try:
            dead_letters = self.client.stats(self.queue("dead"))["ready"]
        except raftq.NotFound:
            dead_letters = 0
        return _messages(self.client.stats(), "ready", "leased") == dead_letters

    def _queue_names(self):
        return [queue["name"] for queue in self.client.queues()]


def _messages(stats, *states):
    return sum(stats[state] for state in states)
