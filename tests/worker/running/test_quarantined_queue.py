"""A worker continues with its other queues while one is quarantined."""

import pytest

from raftq import AsyncClient, Worker
from raftq.replication.commands import Void
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import at_work


async def test_a_queue_that_cannot_be_set_up_does_not_delay_the_others(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.worker.running.run_loop.SET_UP_SECONDS", 0.01)
    monkeypatch.setattr("raftq.client.connection.response_outcomes._retry_after_seconds", lambda _response: 0.0)
    worker, done = Worker(client), list[str]()

    async def handle(body: str) -> None:
        done.append(body)

    for name in ("broken", "healthy"):
        await client.queue(name).enqueue(name)
        worker.handler(name, dead_letter_queue=f"{name}.dead")(handle)
    node.replica.apply(Void(1, "queue default/broken", "KeyError", ""))
    async with at_work(worker):
        await until(lambda: done == ["healthy"])
        await client.lift_quarantine("broken")
        await until(lambda: done == ["healthy", "broken"])
    assert (await client.queue_settings("broken"))["dead_letter_queue"] is not None
