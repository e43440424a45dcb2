"""A repair brings lost jobs back, doubles no job that is still there, and costs the producers no message."""

# ruff: noqa: F811 - imported fixtures

import itertools
import random
import re
import shlex
from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
import pytest

from raftq import AsyncClient, NewMessage
from raftq.api.http import identifiers
from raftq.api.repairs import queue_copy, restore_pages
from raftq.cli.backups import backup_age, full_restore, identified_pages, restore_queue
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.offline.restore import incarnation_entry
from raftq.queues import commands, message_format, versions
from raftq.replication import entries
from raftq.replication.commands import SetVersion
from raftq.replication.entries import Clocks
from raftq.replication.replica import NotLeader
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture
from tests.cli.restore_queue_helpers import BACKUP
from tests.queues.conftest import Driver

pytestmark = pytest.mark.sweep


@pytest.fixture
def before_narrow_repairs(monkeypatch):
    monkeypatch.setattr("tests.api.archive.conftest.VERSION_MAX", versions.NARROW_REPAIRS - 1)


def as_command_of_0_11(monkeypatch):
    """Store copies as that release did: with identities, but without the kind of repair and its fields."""
    enqueue_copies = AsyncClient.enqueue_copies
    later_fields = "dedup_expires_at_ms", "original_id", "original_enqueued_at_ms"

    async def enqueue_unmarked(client, queue, copies, **options):
        copies = [{name: value for name, value in copy.items() if name not in later_fields} for copy in copies]
        return await enqueue_copies(client, queue, copies, **options | {"repair": None})

    monkeypatch.setattr(AsyncClient, "enqueue_copies", enqueue_unmarked)


def bodies(site, queue="jobs"):
    return [int(message_format.unpack_message(copy.message.data).body) for copy in site.copy(queue).messages]


async def send(site, body, queue="jobs", **fields):
    """Return whether the queue has taken the message."""
    return not (await site.client.enqueue(queue, [NewMessage(body=body, **fields)])).messages[0].duplicate


async def reject(site):
    await site.client.reject("jobs", [message.receipt for message in await site.client.lease("jobs", max=100)])


async def restore(site, *options):
    ended = await site.repair("restore", "--json", *options)
    assert ended.code == 0, ended
    return ended.json


async def repair_into_other(site, tool):
    await site.cause_need_for(tool)
    ended = await site.repair(tool, "--as" if tool == "restore" else "--to", "other")
    assert ended.code == 0, ended
    return ended


async def test_a_restore_does_not_drop_a_lost_job_as_a_duplicate_of_itself(site):
    await send(site, 1, dedup_id="a")
    site.back_up()
    await reject(site)
    assert ((await restore(site))["messages"], bodies(site)) == (1, [1])
    assert not await send(site, 1, dedup_id="a")


@pytest.mark.parametrize("partitions", [None, 2])
async def test_a_restore_skips_an_original_only_while_the_queue_has_it(site, partitions):
    await site.client.define_queue("jobs", {"partitions": partitions})
    ids = [(await site.client.enqueue("jobs", [NewMessage(body=body)])).messages[0].id for body in range(5)]
    site.back_up()
    for restored_before in 0, 1:
        await site.client.delete_message("jobs", ids[restored_before])
        result = await restore(site)
        counts = result["messages"], result["restored_before"], result["still_present"]
        assert (counts, sorted(bodies(site))) == ((1, restored_before, 4 - restored_before), [0, 1, 2, 3, 4])


async def test_again_also_enqueues_the_messages_that_the_queue_still_has(site):
    await send(site, 1, dedup_id="a")
    site.back_up()
    await restore(site, "--again")
    assert bodies(site) == [1, 1]


def rename_cluster(site, monkeypatch):
    status = site.replica.status
    monkeypatch.setattr(site.replica, "status", lambda: msgspec.structs.replace(status(), cluster_id="other"))


async def test_another_clusters_message_at_the_same_position_is_not_taken_for_the_original(site, monkeypatch):
    other = Driver()
    other.wall_ms = site.replica.clock_ms - 1
    position = other.enqueue(b"2").messages()[0][:3]
    monkeypatch.setattr(restore_queue, "open_backup", lambda _file: nullcontext(other.machine.view()))
    rename_cluster(site, monkeypatch)

    assert await site.send() == identifiers.message_id(*position)
    assert ((await restore(site))["still_present"], bodies(site)) == (0, [1, 2])


