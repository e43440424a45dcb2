"""What an undo and a restore do with the later steps of chains, and what they say about them."""

# ruff: noqa: F811 - imported fixtures

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftq import NewMessage, NextMessage
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import BACKUP, site  # noqa: F401 - a fixture

TOOLS = ["undo of a purge", "undo of a deletion", "restore"]
REFUND = NextMessage(queue="steps", body="refund", when="failed")


def step(body, **fields):
    return NextMessage(queue="steps", body=body, **fields)


async def finish(site, queue):
    """Ack all messages of the queue, also those that the acks send. Return their bodies."""
    bodies = []
    while site.copy(queue) is not None and (messages := await site.client.lease(queue)):
        bodies += [message.body for message in messages]
        await site.client.ack(queue, [message.receipt for message in messages])
    return bodies


async def send_beside_batches(site, then):
    async with site.client.batch("cancelled") as cancelled, site.client.batch("live"):
        await site.send(then=then)
    await cancelled.cancel()


@pytest.mark.sweep
@pytest.mark.parametrize("tool", TOOLS)
async def test_a_copy_sends_no_part_of_a_cancelled_batch_and_keeps_the_other_steps(site, tool):
    ship = step("ship", batch="cancelled", then=[step("after ship")])
    mail = step("mail", batch="live", then=[step("deep part", batch="cancelled"), step("after mail")])
    await send_beside_batches(site, [ship, mail])
    await site.cause_need_for(tool)

    left_out = (await site.repair(tool, "--json", *["--with-parts"] * (tool != "restore"))).json["left_out"]
    assert {kind: left_out[kind]["count"] for kind in ("cancelled_step", "batch")} == {"cancelled_step": 2, "batch": 1}
    assert await finish(site, "jobs") == [1]
    assert await finish(site, "steps") == ["mail", "after mail"]


@pytest.mark.sweep
@pytest.mark.parametrize("tool", TOOLS)
async def test_a_dropped_step_is_printed_as_left_out_and_not_as_the_chain_of_a_dead_letter(site, tool):
    await send_beside_batches(site, [step("ship", batch="cancelled")])
    await site.cause_need_for(tool)

    ended = await site.repair(tool)
    assert "parts of a cancelled batch" in ended.out.partition("Left out:")[2]
    assert "dead letter" not in ended.out + ended.error


@pytest.mark.sweep
@pytest.mark.parametrize("then", [[REFUND], [step("mail", then=[REFUND])]])
async def test_a_restore_keeps_a_cancelled_part_that_has_an_error_callback(site, then):
    await send_beside_batches(site, [step("ship", batch="cancelled", then=then)])
    site.back_up()

    assert "cancelled_step" not in (await site.repair("restore", "--as", "copy", "--json")).json["left_out"]
    await finish(site, "copy")
    assert "ship" in await finish(site, "steps")


def chains(children):
    batches = st.sampled_from([None, "live", "cancelled"])
    return st.lists(st.builds(lambda batch, then: step("step", batch=batch, then=then), batches, children), max_size=2)


@pytest.fixture
async def drawn_chains():
    drawn = []

    @settings(max_examples=25, suppress_health_check=list(HealthCheck))
    @given(chains(chains(chains(st.just([])))))
    def draw(then):
        drawn.append(then)

    draw()
    return drawn


@pytest.mark.sweep
async def test_the_copies_of_any_chains_send_as_many_steps_as_their_originals(site, drawn_chains):
    async with site.client.batch("cancelled") as cancelled, site.client.batch("live"):
        await site.client.enqueue("jobs", [NewMessage(body=1, then=then) for then in drawn_chains])
    await cancelled.cancel()
    site.back_up()
    await finish(site, "jobs")
    of_originals = await finish(site, "steps")

    assert "cancelled_step" in (await site.repair("restore", "--as", "copy", "--json")).json["left_out"]
    await finish(site, "copy")
    assert await finish(site, "steps") == of_originals != []


