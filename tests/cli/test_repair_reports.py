"""What a repair prints: first the messages that are back, then the missing ones, and no warning that cannot apply."""

# ruff: noqa: F811 - imported fixtures

import re
import shlex

import msgspec
import pytest

from raftq import NewMessage
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture


async def run_printed(site, command, *options):
    ended = await site.raftq(*shlex.split(command)[1:], *options)
    assert ended.code == 0, ended
    return ended


async def lose_a_superseded_message(site, tool):
    """Return the id of the message."""
    message_id = await site.send(replace_key="price")
    await site.send()
    await site.cause_need_for(tool)
    site.replica.later(1)
    await site.client.enqueue("jobs", [NewMessage(body=2, replace_key="price")])
    return message_id


@pytest.mark.sweep
async def test_a_restore_prints_the_command_that_gets_its_missing_messages(site):
    await lose_a_superseded_message(site, "restore")
    ended = await site.repair("restore")
    back, missing, *_ = ended.out.splitlines()
    assert back.startswith("restored jobs with 1 message,")
    assert missing.startswith("Missing: 1 message (superseded by a newer message with the same replace key).")
    assert ("0.10.0" in ended.out, ended.error) == (False, "")
    await run_printed(site, missing[missing.index("raftq ") :])
    assert [copy.replace_key for copy in site.copy("restored-jobs").messages] == ["price", None]


@pytest.mark.sweep
@pytest.mark.parametrize("tool", ["undo of a purge", "undo of a deletion"])
async def test_an_undo_prints_the_commands_that_get_a_missing_message(site, tool):
    message_id = await lose_a_superseded_message(site, tool)
    ended = await site.repair(tool)
    back, missing, *_ = ended.out.splitlines()
    assert back.endswith("1 message is back")
    assert "0.10.0" not in ended.out + ended.error
    find, replay = re.findall("`(.*?)`", missing)
    assert message_id in (await run_printed(site, find)).out
    await run_printed(site, replay.replace("ID", message_id), "--yes")
    assert site.copy("jobs").info.ready == 3


@pytest.mark.sweep
async def test_an_undo_into_another_queue_advises_no_replay_into_the_old_one(site):
    message_id = await lose_a_superseded_message(site, "undo of a deletion")
    missing = (await site.repair("undo of a deletion", "--to", "new")).out.splitlines()[1]
    assert message_id in (await run_printed(site, missing[missing.index("raftq ") :])).out


async def test_a_restore_offers_no_command_for_a_message_that_the_backup_had_superseded(site):
    await site.lease(replace_key="price")
    await site.send(replace_key="price")
    await site.cause_need_for("restore")
    assert (await site.repair("restore")).out.splitlines()[1].endswith("with the same replace key).")


async def test_stranded_messages_are_counted_first_and_the_missing_ones_by_queue(site):
    await site.send()
    await site.send(dedup_id="a")
    await site.cause_need_for("restore --stranded")
    await site.send(dedup_id="a")
    total, missing, queue, *others = (await site.repair("restore --stranded")).out.splitlines()
    assert total.startswith("added 1 message that")
    assert missing.startswith("Missing: 1 message of jobs (the queue has got a message with the same dedup id).")
    assert (queue, len(others)) == ("jobs: 1 added", 1)


async def test_a_restore_that_adds_nothing_warns_of_nothing(site):
    await site.send()
    site.back_up()
    ended = await site.repair("restore")
    assert (ended.out.splitlines()[1:], ended.error) == (["skipped 1 message that jobs still has"], "")
    assert "counters" in (await site.repair("restore", "--json")).json["left_out"]


@pytest.mark.sweep
async def test_an_undo_names_the_earlier_purges_until_they_are_undone(site):
    for count in 3, 2, 1:
        await site.client.enqueue("jobs", [NewMessage(body=1)] * count)
        await site.cause_need_for("undo of a purge")
    named = r"An earlier purge removed (\d) messages of jobs .* To undo it: (.*)"
    earlier = re.findall(named, (await site.repair("undo of a purge")).error)
    assert [count for count, _ in earlier] == ["2", "3"]
    await run_printed(site, earlier[0][1], "--yes")
    assert re.findall(named, (await site.repair("undo of a purge")).error) == earlier[1:]
    assert site.copy("jobs").info.ready == 3


