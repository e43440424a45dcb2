"""A codec that fails on a job's result or failure reason does not make the handler run again."""

import math

import pytest

from raftq import AsyncClient, Delivery, NextMessage, Rejected, Worker
from raftq.worker.jobs.settler import RESULT_RETRY_SECONDS
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.helpers import QUEUE
from tests.worker.memory_worker import drain

pytestmark = pytest.mark.sweep


class Store:
    def __init__(self, down_seconds):
        self._down_seconds = down_seconds

    def encode(self, data):
        if b"answer" in data and virtual_time.now() < self._down_seconds:
            raise ConnectionError("the store is down")
        return data

    def decode(self, data):
        return data


@pytest.mark.parametrize("down_seconds", [RESULT_RETRY_SECONDS - 5, math.inf])
def test_a_step_is_rejected_only_if_its_codec_keeps_failing(down_seconds):
    calls = []

    async def run():
        async with AsyncClient(URL, transport=MemoryNode(), codec=Store(down_seconds)) as client:
            worker = Worker(client, dead_letter_queue="dead", retries=5)

            @worker.handler(QUEUE, lease_seconds=5)
            async def first(_delivery: Delivery) -> str:
                calls.append(1)
                return "answer"

            await client.define_queue("next")
            await client.queue(QUEUE).enqueue(1, then=[NextMessage(queue="next", takes_result=True)])
            await drain(worker)
            is_up = down_seconds < math.inf
            assert [(await client.stats(name))["ready"] for name in ("next", "dead")] == [is_up, not is_up]

    virtual_time.run(run())
    assert calls == [1]


class FailsOnReasons(Store):
    def encode(self, data):
        if b"secret" in data:
            raise ConnectionError("the store is down")
        return data


@pytest.mark.parametrize(("error", "runs"), [(RuntimeError, 2), (Rejected, 1)])
def test_a_failed_job_is_settled_without_its_reason_if_the_codec_fails(error, runs, caplog):
    calls = []

    async def run():
        async with AsyncClient(URL, transport=MemoryNode(), codec=FailsOnReasons(0)) as client:
            worker = Worker(client, dead_letter_queue="dead", retries=1)

            @worker.handler(QUEUE, lease_seconds=600)
            async def fail(_body: int) -> None:
                calls.append(1)
                raise error("secret")

            await client.queue(QUEUE).enqueue(1)
            await drain(worker)
            assert virtual_time.now() < 600, "the message waited for the end of its lease"
            [dead] = (await client.peek("dead")).messages
            assert "secret" not in repr(dead)

    virtual_time.run(run())
    assert len(calls) == runs
    assert "without its reason" in caplog.text
