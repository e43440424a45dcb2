"""The event loop of `virtual_time.py`."""

import asyncio

from tests.worker import virtual_time


def test_a_timer_never_runs_before_its_time_in_a_busy_loop():
    async def check():
        loop, times = asyncio.get_running_loop(), []
        loop.call_at(1e-14, lambda: times.append(loop.time()))
        while not times:
            await asyncio.sleep(0)
        assert times == [1e-14]

    virtual_time.run(check())
