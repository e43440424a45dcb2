"""The commands lead to the dead letters of a queue, and their advice works as printed."""

# ruff: noqa: F811 - imported fixtures

import re
import shlex
from datetime import datetime
from types import SimpleNamespace

import pytest

from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture

TARGETS = pytest.mark.parametrize(
    ("settings", "dead"), [({"dead_letter_queue": "failed"}, "failed"), ({}, "jobs.dead")]
)


async def follow(site, text, start, *more):
    """Run the command in `text` that begins with these words."""
    command = re.search(rf"raftq ({start} [^`\n]*)", text)[1]
    ended = await site.raftq(*shlex.split(command), *more)
    assert ended.code == 0, ended
    return ended


@pytest.mark.sweep
async def test_the_advice_for_expired_dead_letters_returns_the_job_to_its_queue(site, monkeypatch):
    clock = SimpleNamespace(now=lambda zone: datetime.fromtimestamp(site.replica.clock_ms / 1000, zone))
    monkeypatch.setattr("raftq.cli.archive.replays.datetime", clock)
    await site.client.define_queue("jobs", {"retention_seconds": 60})
    await site.client.reject("jobs", await site.lease())
    site.replica.clock_ms += 61_000
    site.cluster.expire()
    site.replica.clock_ms += 2_000

    [cause] = (await site.raftq("why", "jobs.dead", "--json")).json["causes"]
    await follow(site, cause["help"], "archive replay", "--yes")
    await follow(site, cause["help"], "queues redrive", "--no-wait")
    site.cluster.expire()
    assert [(await site.client.stats(queue))["ready"] for queue in ("jobs", "jobs.dead")] == [1, 0]


async def test_the_advice_for_expired_jobs_needs_no_redrive(site):
    await site.client.define_queue("jobs", {"retention_seconds": 60})
    await site.send()
    site.replica.clock_ms += 61_000
    site.cluster.expire()

    [cause] = (await site.raftq("why", "jobs", "--json")).json["causes"]
    assert "archive replay" in cause["help"]
    assert "redrive" not in cause["help"]


@pytest.mark.sweep
@TARGETS
@pytest.mark.parametrize("partitions", [None, 2])
async def test_why_names_the_dead_letters_of_the_queue_and_no_others(site, settings, dead, partitions):
    await site.client.define_queue("jobs", settings | {"partitions": partitions})
    await site.client.define_queue("other", settings)
    await site.client.reject("jobs", await site.lease(), reason="no mailbox")

    text = (await site.raftq("why", "jobs")).out
    assert f"dead letters in {dead}: 1." in text
    assert "waiting retries" not in text
    assert "no mailbox" in (await follow(site, text, "jobs dead")).out

    other = await site.raftq("why", "other")
    assert (other.code, "dead letters" in other.out) == (0, False)


@pytest.mark.sweep
@TARGETS
async def test_a_restore_names_the_dead_letters_of_the_backup_if_it_has_any(site, settings, dead):
    await site.client.define_queue("jobs", settings)
    receipts = await site.lease()
    site.back_up()
    assert "dead-letter queue" not in (await site.repair("restore")).out

    await site.client.reject("jobs", receipts)
    await site.cause_need_for("restore")
    await site.client.delete_queue(dead)
    text = (await site.repair("restore")).out
    assert f"1 message in the dead-letter queue {dead}." in text

    await follow(site, text, "restore")
    assert (await site.raftq("queues", "redrive", dead, "--no-wait")).code == 0
    site.cluster.expire()
    assert (await site.client.stats("jobs"))["ready"] == 1
