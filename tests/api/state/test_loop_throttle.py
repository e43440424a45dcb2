"""`LoopThrottle` limits the calls in one iteration of the event loop, and keeps their order."""

import asyncio

from raftq.api.state.loop_throttle import CALLS_MAX, LoopThrottle


async def test_calls_beyond_the_maximum_wait_for_later_passes() -> None:
    pace, done = LoopThrottle(), list[int]()
    for number in range(2 * CALLS_MAX + 1):
        pace.call(lambda number=number: done.append(number))  # type: ignore[misc]
    turn = asyncio.ensure_future(pace.wait_turn())
    for count in (CALLS_MAX, 2 * CALLS_MAX, 2 * CALLS_MAX + 1):
        assert done == list(range(count))
        assert not turn.done()
        await asyncio.sleep(0)
    await turn


async def test_a_call_that_fails_does_not_keep_the_others_waiting() -> None:
    pace, done = LoopThrottle(), asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    for _ in range(CALLS_MAX):
        pace.call(lambda: None)
    pace.call(lambda: 1 / 0)
    pace.call(done.set)
    async with asyncio.timeout(60):
        await done.wait()