@pytest.mark.parametrize("seed", range(8))
async def test_add_after_a_full_restore_returns_exactly_the_lost_jobs(site, monkeypatch, seed):
    rand = random.Random(seed)
    await site.client.define_queue("jobs", {"partitions": rand.choice([None, 2])})
    ids = []
    for body in range(8):
        options = {"priority": 1, "delay_seconds": 60, "group": "a", "dedup_id": f"d{body}", "replace_key": f"r{body}"}
        message = NewMessage(body=body, **dict(rand.sample(sorted(options.items()), rand.randint(0, 2))))
        ids.append((await site.client.enqueue("jobs", [message])).messages[0].id)
    site.back_up()

    rename_cluster(site, monkeypatch)
    first_entry = incarnation_entry(Clocks(0, 0), 0, restarts_retention=rand.random() < 0.5)
    for command in entries.decode(first_entry, 1)[1]:
        if not isinstance(step := commands.decode(command), SetVersion):
            site.cluster.apply(step)
    for message_id in (lost := rand.sample(ids, rand.randint(0, 4))):
        await site.client.delete_message("jobs", message_id)
    await send(site, 8)

    for added in len(lost), 0:
        ended = await site.repair("restore", "--json")
        assert (ended.json["messages"], ended.error, sorted(bodies(site))) == (added, "", list(range(9)))


async def test_add_warns_if_a_full_restore_may_have_reset_the_times_of_the_messages(site, monkeypatch):
    await send(site, 1)
    site.back_up()
    rename_cluster(site, monkeypatch)
    monkeypatch.setattr(backup_age, "time", SimpleNamespace(time=lambda: site.replica.clock_ms / 1000 - 3600))
    assert "--reset-clock changes their times" in (await site.repair("restore")).error


async def test_a_restore_skips_a_repetition_only_while_the_queue_has_it(site):
    await send(site, 1, dedup_id="a")
    await site.cause_need_for("restore")
    await send(site, 2, dedup_id="a")
    assert ((await restore(site))["left_out"]["duplicate"]["count"], bodies(site)) == (1, [2])
    await reject(site)
    await restore(site)
    assert bodies(site) == [1]


@pytest.mark.parametrize("tool", ["undo of a deletion", "restore --stranded"])
async def test_other_repairs_skip_a_repetition_that_has_finished(site, tool):
    await send(site, 1, dedup_id="a")
    await site.cause_need_for(tool)
    await site.client.ack("jobs", await site.lease(dedup_id="a"))
    assert ((await site.repair(tool, "--json")).json["left_out"]["duplicate"]["count"], bodies(site)) == (1, [])


@pytest.mark.usefixtures("before_narrow_repairs")
async def test_a_restore_brings_back_what_an_unmarked_one_has_dropped_and_doubles_nothing(site, monkeypatch):
    await send(site, 1, dedup_id="a")
    await send(site, 2)
    site.back_up()
    await reject(site)
    with monkeypatch.context() as patch:
        as_command_of_0_11(patch)
        await restore(site)
    assert bodies(site) == [2]
    site.cluster.apply(SetVersion(versions.VERSION_MAX))
    await restore(site)
    assert bodies(site) == [2, 1]


async def test_a_restore_into_another_queue_removes_no_message_of_a_producer(site):
    await send(site, 1, "other", replace_key="price")
    site.replica.later(1)
    await send(site, 2, replace_key="price")
    await repair_into_other(site, "restore")
    assert bodies(site, "other") == [1, 2]


async def test_an_undo_into_another_queue_removes_no_message_of_a_producer(site):
    await send(site, 1, "other", replace_key="price")
    site.replica.later(1)
    await send(site, 2, replace_key="price")
    await repair_into_other(site, "undo of a purge")
    assert bodies(site, "other") == [1, 2]


@pytest.mark.parametrize(("first_source", "expected"), [("jobs", [2]), ("us", [1, 2])])
async def test_a_copy_replaces_only_an_older_copy_from_its_own_source(site, first_source, expected):
    for body, source in (1, first_source), (2, "jobs"):
        await send(site, body, source, replace_key="price")
        site.replica.later(1)
        site.back_up()
        await site.raftq("restore", str(BACKUP), "--queue", source, "--as", "other", "--add")
    assert bodies(site, "other") == expected


