"""A retry of a manual run sends nothing, whatever has become of the schedule's target."""

import pytest

from raftq.queues import versions
from raftq.replication.commands import SetVersion

TARGETS = [{"queue": "a"}, {"queue": "wide"}, {"topic": "news"}]


async def aim(client, target, name="hourly"):
    await client("PUT", "/v1/queues/wide", {"partitions": 2})
    await client("PUT", "/v1/topics/news")
    await client("PUT", "/v1/topics/news/subscriptions/b")
    await client("PUT", f"/v1/schedules/{name}", {"interval_seconds": 3600, "message": {"body": 1}, **target})


async def run(client, request_id, name="hourly"):
    reply = await client("POST", f"/v1/schedules/{name}/run", {"request_id": request_id})
    assert reply.status == 201, reply
    return reply.json["id"], reply.json["queues"]


def stored(client):
    view, keys = client.replica.stale(), [f"default/{name}" for name in ("a", "b", "wide.0", "wide.1")]
    return sum(view.message_count(key) for key in keys if view.settings(key))


@pytest.mark.sweep
@pytest.mark.parametrize("first", TARGETS)
@pytest.mark.parametrize("second", TARGETS)
async def test_a_retried_run_is_not_sent_to_the_new_target(client, first, second):
    await aim(client, first)
    sent = await run(client, "one")
    await aim(client, second)
    assert (await run(client, "one"), stored(client)) == (sent, 1)
    await run(client, "two")
    assert stored(client) == 2


async def test_a_request_id_applies_to_one_schedule(client):
    for name in "hourly", "daily":
        await aim(client, TARGETS[0], name)
        await run(client, "x" * 128, name)
    assert stored(client) == 2


@pytest.mark.machine_version(versions.RETRIED_RUNS - 1)
@pytest.mark.parametrize("target", TARGETS)
async def test_a_run_that_is_retried_after_the_upgrade_is_sent_once(client, target):
    await aim(client, target)
    sent = await run(client, "one")
    assert max(getattr(command, "since", 1) for command in client.replica.applied) < versions.RETRIED_RUNS
    await client.replica.propose(SetVersion(versions.VERSION_MAX))
    assert (await run(client, "one"), stored(client)) == (sent, 1)
