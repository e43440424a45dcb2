"""Admission control serves clients round robin, and lets small commands pass between large commands."""

import asyncio
from collections.abc import Callable

import pytest

from raftq.api.state import admission
from raftq.api.state.admission import LIGHT_CLIENT_WEIGHT, SOLE_CLIENT_REQUESTS, FairRequestBudget, LargeCommandGate
from tests.support.waiting import until


class Requests:
    """Requests of several clients. `begun` lists their clients in the order in which the requests were admitted."""

    def __init__(self, room: int) -> None:
        self.turns, self.begun = FairRequestBudget(100 * SOLE_CLIENT_REQUESTS), list[str]()
        self.turns._concurrency = room
        self.tasks: list[asyncio.Task[None]] = []

    async def ask(self, client: str, number: int = 1) -> None:
        self.tasks += [asyncio.create_task(self._one(client)) for _ in range(number)]
        await asyncio.sleep(0)

    async def _one(self, client: str) -> None:
        assert await self.turns.begin(client, 0) == 1
        self.begun.append(client)

    async def end(self, client: str) -> None:
        self.turns.end(client, 1)
        await asyncio.sleep(0)


async def test_a_client_that_asks_for_little_passes_one_that_asks_for_much() -> None:
    requests = Requests(room=10)
    await requests.ask("much", 100)
    assert requests.begun == ["much"] * 10
    await requests.ask("little")
    assert requests.begun[10:] == ["little"]


async def test_clients_that_wait_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "LIGHT_CLIENT_WEIGHT", 0)
    requests = Requests(room=1)
    await requests.ask("a", 4)
    await requests.ask("b", 3)
    for _ in range(5):
        await requests.end(requests.begun[-1])
    assert requests.begun == ["a", "a", "b", "a", "b", "a"]


async def test_a_waiting_request_begins_although_others_are_always_busy() -> None:
    requests = Requests(room=2)
    await requests.ask("other", 3)
    await requests.ask("a", LIGHT_CLIENT_WEIGHT + 2)
    assert requests.begun == ["other"] * 3 + ["a"] * LIGHT_CLIENT_WEIGHT
    for _ in range(2):
        await requests.end("a")
    assert requests.begun[3:] == ["a"] * (LIGHT_CLIENT_WEIGHT + 2)


async def test_a_client_without_others_is_not_held_back() -> None:
    requests = Requests(room=1)
    await requests.ask("a", SOLE_CLIENT_REQUESTS + 10)
    assert len(requests.begun) == LIGHT_CLIENT_WEIGHT + 10
    await requests.end("a")
    assert len(requests.begun) == SOLE_CLIENT_REQUESTS + 10


async def test_a_request_that_is_cancelled_leaves_its_place() -> None:
    requests = Requests(room=LIGHT_CLIENT_WEIGHT)
    await requests.ask("a", LIGHT_CLIENT_WEIGHT + 2)
    requests.tasks[LIGHT_CLIENT_WEIGHT].cancel()
    await asyncio.wait([requests.tasks[LIGHT_CLIENT_WEIGHT]])
    await requests.end("a")
    assert requests.begun == ["a"] * (LIGHT_CLIENT_WEIGHT + 1)
    for _ in range(LIGHT_CLIENT_WEIGHT):
        await requests.end("a")
    assert (requests.turns._idle, requests.turns._idle_by_client, requests.turns.used) == (0, {}, 0)


async def test_a_large_request_counts_for_several_small_ones_but_not_for_all() -> None:
    turns = FairRequestBudget(320)
    assert [await turns.begin("a", body_bytes) for body_bytes in (100, 10_000, 8 << 20)] == [1, 5, 20]


async def test_a_request_beyond_the_share_of_its_client_is_refused() -> None:
    turns = FairRequestBudget(1)
    assert [await turns.begin("a", 0) for _ in range(2)] == [1, 0]


async def test_large_commands_enter_the_log_one_at_a_time() -> None:
    large, running, order = LargeCommandGate(), asyncio.Event(), list[str]()

    async def propose(name: str) -> None:
        async with large.turn():
            order.append(name)
            await running.wait()

    tasks = [asyncio.ensure_future(propose(name)) for name in "abc"]
    await until(lambda: order == ["a"])
    tasks[1].cancel()
    running.set()
    await asyncio.wait(tasks)
    assert order == ["a", "c"]


class Loop:
    """A fake event loop whose clock advances by 0.25 s with each reading, and whose timers fire at once."""

    def __init__(self) -> None:
        self.now, self.pauses = 0.0, list[float]()

    def time(self) -> float:
        self.now += 0.25
        return self.now

    def call_later(self, pause: float, then: Callable[[], None]) -> None:
        self.pauses.append(pause)
        then()


async def test_small_commands_get_time_after_a_large_one(monkeypatch: pytest.MonkeyPatch) -> None:
    large, loop = LargeCommandGate(), Loop()
    monkeypatch.setattr(admission.asyncio, "get_running_loop", lambda: loop)
    for small in (0, 1):
        async with large.turn():
            large.small_commands += small
    assert loop.pauses == [0, 0.25]
