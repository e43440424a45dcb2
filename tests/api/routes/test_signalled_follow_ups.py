"""A step of a chain whose signal is already stored."""

import pytest

from raftq.queues import versions
from raftq.queues.machine import Machine


@pytest.mark.parametrize(
    "ready", [1, pytest.param(0, marks=pytest.mark.machine_version(versions.FLUSHED_FOLLOW_UPS - 1))]
)
async def test_its_group_is_in_the_tables_when_the_entry_ends(client, ready):
    await client("PUT", "/v1/queues/next", {"max_leased_per_group": 1})
    await client("POST", "/v1/queues/next/signals", {"name": "paid"})
    step = {"queue": "next", "body": 2, "group": "ada", "wait_for": "paid", "delay_seconds": 60}
    sent = await client("POST", "/v1/queues/jobs/messages", {"body": 1, "then": [step]})
    assert sent.status == 201, sent.json
    [leased] = (await client("POST", "/v1/queues/jobs/lease", {})).json["messages"]
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [leased["receipt"]]})
    restarted = Machine(client.replica.machine._state.txn)
    assert restarted.view().ready_of_group("default/next", "ada") == ready
