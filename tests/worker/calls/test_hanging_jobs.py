"""When a job counts as hanging, in virtual time. `test_modes.py` checks the stacks of threads and processes."""

import asyncio
import re
from contextlib import closing
from types import SimpleNamespace

import pytest

from raftq.client import log
from raftq.client.consuming.lease import WorkSpec
from raftq.client.consuming.progress_record import ProgressRecord
from raftq.worker.calls.hanging_jobs import HangWatch, RunTimes
from raftq.worker.job_state import JobState
from tests.worker import virtual_time


@pytest.mark.parametrize(
    ("earlier", "timeout", "progress_until", "logged_at"),
    [
        ([0.1] * 10, None, 0, [60]),
        ([0.1] * 10 + [150], None, 0, [450]),
        ([0.1], None, 0, [600]),
        ([1000], None, 0, []),
        ([], 3000, 0, []),
        ([0.1] * 10, None, 2000, []),
        ([0.1] * 10, None, 1000, [1050]),
    ],
)
def test_a_long_job_is_logged_once_if_it_is_unusual_and_shows_no_progress(
    earlier, timeout, progress_until, logged_at, caplog, monkeypatch
):
    monkeypatch.setattr(log, "REPEAT_SECONDS", 0)
    lease = SimpleNamespace(subject="job 1 of jobs", record=None)
    delivery = SimpleNamespace(_lease=lease, _job_state=JobState())
    times = RunTimes()
    for seconds in earlier:
        times.add_success(seconds)

    async def export():
        for second in range(0, 2000, 20):
            if second < progress_until:
                lease.record = ProgressRecord(None, second)
            await asyncio.sleep(20)

    async def watch():
        task = asyncio.create_task(export())
        with closing(HangWatch(times, WorkSpec("export", timeout), task, [delivery])):
            await task

    virtual_time.run(watch())
    assert list(map(int, re.findall(r"has run for (\d+) s", caplog.text))) == logged_at
