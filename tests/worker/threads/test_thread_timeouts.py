"""The warning that a job which times out in a thread escapes the limits of its queue."""

import pytest

from raftq import AsyncClient, Worker
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued


@pytest.mark.parametrize(
    ("settings", "timeout_seconds", "is_async", "limit"),
    [
        ({"max_leased": 2}, 600, False, "max_leased=2"),
        ({"max_leased_per_group": 1}, 600, False, "max_leased_per_group=1"),
        ({"max_leased": 2}, 600, True, None),
        ({"max_leased": 2}, None, False, None),
        ({}, 600, False, None),
    ],
)
async def test_a_timeout_in_threads_under_a_limit_is_reported_at_the_start(
    node: Node,
    client: AsyncClient,
    caplog: pytest.LogCaptureFixture,
    settings: dict[str, int],
    timeout_seconds: int | None,
    is_async: bool,
    limit: str | None,
) -> None:
    def in_thread() -> None: ...

    async def in_loop() -> None: ...

    await client.define_queue(QUEUE, settings)
    await enqueued(client, 1)
    worker = Worker(client)
    worker.handler(QUEUE, timeout_seconds=timeout_seconds)(in_loop if is_async else in_thread)
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "acked"])
    warnings = [line for line in caplog.messages if "keep running after a timeout" in line]
    assert [f"than {limit} of jobs allows" in line and "process=True" in line for line in warnings] == [True] * bool(
        limit
    )
