"""Gives a test the timeout of a job in a process."""

import signal
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from raftq.client.consuming.lease import WorkSpec
from raftq.worker.job_state import JobState
from raftq.worker.processes import child


@contextmanager
def job(cancel_seconds=60, timeout_seconds=1000):
    """Run the block as a job with a timeout. Yields the state that the process shares with its worker."""
    state = SimpleNamespace(has_broken_connection=False)
    worker = SimpleNamespace(lock=child._PipeLock(int), interruption=SimpleNamespace(is_requested=False), state=state)
    previous = signal.getsignal(child.TIMEOUT_SIGNAL)
    try:
        with (
            mock.patch.object(child.running_queries, "CANCEL_SECONDS", cancel_seconds),
            child._job_timeout(WorkSpec("work", timeout_seconds), SimpleNamespace(_job_state=JobState()), worker),
        ):
            yield state
    finally:
        signal.signal(child.TIMEOUT_SIGNAL, previous)
