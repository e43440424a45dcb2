"""The tasks that wait for the threads of a snapshot transfer."""

import asyncio
from unittest import mock

from raftq.replication.network.snapshot_transfer import ThreadTasks


async def test_an_interrupt_ends_if_a_task_has_only_just_finished():
    async def fail():
        raise OSError

    def gather(*tasks, real=asyncio.gather, **options):
        assert counted.call_count < 10, "the loop never yields"
        return real(*tasks, **options)

    failures = []
    threads = ThreadTasks(failures.append)
    task = threads.start(fail())
    await asyncio.sleep(0)
    assert (task.done(), failures) == (True, [])
    with mock.patch("asyncio.gather", side_effect=gather) as counted:
        await threads.interrupt()
    assert failures == [task.exception()]
