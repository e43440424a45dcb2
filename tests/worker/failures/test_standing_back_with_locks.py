"""A worker whose calls hang in threads keeps their locks, so it must leave further groups to other workers."""

import threading
from contextlib import AsyncExitStack

import pytest

from raftq import AsyncClient, NewMessage, Worker
from raftq.worker.failures import standing_back, streak
from tests.client.memory_node import URL, MemoryNode
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work

pytestmark = pytest.mark.sweep

GROUPS = 12


class Bank:
    """Its workers have one slot each. A call hangs if `hangs(worker, account)` says so."""

    def __init__(self, stack: AsyncExitStack, hangs) -> None:
        self._stack, self._hangs, self._node, self._ended = stack, hangs, MemoryNode(), threading.Event()
        self.hung, self.done = [], []

    async def send(self, accounts) -> None:
        async with AsyncClient(URL, transport=self._node) as client:
            await client.enqueue(QUEUE, [NewMessage(body=each, group=str(each)) for each in accounts])

    async def start(self, name: str, **options) -> Worker:
        client = await self._stack.enter_async_context(AsyncClient(URL, transport=self._node))
        worker = Worker(client, name=name, concurrency=1, **options)

        @worker.handler(QUEUE)
        def post(account: int) -> None:
            if self._hangs(name, account):
                self.hung.append(account)
                self._ended.wait()
            else:
                self.done.append(account)

        if not self.hung:
            await client.define_queue(QUEUE, {"max_leased_per_group": 1})
            await self.send(range(GROUPS))
        await self._stack.enter_async_context(at_work(worker))
        self._stack.callback(self._ended.set)
        return worker


async def test_a_worker_whose_calls_hang_locks_only_five_groups_and_is_reported(monkeypatch) -> None:
    monkeypatch.setattr(streak, "PROBATION_SECONDS", 3600)
    monkeypatch.setattr(standing_back, "LOOK_SECONDS_MIN", 0.02)
    async with AsyncExitStack() as stack:
        bank = Bank(stack, lambda worker, _: worker == "broken")
        broken = await bank.start("broken", timeout_seconds=0.05)
        await until(lambda: broken.counts.ended[QUEUE, "released"] >= 3)
        assert "standing_back" not in broken.counts.as_text()

        await bank.start("healthy")
        await until(lambda: len(bank.done) == GROUPS - len(bank.hung))
        assert len(bank.hung) == 5

        monkeypatch.setattr(streak, "REPORT_SECONDS", 0)
        await bank.send(range(GROUPS, GROUPS + 20))
        await until(lambda: 'error="TimeoutError"} 1' in broken.counts.as_text())


async def test_a_lone_worker_gets_past_many_groups_that_hang(monkeypatch) -> None:
    monkeypatch.setattr(streak, "PROBATION_SECONDS", 0.05)
    async with AsyncExitStack() as stack:
        bank = Bank(stack, lambda _, account: account < 8)
        await bank.start("lone", timeout_seconds=0.05)
        await until(lambda: len(set(bank.done)) == GROUPS - 8)