@pytest.mark.parametrize("tool", ["undo of a deletion", "restore", "restore --stranded"])
@pytest.mark.parametrize("later_window_seconds", [300, 86_400])
async def test_a_copy_holds_its_id_until_the_window_of_its_original_ends(site, tool, later_window_seconds):
    await send(site, 1, dedup_id="daily")
    await site.client.change_queue("jobs", {"dedup_window_seconds": later_window_seconds})
    await site.cause_need_for(tool)
    site.replica.later(200)
    await site.repair(tool)
    assert not await send(site, 2, dedup_id="daily")
    site.replica.later(101)
    assert await send(site, 3, dedup_id="daily")


@pytest.mark.parametrize("tool", ["undo of a deletion", "restore"])
@pytest.mark.parametrize("exists", [False, True])
async def test_a_copy_takes_no_id_in_an_existing_queue_of_another_name(site, tool, exists):
    if exists:
        await site.client.define_queue("other", {})
    await send(site, 1, dedup_id="order-1")
    await send(site, 2, dedup_id="report", dedup_until="done")
    await repair_into_other(site, tool)
    assert await send(site, 3, "other", dedup_id="order-1") == exists
    assert await send(site, 4, "other", dedup_id="report", dedup_until="done") == exists


@pytest.mark.parametrize("tool", ["undo of a deletion", "restore"])
@pytest.mark.parametrize("exists", [False, True])
async def test_a_repair_into_an_existing_queue_counts_the_dropped_ids_and_warns_of_replace_keys(site, tool, exists):
    if exists:
        await site.client.define_queue("other", {})
    await send(site, 1, replace_key="price")
    await send(site, 2, dedup_id="report", dedup_until="done")
    printed = str(await repair_into_other(site, tool))
    assert printed.count("a producer of other that uses the same key") == exists
    assert (f"{queue_copy.LEFT_OUT['dedup_id']}: 1" in printed) == exists
    assert [copy.replace_key for copy in site.copy("other").messages] == ["price", None]


