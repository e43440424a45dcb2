"""Each call gets a thread at once, and a light load uses only one."""

import asyncio
import threading
import weakref
from contextlib import closing

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.worker.threads.thread_pool import ThreadPool
from tests.support.waiting import until

PATIENCE_SECONDS = 60


async def all_at_once(threads, count):
    barrier = threading.Barrier(count, timeout=PATIENCE_SECONDS)

    def meet():
        barrier.wait()
        return threading.current_thread()

    return await asyncio.gather(*(threads.call(meet) for _ in range(count)))


@pytest.mark.sweep
@given(st.lists(st.tuples(st.integers(0, 6), st.integers(1, 6)), min_size=1, max_size=5))
@settings(max_examples=30)
def test_no_call_waits_for_another_whatever_short_calls_run_beside_it(waves):
    async def run():
        with closing(ThreadPool()) as threads:
            for short, blocking in waves:
                *_, met = await asyncio.gather(
                    *(threads.call(int) for _ in range(short)), all_at_once(threads, blocking)
                )
                assert len(set(met)) == blocking
            assert threads.busy == 0

    asyncio.run(run())


async def test_after_a_burst_one_thread_runs_all_calls_of_a_light_load():
    with closing(ThreadPool()) as threads:
        await all_at_once(threads, 8)
        assert len({await threads.call(threading.get_ident) for _ in range(300)}) == 1


async def test_closing_ends_the_idle_threads_now_and_a_busy_one_after_its_call():
    threads, may_return = ThreadPool(), threading.Event()
    started = await all_at_once(threads, 3)
    busy = asyncio.create_task(threads.call(may_return.wait, PATIENCE_SECONDS))
    await asyncio.sleep(0)
    threads.close()
    await until(lambda: sum(thread.is_alive() for thread in started) == 1)

    may_return.set()
    assert await busy
    await until(lambda: not any(thread.is_alive() for thread in started))


async def test_an_idle_thread_holds_no_result():
    class Report:
        pass

    with closing(ThreadPool()) as threads:
        result = weakref.ref(await threads.call(Report))
        await until(lambda: result() is None)
