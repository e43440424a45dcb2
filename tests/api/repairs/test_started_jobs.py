"""No undo or restore makes a job ready that was running and must not start again."""

# ruff: noqa: F811 - imported fixtures

import pytest

from raftq import Refused
from raftq.queues import message_format
from raftq.queues.features.single_starts import REASON
from raftq.requests import STARTED_ONCE
from tests.cli.repairs_helpers import TOOLS, site  # noqa: F401 - a fixture

COPY = {"body": 1, "has_started": True}


async def start_one_of_two(site):
    await site.client._settle("jobs", "extend", await site.lease(), {"expiry_reason": STARTED_ONCE})
    await site.lease()


def origins(site, queue):
    """Return for each message the queue and the reason of its death, or None."""
    source = site.copy(queue)
    found = [message_format.extension_of(each.message.data).dead for each in source.messages] if source else []
    return [dead and (dead.queue, dead.reason) for dead in found]


@pytest.mark.sweep
@pytest.mark.parametrize("tool", [tool for tool in TOOLS if tool != "move"])
async def test_a_started_job_returns_as_one_dead_letter_and_another_leased_job_is_ready(site, tool):
    await start_one_of_two(site)
    await site.cause_need_for(tool)

    ended = await site.repair(tool, "--json")
    await site.repair(tool)

    assert [ended.json["left_out"][kind]["count"] for kind in ("started", "lease")] == [1, 1]
    assert origins(site, "jobs") == [None]
    assert origins(site, "jobs.dead") == [("default/jobs", REASON)]


async def test_a_restore_leaves_no_dead_letter_of_a_job_that_is_still_running(site):
    await start_one_of_two(site)
    site.back_up()

    assert (await site.repair("restore")).code == 0
    assert (origins(site, "jobs"), origins(site, "jobs.dead")) == ([None, None], [])


async def test_only_a_repair_can_copy_a_started_job(site):
    await site.client.define_queue("jobs", {})
    with pytest.raises(Refused, match="it needs repair"):
        await site.client.enqueue_copies("jobs", [COPY])