@pytest.mark.parametrize("meanwhile", ["nothing", "recreated"])
async def test_a_resumed_restore_keeps_ids_only_in_the_queue_that_it_has_created(site, monkeypatch, meanwhile):
    await send(site, 1, dedup_id="order-1")
    await send(site, 2, dedup_id="report", dedup_until="done")
    site.back_up()

    async def interrupt(*_):
        raise Fatal(Exit.REFUSED, "interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(identified_pages.IdentifiedPages, "send", interrupt)
        assert (await site.repair("restore", "--as", "other")).code == Exit.REFUSED
    if meanwhile == "recreated":
        await site.client.delete_queue("other")
        site.cluster.expire()
        await site.client.define_queue("other", {})

    await restore(site, "--as", "other")
    expected = ["order-1", "report"] if meanwhile == "nothing" else [None, None]
    assert [copy.dedup_id for copy in site.copy("other").messages] == expected


async def test_an_undo_keeps_no_id_in_a_queue_that_a_producer_has_created_after_its_first_step(site):
    await send(site, 1, dedup_id="report", dedup_until="done")
    await site.cause_need_for("undo of a deletion")
    assert (await site.cluster.client("POST", "/v1/queues/jobs/archive/undo", {"to": "other"})).status == 200
    await send(site, 2, "other")
    assert (await site.repair("undo of a deletion", "--to", "other")).code == 0
    assert await send(site, 3, "other", dedup_id="report", dedup_until="done")


async def test_an_undo_that_is_interrupted_after_creating_its_target_keeps_the_ids(site, monkeypatch):
    await send(site, 1, dedup_id="report", dedup_until="done")
    await site.cause_need_for("undo of a deletion")

    async def interrupt(_):
        raise NotLeader(None)

    with monkeypatch.context() as patch:
        patch.setattr(queue_copy.DefinitionCopier, "copy_metadata", interrupt)
        for _ in range(2):
            response = await site.cluster.client("POST", "/v1/queues/jobs/archive/undo", {"to": "other"})
    assert response.status >= 500
    assert not list(site.copy("other").messages)

    assert (await site.repair("undo of a deletion", "--to", "other")).code == 0
    assert not await send(site, 2, "other", dedup_id="report", dedup_until="done")


async def lose_an_undone_job(site):
    """Back up three jobs that have come from an undo. Delete the first, and return its id."""
    for body in range(3):
        await send(site, body)
    await site.cause_need_for("undo of a purge")
    await site.repair("undo of a purge")
    site.back_up()
    lost = (await site.client.peek("jobs")).messages[0].id
    await site.client.delete_message("jobs", lost)
    return lost


async def test_a_restore_names_a_lost_copy_and_the_command_that_gets_it(site):
    lost = await lose_an_undone_job(site)
    _, missing, detail, skipped, *_ = (await site.repair("restore")).out.splitlines()
    assert missing.startswith("Missing: 1 message (")
    assert "doubles the 2 messages" in missing
    assert detail.strip() == lost
    assert skipped.startswith("skipped 2 messages that jobs still has")
    assert bodies(site) == [1, 2]

    await site.raftq(*shlex.split(missing.rpartition(": raftq ")[2]))
    assert bodies(site) == [1, 2, 0, 1, 2]


async def test_a_restore_counts_copies_that_replace_each_other(site):
    await site.client.define_queue("jobs", {"partitions": 4})
    for body in range(4):
        await send(site, body, f"jobs.{body}", replace_key="price")
        site.replica.later(1)
    await site.cause_need_for("restore")
    await site.client.define_queue("jobs", {})
    result = await restore(site)
    assert (result["messages"], result["left_out"]["replaced"]["count"], bodies(site)) == (1, 3, [3])


async def test_a_marked_request_needs_its_source(site):
    await send(site, 1)
    request = {"messages": [{"body": 1}], "repair": "restore"}
    assert (await site.cluster.client("POST", "/v1/queues/jobs/copies", request)).status == 422
    assert (await site.cluster.client("POST", "/v1/queues/jobs/copies", request | {"source": "jobs"})).status == 200


async def purge_values(site, *values):
    """Send each value of one replace key, and purge it. Return the options that select the purges, latest first."""
    for value in values:
        await send(site, value, replace_key="price")
        site.replica.later(1)
        await site.cause_need_for("undo of a purge")
    return [f"--purge={purge.id}" for purge in (await site.client.archived_purges("jobs")).purges]


@pytest.mark.parametrize("target", ["jobs", "other"])
@pytest.mark.parametrize("is_latest_first", [False, True])
async def test_the_newest_value_runs_last_beside_a_message_that_no_copy_may_replace(site, target, is_latest_first):
    await send(site, 1, "other", replace_key="price")
    site.replica.later(1)
    purges = await purge_values(site, 2, 3)
    if target == "jobs":
        await site.client.move_messages("other", to="jobs")
    for purge in purges if is_latest_first else reversed(purges):
        await site.repair("undo of a purge", purge, "--to", target)
    assert bodies(site, target) == [1, 3]
    await send(site, 4, target, replace_key="price")
    assert bodies(site, target) == [1, 4]


@pytest.mark.usefixtures("before_narrow_repairs")
async def test_the_newest_value_runs_last_beside_a_copy_from_before_the_upgrade(site):
    *later, first = await purge_values(site, 1, 2, 3)
    await site.repair("undo of a purge", first)
    site.cluster.apply(SetVersion(versions.VERSION_MAX))
    for purge in later:
        await site.repair("undo of a purge", purge)
    assert bodies(site) == [1, 3]


@pytest.mark.parametrize("loss", ["cancelled", "replaced"])
@pytest.mark.parametrize("dedup_id", [None, "a"])
async def test_a_restore_brings_back_a_job_that_was_cancelled_or_replaced_while_leased(site, loss, dedup_id):
    message_id = await site.send(replace_key="price", dedup_id=dedup_id)
    site.back_up()
    [leased] = await site.client.lease("jobs")
    if loss == "cancelled":
        await site.client.cancel_message("jobs", message_id)
    else:
        await site.client.delete_message("jobs", await site.send(replace_key="price"))
    assert (await restore(site))["messages"] == 1
    await site.client.nack("jobs", [leased.receipt])
    assert bodies(site) == [1]


async def test_a_restore_of_a_partition_into_its_whole_queue_skips_the_originals(site):
    await site.client.define_queue("jobs", {"partitions": 2})
    for body in range(4):
        await send(site, body, "jobs.1")
    site.back_up()
    ended = await site.raftq("restore", str(BACKUP), "--queue", "jobs.1", "--as", "jobs", "--add", "--json")
    assert (ended.json["still_present"], ended.error, bodies(site)) == (4, "", [0, 1, 2, 3])


@pytest.mark.parametrize("removal", ["undo of a purge", "undo of a deletion"])
@pytest.mark.parametrize("acks", [0, 1])
async def test_a_restore_that_has_skipped_everything_is_no_earlier_run(site, monkeypatch, removal, acks):
    monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 1)
    monkeypatch.setattr(restore_pages, "_REQUESTS_MAX", 1)
    for body in range(3):
        await send(site, body)
    site.back_up()
    await restore(site)
    if acks:
        await site.client.ack("jobs", [message.receipt for message in await site.client.lease("jobs", max=acks)])
    await (site.client.purge_queue if removal == "undo of a purge" else site.client.delete_queue)("jobs")
    site.cluster.expire()
    ended = await site.repair("restore")
    assert (ended.code, ended.error, bodies(site)) == (0, "", [0, 1, 2])


