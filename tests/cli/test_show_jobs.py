"""`raftq messages show` begins with a job's call, and finds a job by its external id."""

import pytest

from raftq import AsyncClient, NewMessage, NextMessage
from raftq.node.exit_codes import Exit
from tests.cli.archive_helpers import archived  # noqa: F401

OWN = "0b9e8f0e-6d1c-4c58-9d53-0d5b4f6c1a77"


async def send(raftq, kind="shop.charge", *, name=OWN, is_acked=False, **fields):
    message = NewMessage(body={"customer": "ada"}, attributes={"kind": kind, "raftq_id": name}, **fields)
    async with AsyncClient(raftq.node.url) as client:
        await client.define_queue("jobs", {"result_seconds": 600})
        [stored] = (await client.enqueue("jobs", [message])).messages
        if is_acked:
            await client.ack("jobs", [(await client.lease("jobs"))[0].receipt], results=[7])
    return stored.id


@pytest.mark.sweep
@pytest.mark.usefixtures("archived")
@pytest.mark.parametrize("is_acked", [False, True])
async def test_the_output_begins_with_the_call(raftq, is_acked):
    shown = await raftq("messages", "show", await send(raftq, is_acked=is_acked))
    assert shown.out.startswith('shop.charge(customer="ada")\n'), shown


async def test_without_an_archive_the_output_says_why_the_call_is_missing(raftq):
    shown = await raftq("messages", "show", await send(raftq, is_acked=True))
    assert "Its task and arguments are not shown, because the archive is off." in shown.out


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("then", "label"),
    [(None, "result:"), ([NextMessage(queue="jobs", body=1)], "result of this step, not of its chain:")],
)
async def test_the_result_of_a_first_step_does_not_read_like_that_of_its_chain(raftq, then, label):
    shown = await raftq("messages", "show", await send(raftq, is_acked=True, then=then))
    assert shown.out.endswith(f"\n{label}\n7\n"), shown


async def test_a_uuid_needs_no_queue_and_another_id_does(raftq):
    first, second = await send(raftq), await send(raftq, name="row:7")
    assert (await raftq("messages", "show", OWN, "--json")).json["id"] == first
    assert (await raftq("messages", "show", "jobs", "row:7", "--json")).json["id"] == second
    assert (await raftq("messages", "show", "jobs")).code == 2


@pytest.mark.parametrize("queue", [(), ("jobs",)])
async def test_the_jobs_of_several_tasks_are_listed(raftq, queue):
    expected = [[await send(raftq, is_acked=True), "jobs", "shop.charge", "acked"]]
    expected += [[await send(raftq, "shop.ship"), "jobs", "shop.ship", "ready"]]
    shown = await raftq("messages", "show", *queue, OWN)
    assert sorted(line.split() for line in shown.out.splitlines()[1:]) == expected


@pytest.mark.sweep
@pytest.mark.parametrize("queue", [(), ("jobs",)])
async def test_an_unknown_id_fails_like_an_unknown_message_and_names_the_outbox(raftq, queue):
    await send(raftq, name="other")
    shown = await raftq("messages", "show", *queue, OWN)
    assert shown.code == (await raftq("messages", "show", "jobs", "1-0-99")).code != 0
    assert "outbox" in shown.error


@pytest.mark.sweep
@pytest.mark.parametrize("queue", [(), ("jobs",)])
async def test_a_uuid_in_upper_case_finds_its_job_unless_another_has_exactly_that_id(raftq, queue):
    lower = await send(raftq)
    assert (await raftq("messages", "show", *queue, OWN.upper(), "--json")).json["id"] == lower

    upper = await send(raftq, name=OWN.upper())
    assert (await raftq("messages", "show", *queue, OWN.upper(), "--json")).json["id"] == upper


async def test_other_external_ids_are_case_sensitive(raftq):
    await send(raftq, name="row:7")
    assert (await raftq("messages", "show", "jobs", "ROW:7")).code != 0


async def test_the_list_names_the_queue_to_which_a_job_has_moved(raftq):
    moved, _ = await send(raftq), await send(raftq, "shop.ship")
    async with AsyncClient(raftq.node.url) as client:
        await client.define_queue("other")
        await client.redrive_messages("jobs", [moved], to="other")

    rows = [" ".join(line.split()[1:]) for line in (await raftq("messages", "show", OWN)).out.splitlines()[1:]]
    assert sorted(rows) == ["jobs shop.charge ready in other", "jobs shop.ship ready"]


async def test_several_external_ids_are_refused_and_not_shown_as_unknown(raftq):
    shown = await raftq("messages", "show", "jobs", await send(raftq), OWN)
    assert (shown.code, "give an external id alone" in shown.error) == (Exit.REFUSED, True), shown


async def test_the_deletion_of_a_finished_job_does_not_advise_result_seconds(raftq):
    refused = await raftq("messages", "delete", "jobs", await send(raftq, is_acked=True), "--yes")
    assert ("it has finished" in refused.error, "result_seconds" in refused.error) == (True, False), refused
