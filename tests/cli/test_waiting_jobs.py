"""All commands give the same answer to why a job waits."""

import pytest

from raftq import AsyncClient, NewMessage, NextMessage


@pytest.fixture
async def client(raftq):
    async with AsyncClient(raftq.environment["RAFTQ_URL"]) as client:
        await client.define_queue("crm", {"max_leased_per_group": 1, "fair": True})
        yield client


async def test_a_message_and_its_batch_name_the_paused_group_and_the_next_steps(raftq, client):
    then = NextMessage(queue="mail", body=2, then=NextMessage(queue="alarm", body=3, when="failed"))
    async with client.batch("import", then=NextMessage(queue="report", body=4)):
        [sent] = (await client.enqueue("crm", [NewMessage(body=1, group="acme", batch="import", then=then)])).messages
    await client.pause("crm", group="acme")
    shown = (await raftq("messages", "show", "crm", sent.id)).out
    for text in shown, (await raftq("batches", "show", "import")).out:
        assert "waits in crm, because its group acme is paused." in text
    assert (
        "  if it succeeds: a job in mail\n"
        "    if that job fails: a job in alarm\n"
        "  when its batch finishes: a job in report\n"
    ) in shown


async def test_why_counts_and_serves_only_the_groups_that_are_not_paused(client):
    async def causes():
        return {cause.type: cause for cause in await client.causes("crm")}

    await client.enqueue("crm", [NewMessage(body=1, group=group) for group in "aaaabc"])
    assert (await causes())["no-consumer"].waiting == 6
    await client.pause("crm", group="b")
    assert (await causes())["no-consumer"].waiting == 5
    assert (await causes())["large-group"].text.endswith("The other unpaused group is served in turn.")
    await client.pause("crm", group="a")
    assert "large-group" not in await causes()


async def test_a_schedule_shows_that_its_jobs_die(raftq, client):
    await client.define_queue("reports", {"dead_letter_queue": "dead", "max_failures": 1})
    await raftq("schedules", "set", "pulse", "ping", "--every", "1d", "--queue", "reports")
    await raftq("schedules", "run", "pulse")
    [leased] = await client.lease("reports")
    await client.nack("reports", [leased.receipt])
    shown = (await raftq("schedules", "show", "pulse")).out
    assert "not sent  0\n" in shown
    assert "0 acked, 1 dead-lettered, 0 discarded. Failed attempts: 1." in shown