@pytest.mark.sweep
@pytest.mark.parametrize("tool", ["undo of a purge", "undo of a deletion"])
async def test_an_undo_ships_no_chain_whose_batch_has_sent_its_refund(site, tool):
    async with site.client.batch("order", then=[REFUND]):
        await site.send(then=[step("label", then=[step("ship", batch="order")])])
    await site.send(then=[step("mail")])
    await site.cause_need_for(tool)
    assert await finish(site, "steps") == ["refund"]

    assert "Up to 1 message would return" in (await site.repair(tool, "--dry-run")).out
    assert (await site.repair(tool, "--json")).json["left_out"]["part"]["count"] == 1
    assert (await finish(site, "jobs"), await finish(site, "steps")) == ([1], ["mail"])

    await site.repair(tool, "--with-parts")
    assert (await finish(site, "jobs"), await finish(site, "steps")) == ([1], ["label", "ship"])


@pytest.mark.sweep
async def test_a_skipped_chain_still_returns_on_request_after_its_batch_was_cancelled(site):
    async with site.client.batch("order") as batch:
        await site.send(then=[step("ship", batch="order")])
        await site.send("other", batch="order")
    await site.cause_need_for("undo of a purge")
    await site.repair("undo of a purge")
    await batch.cancel()

    await site.repair("undo of a purge", "--with-parts")
    assert (await finish(site, "jobs"), await finish(site, "steps")) == ([1], [])


def with_batches_as_bodies(then):
    return [step(each.batch or "plain", batch=each.batch, then=with_batches_as_bodies(each.then)) for each in then]


@pytest.mark.sweep
async def test_an_undo_of_any_chains_sends_no_former_part_unasked_and_each_job_once(site, drawn_chains):
    jobs = [NewMessage(body=number, then=with_batches_as_bodies(then)) for number, then in enumerate(drawn_chains)]
    async with site.client.batch("cancelled") as cancelled, site.client.batch("live"):
        await site.client.enqueue("jobs", jobs)
    await cancelled.cancel()
    await site.cause_need_for("undo of a purge")

    await site.repair("undo of a purge")
    returned = await finish(site, "jobs")
    assert {*await finish(site, "steps")} == {"plain"}

    await site.repair("undo of a purge", "--with-parts")
    assert sorted(returned + await finish(site, "jobs")) == [*range(len(jobs))]
    assert {*await finish(site, "steps")} == {"plain", "live"}


@pytest.mark.sweep
@pytest.mark.parametrize("tool", TOOLS)
@pytest.mark.parametrize(("fails", "sent"), [(False, ["ship"]), (True, ["refund"])])
async def test_a_step_returns_with_its_whole_chain_and_has_sent_no_callback(site, tool, fails, sent):
    await site.send(then=[step("ship"), REFUND])
    await site.cause_need_for(tool)
    assert await finish(site, "steps") == []

    await site.repair(tool)
    [message] = await site.client.lease("jobs")
    await (site.client.reject if fails else site.client.ack)("jobs", [message.receipt])
    assert await finish(site, "steps") == sent


@pytest.mark.sweep
async def test_a_job_that_was_cancelled_before_the_purge_sends_its_callback_and_does_not_return(site):
    job = await site.send(then=[step("ship"), REFUND])
    await site.client.lease("jobs")
    await site.client.cancel_message("jobs", job)
    await site.cause_need_for("undo of a purge")

    await site.repair("undo of a purge", "--with-parts")
    assert (await finish(site, "jobs"), await finish(site, "steps")) == ([], ["refund"])


async def test_a_copy_under_another_name_sends_its_callback_if_it_fails_but_not_if_its_queue_is_deleted(site):
    for _ in range(3):
        await site.send(then=[step("ship"), REFUND])
    site.back_up()

    error = (await site.repair("restore", "--as", "copy")).error
    assert "that name jobs still go there" in error
    assert "callback" not in error

    [message] = await site.client.lease("copy")
    await site.client.reject("copy", [message.receipt])
    await site.client.delete_queue("copy")
    site.cluster.expire()
    assert await finish(site, "steps") == ["refund"]


@pytest.mark.sweep
async def test_a_restore_under_the_old_name_or_without_chains_warns_of_no_steps(site):
    await site.send()
    site.back_up()
    assert (await site.repair("restore", "--as", "copy")).error == ""

    await site.send(then=[REFUND])
    await site.cause_need_for("restore")
    assert (await site.repair("restore")).error == ""


