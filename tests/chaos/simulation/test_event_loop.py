"""asyncio runs unchanged on simulated time, always in the same order, and ends with its process."""

import asyncio
import gc
from functools import partial
from typing import Any

import pytest

from raftq.chaos.simulation.event_loop import Clock, Crashed, NodeLoop, Scheduler

pytestmark = pytest.mark.sweep


class World:
    def __init__(self, seed: int = 1) -> None:
        self.scheduler = Scheduler(seed)
        self.clock = Clock(self.scheduler, monotonic=500.0, wall=1_000.0)
        self.errors: list[BaseException] = []
        self.seen: list[tuple[float, str]] = []
        self.loop = self.process()

    def process(self) -> NodeLoop:
        return NodeLoop(self.scheduler, self.clock, self.scheduler.rng_for("a"), self.errors.append)  # type: ignore[abstract]

    def note(self, what: str) -> None:
        self.seen.append((round(self.scheduler.now, 3), what))


@pytest.fixture
def world() -> World:
    return World()


def test_sleeps_timeouts_and_threads_take_simulated_time(world: World) -> None:
    async def work() -> None:
        await asyncio.sleep(1.5)
        world.note("slept")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(2.0):
                await asyncio.Event().wait()
        world.note("timed out")
        world.note(await asyncio.to_thread(lambda: "thread"))

    world.loop.create_task(work())
    world.scheduler.run(60.0)
    assert [what for _, what in world.seen] == ["slept", "timed out", "thread"]
    assert [at for at, _ in world.seen] == pytest.approx([1.5, 3.5, 3.5], abs=0.01)
    assert world.scheduler.now == 60.0


def test_two_runs_of_a_seed_are_one_and_of_another_seed_another() -> None:
    def trace(seed: int) -> str:
        world = World(seed)

        async def work(name: str) -> None:
            for _ in range(20):
                await asyncio.sleep(world.scheduler.rng_for(name).random())
                world.loop.call_soon(world.note, name)

        for name in ("x", "y"):
            world.loop.create_task(work(name))
        world.scheduler.run(100.0)
        return world.scheduler.trace.hexdigest()

    assert trace(1) == trace(1)
    assert trace(1) != trace(2)


def test_what_is_called_soon_keeps_its_order(world: World) -> None:
    for number in range(20):
        world.loop.call_soon(world.note, str(number))
    world.scheduler.run(1.0)
    assert [what for _, what in world.seen] == [str(number) for number in range(20)]


def test_a_busy_loop_does_everything_later_and_in_order(world: World) -> None:
    """Events of the simulation, such as commits, come on time."""
    for number in range(1_000):
        world.loop.deliver(number / 1_000, world.note, str(number))
    world.scheduler.at(0.9, world.note, "committed")
    world.loop.busy_seconds = 0.5
    world.scheduler.run(1_000.0)
    assert (0.9, "committed") in world.seen
    done = [what for _, what in world.seen if what != "committed"]
    assert done == [str(number) for number in range(1_000)]
    assert world.seen[-1][0] > 2.0


def test_another_thread_goes_on_between_two_steps_or_in_the_middle_of_one(world: World) -> None:
    written: list[bool] = []
    found = set()

    def step() -> None:
        before = bool(written)
        for _ in range(10):
            world.loop.thread_switch_point()
        found.add((before, bool(written)))

    for number in range(100):
        world.scheduler.at(number, written.clear)
        world.scheduler.at(number, world.loop.run_in_thread, (number + 0.5) * 2e-5, partial(written.append, True))
        world.loop.deliver(number + 0.001, step)
    world.scheduler.run(200.0)
    assert found == {(False, True), (True, True)}


def test_a_paused_process_does_everything_later(world: World) -> None:
    world.loop.call_later(1.0, world.note, "timer")
    world.scheduler.at(0.5, world.loop.pause)
    world.scheduler.at(3.0, world.loop.resume)
    world.scheduler.run(10.0)
    assert world.seen == [(3.0, "timer")]


def test_a_fast_clock_ends_its_timers_early_and_its_steps_move_none(world: World) -> None:
    world.clock.drift(2.0)
    world.clock.step(-100.0)
    world.loop.call_later(1.0, world.note, "timer")
    world.scheduler.run(10.0)
    assert world.seen == [(0.5, "timer")]
    assert world.clock.monotonic() == pytest.approx(520.0)
    assert world.clock.wall() == pytest.approx(920.0)


def test_a_closed_process_runs_nothing_and_logs_no_warnings(world: World) -> None:
    ended: list[str] = []

    async def inner() -> None:
        try:
            await asyncio.sleep(5.0)
        finally:
            ended.append("inner")
            await asyncio.sleep(1.0)  # a dead process waits for nothing

    async def outer() -> None:
        try:
            await asyncio.gather(inner(), asyncio.to_thread(world.note, "thread"))
        finally:
            ended.append("outer")
            world.loop.create_task(inner())

    world.loop.create_task(outer())
    world.loop.call_later(3.0, world.note, "timer")
    world.scheduler.at(2.0, world.loop.close)
    world.scheduler.run(10.0)
    world.loop.call_soon(world.note, "late")
    world.scheduler.run(20.0)
    gc.collect()
    assert [what for _, what in world.seen] == ["thread"]
    assert sorted(ended) == ["inner", "outer"]
    assert world.errors == []


def test_a_crash_is_not_caught_by_what_it_ends(world: World) -> None:
    closed: list[float] = []
    world.loop.on_closed = lambda: closed.append(world.scheduler.now)

    def crash() -> None:
        try:
            raise Crashed
        except Exception:
            world.note("survived")

    world.loop.call_later(1.0, crash)
    world.loop.call_later(1.0, world.note, "after")
    world.scheduler.run(10.0)
    assert world.seen == []
    assert closed == [pytest.approx(1.0)]


def test_uncaught_exceptions_are_reported(world: World) -> None:
    def fail() -> None:
        raise ValueError("from a callback")

    async def work() -> Any:
        raise ValueError("from a task")

    world.loop.call_soon(fail)
    world.loop.create_task(work())
    world.scheduler.run(1.0)
    world.loop.close()
    assert [str(error) for error in world.errors] == ["from a callback", "from a task"]