async def test_an_undo_names_no_purge_that_has_kept_no_bodies(site):
    for mode in "no-bodies", "on":
        await site.send()
        await site.client.set_archive_mode("jobs", mode)
        await site.cause_need_for("undo of a purge")
    ended = await site.repair("undo of a purge")
    assert (ended.code, ended.error) == (0, "")


@pytest.mark.sweep
@pytest.mark.parametrize("is_source_deleted", [False, True])
async def test_the_prompt_of_a_purge_promises_no_undo_for_dead_letters_without_bodies(site, is_source_deleted):
    for source, mode in ("jobs", "no-bodies"), ("mails", "on"):
        await site.client.define_queue(source, {"dead_letter_queue": f"{source}.dead"})
        await site.client.set_archive_mode(source, mode)
        await site.send(source)
        await site.client.reject(source, [message.receipt for message in await site.client.lease(source)])
    if is_source_deleted:
        await site.client.delete_queue("jobs")
    prompts = [(await site.raftq("queues", "purge", queue)).error for queue in ("jobs.dead", "mails.dead", "mails")]
    assert ["cannot bring back dead letters" in prompt for prompt in prompts] == [True, False, False]


@pytest.mark.sweep
async def test_a_finished_undo_names_an_earlier_purge_whose_undo_is_unfinished(site):
    await site.send()
    await site.cause_need_for("undo of a purge")
    await site.cluster.client("POST", "/v1/queues/jobs/archive/undo", {})
    await site.send()
    await site.cause_need_for("undo of a purge")
    for _ in range(2):
        [line] = (await site.repair("undo of a purge")).error.splitlines()
        assert "To continue it: raftq queues undelete jobs" in line


@pytest.mark.sweep
@pytest.mark.parametrize("is_recreated", [False, True])
async def test_a_restore_lists_pauses_and_dedup_ids_only_if_the_queue_has_lost_them(site, is_recreated):
    settings = {"max_leased_per_group": 1}
    await site.client.define_queue("jobs", settings)
    await site.client.ack("jobs", await site.lease(dedup_id="a"))
    await site.send(group="g")
    await site.client.pause("jobs", group="g")
    site.back_up()
    if is_recreated:
        await site.client.delete_queue("jobs")
        await site.client.define_queue("jobs", settings)
    out = (await site.repair("restore")).out
    assert ["paused here too" in out, "dedup ids of finished messages" in out] == [is_recreated] * 2
    assert "pause them again" not in out


async def test_a_restore_from_before_a_recovery_says_that_the_queue_still_has_the_job(site, monkeypatch):
    await site.send(dedup_id="a")
    site.back_up()
    status = site.replica.status
    monkeypatch.setattr(site.replica, "status", lambda: msgspec.structs.replace(status(), cluster_id="other"))
    ended = await site.repair("restore")
    assert (ended.out.splitlines()[1], ended.error) == ("skipped 1 message that jobs still has", "")


async def test_a_restore_says_that_a_missing_job_may_be_in_the_queue_under_another_id(site):
    await site.send(dedup_id="a")
    await site.cause_need_for("restore")
    await site.send(dedup_id="a")
    assert "may be the job itself" in (await site.repair("restore")).out.splitlines()[1]


@pytest.mark.sweep
async def test_a_restore_that_stops_names_the_undo_which_repeats_no_job(site):
    await site.send()
    await site.send()
    await site.cause_need_for("restore")
    await site.repair("restore")
    [message] = await site.client.lease("jobs", max=1)
    await site.client.ack("jobs", [message.receipt])
    await site.client.purge_queue("jobs")
    site.cluster.expire()

    stopped = await site.repair("restore")
    [command] = re.findall("(raftq queues undelete .*) brings back", stopped.error)
    await run_printed(site, command, "--yes")
    assert site.copy("jobs").info.ready == 1


@pytest.mark.sweep
async def test_an_undo_warns_that_a_message_which_a_producer_has_sent_again_can_run_twice(site):
    await site.send(dedup_id="a")
    await site.cause_need_for("undo of a deletion")
    await site.send(dedup_id="a")
    await site.cause_need_for("undo of a purge")

    [command] = re.findall("To undo it: (.*)", (await site.repair("undo of a purge")).error)
    assert "can run twice" in (await run_printed(site, command, "--yes")).out
    assert site.copy("jobs").info.ready == 2
