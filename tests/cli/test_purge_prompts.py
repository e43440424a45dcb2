"""What the prompt and the result of a purge, a deletion and an undo say, and that it is what happens."""

# ruff: noqa: F811 - imported fixtures

import pytest

from raftq import NewMessage, NextMessage
from raftq.api.http import token_format
from raftq.api.repairs import undo_forecast
from raftq.api.routes import purge_preview
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.queues import versions
from raftq.queues.features.batches.part_reads import PartReads
from raftq.replication.commands import SetVersion, Void
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.api.token_helpers import made
from tests.cli.repairs_helpers import before_purged_chains, site  # noqa: F401 - fixtures

VERBS = pytest.mark.parametrize("verb", ["purge", "delete"])
ORDER = [NextMessage(queue="steps", body="ship"), NextMessage(queue="steps", body="refund", when="failed")]


async def send(site, count, **fields):
    await site.client.enqueue("jobs", [NewMessage(body=1, **fields)] * count)


async def prompt_and_result(site, verb, *options, queue="jobs"):
    """Without a terminal, the command fails with its question."""
    prompt = await site.raftq("queues", verb, queue, *options)
    result = await site.raftq("queues", verb, queue, "--yes", *options)
    assert result.code == 0, result
    site.cluster.expire()
    return prompt.error, result.error


@pytest.mark.sweep
@VERBS
@pytest.mark.parametrize("partitions", [None, 3])
async def test_the_prompt_and_the_result_name_results_callbacks_parts_and_the_undo(site, verb, partitions):
    await site.client.define_queue("jobs", {"partitions": partitions})
    for _ in range(7):
        await send(site, 1, then=ORDER)
    async with site.client.batch("import"):
        await send(site, 3, batch="import")
        await send(site, 2, batch="import", then=ORDER)

    for text in await prompt_and_result(site, verb):
        assert "Stored results are erased too" in text
        assert ("except in empty partitions" in text) == (verb == "purge" and partitions is not None)
        assert "7 error callbacks are dropped" in text
        assert "2 error callbacks are sent" in text
        assert "5 messages are counted as lost by a batch" in text
        assert "undelete jobs can undo this" in text
    assert (await site.client.stats("steps"))["ready"] == 2


@pytest.mark.sweep
@VERBS
async def test_the_prompt_and_the_result_say_that_there_is_no_undo(site, verb):
    await send(site, 1)
    await site.client.set_archive_mode("jobs", "off")

    for text in await prompt_and_result(site, verb):
        assert "This cannot be undone" in text
        assert "undelete" not in text
        assert "callback" not in text


@pytest.mark.sweep
@pytest.mark.usefixtures("before_purged_chains")
async def test_the_undo_of_a_purge_from_before_the_upgrade_skips_the_jobs_whose_callbacks_were_sent(site):
    await send(site, 2, then=ORDER)
    await send(site, 1)

    await site.client.purge_queue("jobs")
    site.cluster.expire()
    assert (await site.client.stats("steps"))["ready"] == 2

    site.cluster.apply(SetVersion(versions.PURGED_CHAINS))
    assert "Up to 1 message would return" in (await site.repair("undo of a purge", "--dry-run")).out
    assert (await site.repair("undo of a purge", "--json")).json["enqueued"] == 1


async def test_the_purge_of_an_empty_queue_says_that_it_keeps_the_results(site):
    await site.client.define_queue("jobs", {"result_seconds": 600})
    job = await site.send()
    [message] = await site.client.lease("jobs")
    await site.client.ack("jobs", [message.receipt], results=[7])

    prompt, result = await prompt_and_result(site, "purge")
    assert "unless the queue is still empty" in prompt
    assert "stored results stay" in result
    assert "undelete" not in result
    assert (await site.client.job("jobs", job)).result == 7


@pytest.mark.sweep
@VERBS
@pytest.mark.parametrize(("settings", "dead"), [({"dead_letter_queue": "failed"}, "failed"), ({}, "jobs.dead")])
async def test_the_prompt_and_the_result_count_the_dead_letters_that_remain(site, verb, settings, dead):
    await site.client.define_queue("jobs", settings)
    await send(site, 5)
    await site.client.reject("jobs", [message.receipt for message in await site.client.lease("jobs", max=3)])

    for text in await prompt_and_result(site, verb):
        assert f"3 dead letters remain in {dead}." in text
    assert (await site.client.stats(dead))["ready"] == 3


@pytest.mark.sweep
@VERBS
async def test_a_token_for_one_queue_can_empty_it_and_learns_no_count_of_its_dead_letters(site, verb, tmp_path):
    await send(site, 3)
    await site.client.reject("jobs", [message.receipt for message in await site.client.lease("jobs", max=2)])
    token_file = tmp_path / "token"
    token_file.touch(0o600)
    token_file.write_text(token_format.text(made(site.cluster.client, "admin:jobs")))
    site.raftq.node.tokens_required = True

    for text in await prompt_and_result(site, verb, "--token-file", str(token_file)):
        assert "Any dead letters remain in jobs.dead, which this token may not read." in text


@pytest.mark.sweep
@VERBS
async def test_a_quarantined_queue_can_be_emptied_although_its_steps_are_not_counted(site, verb):
    await send(site, 1, then=ORDER)
    site.cluster.apply(Void(48, "queue default/jobs", "KeyError", "batches.py:7", "0.17.0"))

    for text in await prompt_and_result(site, verb):
        assert "Not all error callbacks and parts of batches could be counted." in text


