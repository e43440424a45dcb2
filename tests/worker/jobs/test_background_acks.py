"""The worker marks an ack as background work only if nothing in the worker waits for it."""

import math

import pytest

from raftq import Worker


@pytest.mark.parametrize("situation", ["plain", "lease ends", "stopping", "failed before", "explicit"])
async def test_only_the_ack_of_an_ordinary_job_may_wait(node, client, monkeypatch, situation):
    monkeypatch.setattr("raftq.client.consuming.consumer.CARRY_MESSAGES_MAX", 0)  # no lease request takes the ack over
    worker = Worker(client)

    @worker.handler("jobs", lease_seconds=3600)
    async def job(delivery):
        if situation == "stopping":
            worker.stop()
        elif situation == "explicit":
            await delivery.ack()
        elif situation == "failed before" and not delivery.failures:
            await delivery.nack(delay_seconds=0)

    if situation == "lease ends":
        monkeypatch.setattr("raftq.client.consuming.lease.BACKGROUND_LEASE_SECONDS_MIN", math.inf)
    await client.queue("jobs").enqueue(1)
    await worker.run(until_empty=True)
    assert (node.replica.stale().queue("default/jobs").acked, node.replica.lingered) == (1, situation == "plain")
