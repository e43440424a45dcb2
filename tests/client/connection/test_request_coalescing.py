"""`Coalescer`: which calls share a request, and when each caller resumes."""

import asyncio

import pytest

from raftq.client.connection import request_coalescing
from raftq.client.connection.request_coalescing import Coalescer, Coalescers, PendingCall


class Counting(Coalescer[PendingCall]):
    """Answers each call with the number of its request. For each request, stores its size and the number of callers
    that had their answers when it was sent."""

    def __init__(self, requests: list[tuple[int, int]], told: list[int]) -> None:
        super().__init__(calls_max=5000)
        self.requests, self.told = requests, told

    async def send(self, calls: list[PendingCall]) -> None:
        self.requests.append((len(calls), len(self.told)))
        for _ in range(10):  # passes of the loop
            await asyncio.sleep(0)
        self.set_results(calls, [len(self.requests)] * len(calls))


async def called_again_and_again(tasks: int, times: int) -> list[tuple[int, int]]:
    """Return the size of each request, and the number of callers that had their answers when it was sent."""
    requests: list[tuple[int, int]] = []
    told: list[int] = []
    batchers: Coalescers[str, PendingCall] = Coalescers(lambda _: Counting(requests, told))

    async def call() -> None:
        for _ in range(times):
            joined = batchers["a"]
            joined.waiting.append(PendingCall(answer := joined.loop.create_future()))
            told.append(await answer)

    await asyncio.gather(*[call() for _ in range(tasks)])
    await batchers.flush()
    assert not batchers
    return requests


async def test_few_calls_share_each_request() -> None:
    assert await called_again_and_again(100, 3) == [(100, 0), (100, 100), (100, 200)]


async def test_with_many_calls_the_next_request_is_sent_before_all_callers_continue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(request_coalescing, "CALLERS_PER_STEP", 50)
    requests = await called_again_and_again(100, 3)
    assert requests[:3] == [(100, 0), (50, 50), (50, 100)]
    assert sum(size for size, _ in requests) == 300


async def test_waiting_calls_are_cancelled_with_their_batcher() -> None:
    batchers: Coalescers[str, PendingCall] = Coalescers(lambda _: Counting([], []))
    answers = []
    for _ in range(2):
        joined = batchers["a"]
        joined.waiting.append(PendingCall(answer := joined.loop.create_future()))
        answers.append(answer)
        await asyncio.sleep(0)
        await asyncio.sleep(0)  # the first is on its way
    batchers.cancel()
    await batchers.flush()
    assert [answer.cancelled() for answer in answers] == [True, True]
    assert not batchers