async def test_a_count_that_runs_out_of_time_is_a_lower_bound(site, monkeypatch):
    monkeypatch.setattr(purge_preview, "COUNT_SECONDS_MAX", 0)
    await send(site, RECORDS_PER_STEP + 1, then=ORDER)

    for text in await prompt_and_result(site, "purge"):
        assert f"At least {RECORDS_PER_STEP} error callbacks are dropped" in text


async def test_the_count_reads_each_step_once_and_in_small_pieces(site, monkeypatch):
    monkeypatch.setattr(purge_preview, "COUNT_SECONDS_MAX", 600)
    await send(site, 4 * RECORDS_PER_STEP, then=ORDER)
    add_purge_effects = PartReads.add_purge_effects
    totals = []

    def observed(view, effects, *arguments):
        cursor = add_purge_effects(view, effects, *arguments)
        totals.append(effects.dropped_callbacks)
        return cursor

    monkeypatch.setattr(PartReads, "add_purge_effects", observed)
    assert (await site.client.read("/v1/queues/jobs/purge", dict))["complete"]
    assert totals == [RECORDS_PER_STEP * steps for steps in (1, 2, 3, 4)]


async def purge_mixed_queue(site):
    """Of the 12 messages, 5 are parts, 1 is cancelled, and 2 expire."""
    await site.send()
    [message] = await site.client.lease("jobs")
    await site.client.cancel_message("jobs", message.id)
    await send(site, 4, then=ORDER)
    await send(site, 2, expires_seconds=1)
    async with site.client.batch("import"):
        await send(site, 5, batch="import")

    await site.cause_need_for("undo of a purge")
    site.replica.clock_ms += 2_000


@pytest.mark.sweep
@pytest.mark.parametrize(("options", "count"), [([], 4), (["--with-parts"], 9)])
async def test_the_dry_run_and_the_prompt_of_an_undo_count_what_returns(site, options, count):
    await purge_mixed_queue(site)

    dry_run = (await site.repair("undo of a purge", "--dry-run", *options)).out
    prompt = (await site.raftq("queues", "undelete", "jobs", *options)).error
    for text in dry_run, prompt:
        assert f"Up to {count} messages would return" in text
        assert ("5 messages (part of a batch" in text) == (not options)

    plan = (await site.repair("undo of a purge", "--dry-run", "--json", *options)).json
    result = (await site.repair("undo of a purge", "--json", *options)).json
    assert (plan["returning"], plan["skipped"]) == (result["enqueued"], result["skipped"]) == (count, 12 - count)


@pytest.mark.sweep
async def test_the_dry_run_of_a_second_pass_counts_only_the_parts(site):
    await purge_mixed_queue(site)
    await site.repair("undo of a purge")

    ended = await site.repair("undo of a purge", "--dry-run", "--with-parts")
    assert "Up to 5 messages would return" in ended.out
    assert "repeats" not in ended.error


async def test_the_dry_run_of_a_large_purge_says_which_messages_do_not_return(site, monkeypatch):
    monkeypatch.setattr(undo_forecast, "MESSAGES_MAX", 11)
    await purge_mixed_queue(site)

    assert "It skips any parts of batches" in (await site.repair("undo of a purge", "--dry-run")).out


@pytest.mark.sweep
@VERBS
@pytest.mark.parametrize("settings", [{}, {"dead_letter_queue": "jobs.dead"}])
@pytest.mark.parametrize(
    "fields", [{"batch": "import"}, {"then": [NextMessage(queue="steps", body="part", batch="import")]}]
)
@pytest.mark.parametrize("others", [0, 1])
async def test_the_purge_of_dead_letters_names_the_batches_that_wait_for_them(site, verb, settings, fields, others):
    await site.client.define_queue("jobs", settings)
    async with site.client.batch("import"):
        await send(site, 1, **fields)
        for _ in range(others):
            await site.send("other", batch="import")
    await site.client.reject("jobs", [message.receipt for message in await site.client.lease("jobs")])

    for text in await prompt_and_result(site, verb, queue="jobs.dead"):
        assert "1 part is counted as lost by a batch. An undo returns such dead letters" in text
        assert "An undo skips" not in text
        assert ("1 batch finishes, and sends the follow-ups" in text) == (not others)
    batch = await site.client.read("/v1/batches/import", dict)
    assert (batch["lost"], batch["state"]) == (1, "closed" if others else "done")

    assert "Up to 1 message would return" in (await site.raftq("queues", "undelete", "jobs.dead", "--dry-run")).out
    assert (await site.raftq("queues", "undelete", "jobs.dead", "--yes", "--json")).json["enqueued"] == 1


async def test_the_purge_of_dead_letters_whose_failure_is_known_names_no_batch_and_no_callback(site):
    async with site.client.batch("import"):
        await send(site, 1, batch="import", then=ORDER)
    await site.client.reject("jobs", [message.receipt for message in await site.client.lease("jobs")])
    assert (await site.client.read("/v1/batches/import", dict))["lost"] == 1

    for text in await prompt_and_result(site, "purge", queue="jobs.dead"):
        assert "batch" not in text
        assert "callback" not in text


@pytest.mark.sweep
async def test_the_purge_of_steps_names_the_batch_that_their_later_steps_belong_to(site):
    async with site.client.batch("import"):
        await send(site, 3, then=[NextMessage(queue="steps", body="part", batch="import")])

    for text in await prompt_and_result(site, "purge"):
        assert "3 messages are counted as lost by a batch. An undo skips such parts, and the chains" in text
        assert "1 batch finishes, and sends the follow-ups that need no success, such as error callbacks." in text
    assert (await site.client.read("/v1/batches/import", dict))["lost"] == 3