@pytest.mark.parametrize("pages_max", [2, 1000])
async def test_a_restore_that_has_added_only_to_its_last_page_is_an_earlier_run(site, monkeypatch, pages_max):
    monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 1)
    monkeypatch.setattr(restore_pages, "_REQUESTS_MAX", 1)
    monkeypatch.setattr(restore_pages, "_SKIPPED_PAGES_MAX", pages_max)
    numbers = itertools.count()
    monkeypatch.setattr(identified_pages, "secrets", SimpleNamespace(token_hex=lambda _size: f"{next(numbers):016x}"))
    ids = [await site.send() for _ in range(4)]
    site.back_up()
    await site.client.delete_message("jobs", ids[-1])
    await restore(site)
    await reject(site)
    await site.send()
    await site.client.purge_queue("jobs")
    site.cluster.expire()
    assert "add --again" in (await site.repair("restore")).error


@pytest.mark.parametrize("event", ["deleted one", "rejected all", "purged"])
async def test_a_restore_warns_only_if_it_may_double_originals(site, event):
    ids = [await site.send() for _ in range(2)]
    site.back_up()
    if event == "deleted one":
        await site.client.delete_message("jobs", ids[0])
    elif event == "rejected all":
        await reject(site)
    else:
        await site.client.purge_queue("jobs")
        await send(site, 2)
    ended = await site.repair("restore")
    assert ("cannot recognize" in ended.error) == (bodies(site).count(1) > 2)


@pytest.mark.parametrize("tool", ["restore", "undo of a purge"])
async def test_a_repair_reports_the_older_message_whose_key_a_copy_has_taken(site, tool):
    await send(site, 1, "other", replace_key="price")
    site.replica.later(1)
    await purge_values(site, 2)
    await site.client.move_messages("other", to="jobs")
    assert "may run after newer values): 1" in (await site.repair(tool)).out


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_cancelled_message_that_is_still_leased_keeps_no_copy_from_its_key(site, is_replaced):
    await send(site, 1, replace_key="price")
    site.back_up()
    site.replica.later(1)
    if is_replaced:
        await send(site, 2, replace_key="price")
    [leased] = await site.client.lease("jobs")
    await site.client.cancel_message("jobs", leased.id)

    await restore(site)
    await site.client.nack("jobs", [leased.receipt])
    assert bodies(site) == [1]
    await send(site, 3, replace_key="price")
    assert bodies(site) == [3]


@pytest.mark.parametrize("seed", range(6))
async def test_the_advised_steps_after_the_restore_of_an_old_backup_keep_each_job_once(site, monkeypatch, seed):
    rand = random.Random(seed)
    await site.client.define_queue("jobs", {"retention_seconds": 40})
    await send(site, 0)
    await site.client.nack("jobs", [(await site.client.lease("jobs"))[0].receipt], delay_seconds=90)
    for body in range(1, 5):
        await send(site, body)
        site.replica.clock_ms += rand.randint(1, 9) * 1000
    site.back_up()

    rename_cluster(site, monkeypatch)
    site.replica.clock_ms += rand.randint(20, 40) * 1000
    site.cluster.expire()

    for command in re.findall(r"^  raftq (.*)", full_restore.IF_STARTED, re.MULTILINE):
        words = [{"NAME": "jobs", "FILE": str(BACKUP)}.get(word, word) for word in command.split()]
        assert (await site.raftq(*words)).code == 0
    for _ in range(2):
        site.replica.clock_ms += 86_400_000
        site.cluster.expire()
    assert sorted(bodies(site)) == list(range(5))


@pytest.mark.parametrize("retention_seconds", [None, 40])
async def test_add_says_if_a_retention_still_applies_to_the_messages_that_it_skips(site, retention_seconds):
    await site.client.define_queue("jobs", {"retention_seconds": retention_seconds})
    await send(site, 1)
    site.back_up()
    assert ("These keep their age" in (await site.repair("restore")).out) == bool(retention_seconds)