@pytest.mark.sweep
@pytest.mark.parametrize("tool", ["move", "undo of a purge", "undo of a deletion"])
async def test_a_repair_into_another_queue_says_that_later_steps_keep_the_old_name(site, tool):
    await site.send(then=[NextMessage(queue="jobs", body="ship")])
    await site.cause_need_for(tool)

    ended = await site.repair(tool, *([] if tool == "move" else ["--to", "new"]))
    assert "that name jobs still go there" in ended.out
    assert await finish(site, "new") == [1]
    assert await finish(site, "jobs") == ["ship"]


async def send_dead_letter(site, then):
    """Make `jobs` the dead-letter queue of `orders`, with one dead letter."""
    await site.client.define_queue("orders", {"dead_letter_queue": "jobs"})
    await site.send("orders", then=then)
    [message] = await site.client.lease("orders")
    await site.client.reject("orders", [message.receipt])


async def redrive(site):
    await site.client.redrive("jobs")
    site.cluster.expire()


@pytest.mark.sweep
@pytest.mark.parametrize("tool", [*TOOLS, "restore --stranded"])
async def test_the_chain_of_a_restored_dead_letter_continues_after_its_redrive(site, tool):
    await send_dead_letter(site, [step("ship", then=[step("mail")])])
    await site.cause_need_for(tool)

    ended = await site.repair(tool)
    assert "chains of dead letters" not in ended.out
    assert await finish(site, "steps") == []

    await redrive(site)
    assert (await finish(site, "orders"), await finish(site, "steps")) == ([1], ["ship", "mail"])


@pytest.mark.sweep
@pytest.mark.parametrize("tool", TOOLS)
async def test_the_ack_of_a_restored_dead_letter_continues_no_chain(site, tool):
    await send_dead_letter(site, [step("ship")])
    await site.cause_need_for(tool)

    await site.repair(tool)
    assert (await finish(site, "jobs"), await finish(site, "steps")) == ([1], [])


@pytest.mark.sweep
@pytest.mark.parametrize("tool", TOOLS)
async def test_a_chain_that_has_sent_its_callback_stays_ended_when_its_dead_letter_returns(site, tool):
    await send_dead_letter(site, [step("ship"), REFUND])
    await site.cause_need_for(tool)

    await site.repair(tool)
    await redrive(site)
    assert (await finish(site, "orders"), await finish(site, "steps")) == ([1], ["refund"])


async def fail_a_batch_fast(site):
    """Leave a dead letter, and a part that the leader has not removed yet."""
    async with site.client.batch("import", then=REFUND, dead="cancel"):
        receipts = await site.lease(batch="import")
        await site.send(batch="import", delay_seconds=600)
    await site.client.reject("jobs", receipts, reason="no header")


async def test_a_restore_leaves_out_the_other_parts_of_a_batch_that_has_failed_fast(site):
    await fail_a_batch_fast(site)
    site.back_up()

    left_out = (await site.repair("restore", "--as", "copy", "--json")).json["left_out"]
    assert (left_out["cancelled"]["count"], site.copy("copy").info.delayed) == (1, 0)


@pytest.mark.sweep
@pytest.mark.parametrize("words", ["queues undelete jobs.dead --yes", f"restore {BACKUP} --queue jobs.dead --add"])
async def test_the_dead_letter_that_has_cancelled_a_batch_returns_and_runs_outside_it(site, words):
    await fail_a_batch_fast(site)
    site.back_up()
    await site.client.purge_queue("jobs.dead")
    site.cluster.expire()

    assert (await site.raftq(*words.split())).code == 0
    await site.client.redrive_messages("jobs.dead", [letter.id async for letter in site.client.find("jobs.dead")])
    assert await finish(site, "jobs") == [1]
    state = await site.client.batch("import").cancel()
    assert (state.acked, state.lost, state.failed_part.reason) == (0, 1, "rejected: no header")
    assert await finish(site, "steps") == ["refund"]
