"""An undo or a restore after a job's timeout gives the job the outcome that it would have had in its queue."""

import pytest

from raftq.queues import versions
from raftq.replication.commands import SetVersion
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import TOOLS, site  # noqa: F401 - fixtures

# ruff: noqa: F811


@pytest.mark.sweep
@pytest.mark.parametrize("tool", [tool for tool in TOOLS if tool != "move"])
async def test_a_repair_after_the_timeout_gives_a_job_only_a_signal_that_came_in_time(site, tool) -> None:
    for name in "order-1", "order-10", "order-2":
        await site.send(wait_for=name, delay_seconds=60)
    await site.cause_need_for(tool)
    site.replica.clock_ms += 59_000
    await site.client.signal("jobs", "order-10", "in time")
    site.replica.clock_ms += 2000
    await site.client.signal("jobs", "order-2", "late")
    ended = await site.repair(tool)
    outcomes = {message.wait_for: message.signal for message in await site.client.lease("jobs", max=10)}
    assert outcomes == {"order-1": None, "order-10": "in time", "order-2": None}
    assert [signal.delivered for signal in await site.client.signals("jobs")] == [True, False]
    assert "waits whose timeout has passed" in ended.out


async def test_a_timely_signal_follows_an_overdue_job_into_a_partition_of_another_queue(site) -> None:
    await site.client.define_queue("jobs", {"partitions": 2})
    await site.send("jobs.1", wait_for="a", delay_seconds=60)
    await site.cause_need_for("undo of a purge")
    await site.client.signal("jobs", "a", "paid")
    site.replica.clock_ms += 61_000
    await site.repair("undo of a purge", "--to", "new")
    assert [message.signal for message in await site.client.lease("new.1")] == ["paid"]


@pytest.fixture
def before_signal_times(monkeypatch):
    monkeypatch.setattr("tests.api.archive.conftest.VERSION_MAX", versions.DELIVERED_SIGNALS - 1)


@pytest.mark.sweep
@pytest.mark.usefixtures("before_signal_times")
async def test_a_signal_without_a_time_does_not_count_as_timely(site) -> None:
    await site.send(wait_for="a", delay_seconds=60)
    await site.cause_need_for("restore")
    site.replica.clock_ms += 61_000
    await site.client.signal("jobs", "a", "late")
    site.cluster.apply(SetVersion(versions.VERSION_MAX))
    await site.repair("restore")
    assert [message.signal for message in await site.client.lease("jobs")] == [None]
