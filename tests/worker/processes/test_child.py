"""The parts of a handler process that can run in the test's own process."""

import signal
import threading
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from raftq.client.consuming.lease import WorkSpec
from raftq.worker.job_state import JobState, job_of
from raftq.worker.processes import child


@pytest.fixture
def worker() -> Iterator[Any]:
    previous = signal.getsignal(child.TIMEOUT_SIGNAL)
    yield SimpleNamespace(
        lock=child._PipeLock(after_use=lambda: None), interruption=SimpleNamespace(is_requested=False)
    )
    signal.signal(child.TIMEOUT_SIGNAL, previous)


@pytest.mark.parametrize("error", [None, LookupError, TimeoutError])
def test_the_timeout_of_a_job_that_has_ended_cannot_strike_the_next_job(worker: Any, error: Any) -> None:
    others = set(threading.enumerate())
    with (
        suppress(LookupError, TimeoutError),
        child._job_timeout(WorkSpec("work", 1000), SimpleNamespace(_job_state=JobState()), worker),
    ):
        [timer] = set(threading.enumerate()) - others
        if error is not None:
            raise error
    signal.raise_signal(child.TIMEOUT_SIGNAL)  # as if the timer had fired just now: raises no TimeoutError
    timer.join(60)
    assert not timer.is_alive()


def test_a_timeout_does_not_break_the_cleanup_of_an_interrupted_job(worker: Any) -> None:
    delivery = SimpleNamespace(_job_state=JobState())
    with child._job_timeout(WorkSpec("work", 1000), delivery, worker):
        worker.interruption.is_requested = True
        signal.raise_signal(child.TIMEOUT_SIGNAL)
    assert not job_of(delivery).has_timed_out


def test_a_job_that_is_logging_whenever_its_timeout_strikes_gets_the_warning(worker: Any, caplog: Any) -> None:
    with child._job_timeout(WorkSpec("chatter", 1000), SimpleNamespace(_job_state=JobState()), worker), worker.lock:
        signal.raise_signal(child.TIMEOUT_SIGNAL)
    assert "chatter has caught the TimeoutError" in caplog.text
