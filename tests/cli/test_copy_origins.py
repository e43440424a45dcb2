"""Undos and restores give each copy its origin, also next to older releases. `test_bad_day` generates the sequences."""

# ruff: noqa: F811 - imported fixtures

from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from raftq import AsyncClient, NewMessage, NextMessage
from raftq.api.repairs import copy_identities, queue_copy
from raftq.api.repairs.runs import RunStore
from raftq.cli.backups.identified_pages import IdentifiedPages
from raftq.cli.backups.restore_queue import open_backup
from raftq.client.errors import Refused
from raftq.node.exit_codes import Exit
from raftq.node.offline import restore
from raftq.queues import commands, message_format, versions
from raftq.replication.commands import SetVersion
from raftq.replication.raft.membership import Configuration, Member, Memberships
from raftq.replication.replica import DiskReserve
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.queue_copy_helpers import BACKUP, restore_without_identities, scene  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture
from tests.storage.helpers import MADE

pytestmark = pytest.mark.sweep


def bodies(site):
    return [int(message_format.unpack_message(copy.message.data).body) for copy in site.copy("jobs").messages]


def as_backup_of(monkeypatch, cluster_id, folders):
    """Each letter of `folders` is the uuid of a member."""
    members = Memberships((1, Configuration({uuid: Member("h:1", uuid=uuid) for uuid in folders})))
    head = msgspec.structs.replace(
        restore.verify_backup(Path(BACKUP)), cluster_id=cluster_id, membership=members.encode(), digest=f"0{folders}"
    )
    monkeypatch.setattr(restore, "verify_restorable", lambda _file: head)


def test_identities_differ_in_each_part_of_their_position_and_never_change():
    plain = ["c1", "default/jobs", 1, 2, 3]
    others = [[*plain[:at], value, *plain[at + 1 :]] for at, value in enumerate(["c2", "team/jobs", 9, 9, 9])]
    assert len({copy_identities.of_position(*position) for position in [plain, *others]}) == 6
    assert copy_identities.of_position(*plain).hex() == "6721539e3d0a727646ce0000000000000002000000000003"


async def test_an_undo_does_not_replace_a_newer_message_that_is_still_in_the_log(site, monkeypatch):
    await site.send(replace_key="price")
    await site.cause_need_for("undo of a purge")
    newer = commands.EnqueuePart(0, 0, message_format.pack([message_format.pack_message(b"2")]), replace_keys=["price"])
    propose = site.replica.propose

    def after_producer(command, *others):
        if isinstance(getattr(command, "command", command), commands.Enqueue):
            site.cluster.apply(commands.Enqueue("default/jobs", [newer]))
        return propose(command, *others)

    monkeypatch.setattr(site.replica, "propose", after_producer)
    assert ((await site.client.undelete_queue("jobs")).left_out["replaced"].count, bodies(site)) == (1, [2])


async def test_an_undo_leaves_out_a_message_whose_successor_finishes_just_before_the_copy(site, monkeypatch):
    await site.send(replace_key="price")
    await site.cause_need_for("undo of a purge")
    site.replica.later(1)
    await site.send(replace_key="price")
    propose = site.replica.propose

    def after_worker(command, *others):
        if isinstance(getattr(command, "command", command), commands.Enqueue):
            site.cluster.apply(commands.Lease("default/jobs", 1, settle=True))
        return propose(command, *others)

    monkeypatch.setattr(site.replica, "propose", after_worker)
    assert ((await site.client.undelete_queue("jobs")).enqueued, bodies(site)) == (0, [])


async def test_an_undo_after_a_restore_adds_only_the_later_messages(site):
    await site.send(dedup_id="a")
    site.back_up()
    await site.client.enqueue("jobs", [NewMessage(body=2)])
    await site.client.delete_queue("jobs")
    site.cluster.expire()
    await site.repair("restore")
    undone = await site.client.undelete_queue("jobs")
    assert (undone.enqueued, undone.left_out["repeated"].count, bodies(site)) == (1, 1, [1, 2])
    await site.client.undelete_queue("jobs", again=True)
    assert bodies(site) == [1, 2, 1, 2]


async def test_an_undo_that_a_tight_disk_has_stopped_is_continued(site, monkeypatch):
    await site.send()
    await site.cause_need_for("undo of a purge")
    propose = site.replica.propose

    def on_tight_disk(command, *others):
        if getattr(command, "command", command).needs_disk_space():
            raise DiskReserve("n1 has little free disk")
        return propose(command, *others)

    with monkeypatch.context() as patch:
        patch.setattr(site.replica, "propose", on_tight_disk)
        while (reply := await site.cluster.client("POST", "/v1/queues/jobs/archive/undo", {})).status == 200:
            assert not reply.json["done"]
    assert (reply.status, bodies(site)) == (507, [])
    assert ((await site.client.undelete_queue("jobs")).enqueued, bodies(site)) == (1, [1])


@pytest.mark.parametrize(("seconds", "until", "expected"), [(1, None, [1]), (3600, None, [1, 2]), (3600, "done", [1])])
async def test_an_undo_brings_back_only_dedup_ids_that_are_still_in_effect(site, seconds, until, expected):
    await site.send(dedup_id="a", dedup_until=until)
    await site.cause_need_for("undo of a deletion")
    site.replica.later(seconds)
    await site.client.undelete_queue("jobs")
    await site.client.enqueue("jobs", [NewMessage(body=2, dedup_id="a", dedup_until=until)])
    assert bodies(site) == expected


async def test_a_finished_copy_supersedes_only_what_is_older_than_its_original(site):
    for body in 1, 2, 3:
        await site.client.enqueue("jobs", [NewMessage(body=body, replace_key="price")])
        await site.cause_need_for("undo of a purge")
    third, second, first = (await site.client.archived_purges("jobs")).purges
    await site.client.undelete_queue("jobs", purge_id=second.id)
    await site.client.ack("jobs", [message.receipt for message in await site.client.lease("jobs")])
    for purge, expected in (first, []), (third, [3]):
        await site.client.undelete_queue("jobs", purge_id=purge.id)
        assert bodies(site) == expected


@contextmanager
def undoing_as_an_older_release(monkeypatch):
    save = RunStore.save

    def as_new(copy, now_ms, kept, identity, _first):
        fields = queue_copy.message_fields(copy, now_ms, kept)
        return fields | {"enqueued_at_ms": now_ms, "identity": identity.hex()}

    with monkeypatch.context() as patch:
        patch.setattr(RunStore, "save", lambda store, run: save(store, msgspec.structs.replace(run, salt=None)))
        patch.setattr(queue_copy, "identified_fields", as_new)
        patch.setattr("raftq.api.repairs.purge_cache.PurgedQueue.has_successor", lambda *_, **__: False)
        yield


async def test_a_copy_by_an_older_release_does_not_pass_for_a_newer_message(site, monkeypatch):
    for body in 1, 2:
        await site.client.enqueue("jobs", [NewMessage(body=body, replace_key="price")])
        await site.cause_need_for("undo of a purge")
    with undoing_as_an_older_release(monkeypatch):
        await site.client.undelete_queue("jobs", purge_id=(await site.client.archived_purges("jobs")).purges[1].id)
    await site.client.undelete_queue("jobs")
    assert bodies(site) == [1, 2]


async def test_an_older_releases_undo_into_another_queue_does_not_replace_a_later_purged_message(site, monkeypatch):
    await site.send(replace_key="price")
    await site.cause_need_for("undo of a purge")
    site.replica.clock_ms += 1000
    await site.client.enqueue("jobs", [NewMessage(body=2, replace_key="price")])
    site.replica.clock_ms += 1000
    with undoing_as_an_older_release(monkeypatch):
        await site.client.undelete_queue("jobs", to="other")
    await site.cause_need_for("undo of a purge")
    await site.client.undelete_queue("jobs", to="other")
    assert [message.body for message in await site.client.lease("other", max=10)] == [1, 2]


async def test_again_repeats_a_finished_restore_and_continues_an_interrupted_one(scene, monkeypatch):
    await scene.enqueue(NewMessage(body=1, dedup_id="a"))
    await scene.lose()
    await scene.restore()

    async def fail(_pages):
        raise Refused(507, {})

    with monkeypatch.context() as patch:
        patch.setattr(IdentifiedPages, "finish", fail)
        assert (await scene.run("--add", "--again")).code != 0
    for options, count in (["--again"], 2), ([], 2), (["--again"], 3):
        await scene.restore("--add", *options)
        assert scene.bodies() == [b"1"] * count


async def test_the_advice_to_add_again_says_that_it_doubles_the_other_partitions(site):
    await site.cluster.client("PUT", "/v1/queues/jobs", {"partitions": 2})
    for partition in "jobs.0", "jobs.0", "jobs.1":
        await site.send(partition)
    await site.cause_need_for("restore")
    await site.repair("restore")
    site.cluster.apply(commands.Lease("default/jobs.0", 1, settle=True))
    await site.client.purge_queue("jobs.0")
    assert "still has then run twice" in (await site.repair("restore")).error
    await site.repair("restore", "--again")
    assert len(bodies(site)) == 4


async def test_a_backup_of_another_cluster_replaces_nothing_and_gives_way_to_nothing(scene, raftq, monkeypatch):
    await scene.enqueue(NewMessage(body=1, replace_key="price"))
    await scene.lose()
    raftq.node.replica.later(1)
    await scene.enqueue(NewMessage(body=2, replace_key="price"))
    verify = restore.verify_restorable
    monkeypatch.setattr(
        restore, "verify_restorable", lambda file: msgspec.structs.replace(verify(file), cluster_id="x")
    )
    assert (await scene.restore("--add"), scene.bodies()) == ({"replace_key": 1}, [b"2", b"1"])


@pytest.mark.parametrize("partitions", [None, 2])
async def test_a_restore_without_identities_is_repeated_only_with_again(scene, monkeypatch, partitions):
    await scene.enqueue(NewMessage(body=1))
    await scene.lose()
    await scene.client.define_queue("jobs", {"partitions": partitions})
    with monkeypatch.context() as patch:
        restore_without_identities(patch)
        await scene.restore("--add")

    ended = await scene.run("--add")
    assert (ended.code, "add --again" in ended.error, scene.bodies()) == (Exit.REFUSED, True, [b"1"])

    ended = await scene.run("--add", "--again")
    assert (ended.code, "may run twice" in ended.error, scene.bodies()) == (0, True, [b"1", b"1"])

    await scene.restore("--add")
    assert scene.bodies() == [b"1", b"1"]


@pytest.mark.parametrize("continues", [False, True])
async def test_a_restore_stops_if_a_node_of_0_18_expects_no_identities(scene, monkeypatch, continues):
    begin = AsyncClient.begin_restore

    async def begin_without_salt(*arguments, **options):
        response = await begin(*arguments, **options)
        return {name: response[name] for name in ("partitions", "suffix", "warnings")} | {"continues": continues}

    await scene.enqueue(NewMessage(body=1))
    scene.back_up()
    await scene.client.purge_queue("jobs")
    monkeypatch.setattr(AsyncClient, "begin_restore", begin_without_salt)

    ended = await scene.run("--add")
    assert (ended.code, "token with admin" in ended.error, scene.bodies()) == (Exit.REFUSED, True, [])
    assert ("command of 0.18.0" in ended.error) == continues


@pytest.mark.parametrize("folder", [each for each in MADE if (each / "backup.raftq").exists()], ids=lambda f: f.name)
async def test_the_backup_of_each_release_is_restored_once(raftq, folder):
    with open_backup(folder / "backup.raftq") as view:
        count = len(list(view.copy("default/jobs", 0).messages))
    command = "restore", str(folder / "backup.raftq"), "--queue", "jobs", "--add", "--json"
    results = [(await raftq(*command)).json for _ in range(2)]
    assert [(each["messages"], each["restored_before"]) for each in results] == [(count, 0), (0, count)]
    assert count


async def test_a_stranded_batch_is_named_with_its_follow_up(site):
    for name in "shared", "untouched":
        await site.client.batch(name, then=NextMessage(queue="reports", body=1)).create()
    site.lose_standby()
    await site.client.batch("month-end", then=NextMessage(queue="invoices", body=1)).create()
    await site.send(batch="shared")
    await site.cause_need_for("restore --stranded")
    new, shared = (await site.repair("restore --stranded", "--json")).json["left_out"]["stranded_batch"]["details"]
    assert (new, shared.startswith("shared: follow-up to reports (")) == ("month-end: follow-up to invoices", True)


async def test_since_needs_stranded_and_a_backup_that_reaches_that_time(raftq):
    assert (await raftq("restore", BACKUP, "--queue", "jobs", "--since", "1h")).code == Exit.USAGE
    assert "before --since" in (await raftq("restore", BACKUP, "--stranded", "--since", "2200-01-01")).error


async def test_a_failback_from_too_late_a_time_reports_what_stays_behind(site):
    await site.send()
    site.cluster.apply(commands.SkipIds())
    await site.send()
    site.replica.later(60)
    await site.send()
    await site.cause_need_for("restore --stranded")
    result = (await site.repair("restore --stranded", "--json", "--since", "2027-01-15 08:00:30Z")).json
    assert (result["queues"], result["left_out"]["before_since"]["count"]) == ({"jobs": 1}, 1)


async def test_the_prompt_of_a_purge_says_that_it_may_end_an_earlier_undo(site):
    site.cluster.members[0].archive.purge_bytes_max = 1100
    for warns in False, True:
        await site.client.enqueue("jobs", [NewMessage(body="x" * 1000)])
        assert ("may push earlier purges out" in (await site.raftq("queues", "purge", "jobs")).error) == warns
        await site.cause_need_for("undo of a purge")
        await site.cluster.flush()


@pytest.mark.parametrize("cluster_id", ["c1", "raftq"])
@pytest.mark.parametrize(("folders", "expected"), [("b", [1, 2]), ("", [1, 2]), ("ab", [2])])
async def test_times_are_compared_only_if_backups_share_a_folder(site, monkeypatch, cluster_id, folders, expected):
    for body, own_folders in (1, "a"), (2, folders):
        await site.client.enqueue("source", [NewMessage(body=body, replace_key="price")])
        site.back_up()
        site.replica.later(1)
        as_backup_of(monkeypatch, cluster_id, own_folders)
        await site.raftq("restore", BACKUP, "--queue", "source", "--as", "jobs", "--add")
    assert bodies(site) == expected


async def test_a_backup_of_another_cluster_with_this_id_gives_way_to_nothing(site, monkeypatch):
    await site.send(replace_key="price")
    await site.cause_need_for("restore")
    site.replica.later(1)
    await site.send(replace_key="price")
    as_backup_of(monkeypatch, "c1", "a")
    await site.repair("restore")
    assert bodies(site) == [1, 1]


@pytest.mark.parametrize("cluster_id", ["c1", "raftq"])
async def test_clusters_with_one_id_share_no_identity_even_for_equal_positions_and_times(site, monkeypatch, cluster_id):
    await site.send()
    await site.cause_need_for("restore")
    for folders, count in ("ab", 1), ("bc", 1), ("de", 2), ("ef", 2), ("ab", 2):
        as_backup_of(monkeypatch, cluster_id, folders)
        assert ((await site.repair("restore")).code, len(bodies(site))) == (0, count)


@pytest.mark.parametrize("is_inherited", [False, True])
@pytest.mark.parametrize("tools", [("restore", "undo of a purge"), ("undo of a purge", "restore")])
async def test_an_undo_and_a_restore_warn_if_they_cannot_recognize_each_other(site, monkeypatch, tools, is_inherited):
    await site.send()
    await site.cause_need_for("undo of a purge")
    if is_inherited:
        as_backup_of(monkeypatch, "old", "a")
    warned = ["run twice" in (await site.repair(tool)).error for tool in tools]
    assert (warned, len(bodies(site))) == ([False, is_inherited], 1 + is_inherited)


async def test_again_says_that_it_doubles_what_the_queue_still_has(site):
    await site.send()
    await site.cause_need_for("restore")
    warned = ["run twice" in (await site.repair("restore", "--again")).error for _ in range(2)]
    assert (warned, bodies(site)) == ([False, True], [1, 1])


async def test_an_older_job_that_the_old_site_has_brought_back_counts_as_a_possible_duplicate(site):
    await site.send()
    site.lose_standby()
    site.replica.later(5)
    await site.cause_need_for("undo of a purge")
    await site.repair("undo of a purge")
    await site.send()
    await site.cause_need_for("restore --stranded")
    result = (await site.repair("restore --stranded", "--json")).json
    assert (result["queues"], result["possible_duplicates"]) == ({"jobs": 2}, 1)


async def test_again_after_an_undone_purge_says_that_duplicates_may_return(site):
    await site.send(dedup_id="a")
    await site.send()
    await site.cause_need_for("restore --stranded")
    await site.send(dedup_id="a")
    await site.repair("restore --stranded")
    await site.client.purge_queue("jobs")
    site.cluster.expire()
    await site.repair("undo of a purge")
    assert len(bodies(site)) == 2
    ended = await site.repair("restore --stranded", "--again")
    assert ("left out as duplicates" in ended.error, len(bodies(site))) == (True, 3)


async def test_a_restore_brings_back_a_message_whose_successor_has_finished(site):
    await site.send(replace_key="price")
    site.back_up()
    await site.client.ack("jobs", await site.lease(replace_key="price"))
    assert bodies(site) == []
    await site.repair("restore")
    assert bodies(site) == [1]


@pytest.fixture
def before_upgrade(monkeypatch):
    monkeypatch.setattr("tests.api.archive.conftest.VERSION_MAX", versions.COPY_ORIGINS - 1)


async def restore_as_0_10(site, *options):
    with pytest.MonkeyPatch.context() as patch:
        restore_without_identities(patch)
        await site.repair("restore", *options)


@pytest.mark.usefixtures("before_upgrade")
@pytest.mark.parametrize("has_run", [False, True])
async def test_a_job_that_an_older_release_has_restored_does_not_replace_its_signalled_version(site, has_run):
    await site.send(wait_for="approval", delay_seconds=60, replace_key="order")
    site.back_up()
    await site.client.signal("jobs", "approval", "yes")
    await site.client.delete_queue("jobs")
    site.replica.clock_ms += 120_000
    site.cluster.expire()
    await restore_as_0_10(site)
    if has_run:
        [message] = await site.client.lease("jobs")
        await site.client.ack("jobs", [message.receipt])
    site.cluster.apply(SetVersion(versions.VERSION_MAX))
    assert "even if a newer one exists" in (await site.repair("undo of a deletion")).error
    assert "yes" in [message.signal for message in await site.client.lease("jobs", max=10)]


@pytest.mark.usefixtures("before_upgrade")
async def test_a_restore_by_an_older_release_before_the_purge_lets_a_newer_message_win(site):
    await site.send(replace_key="price")
    await site.cause_need_for("restore")
    await restore_as_0_10(site)
    site.cluster.apply(SetVersion(versions.VERSION_MAX))
    await site.cause_need_for("undo of a purge")
    site.replica.clock_ms += 1000
    await site.client.enqueue("jobs", [NewMessage(body=2, replace_key="price")])
    assert (await site.repair("undo of a purge", "--json")).json["left_out"]["replaced"]["count"] == 1
    assert bodies(site) == [2]


@pytest.mark.usefixtures("before_upgrade")
async def test_an_older_releases_copy_in_another_queue_does_not_replace_a_message_that_was_purged_later(site):
    await site.send(replace_key="price")
    site.back_up()
    site.replica.clock_ms += 1000
    await site.client.enqueue("jobs", [NewMessage(body=2, replace_key="price")])
    site.replica.clock_ms += 1000
    await restore_as_0_10(site, "--as", "other")
    site.cluster.apply(SetVersion(versions.VERSION_MAX))
    await site.cause_need_for("undo of a purge")
    await site.repair("undo of a purge", "--to", "other")
    assert [message.body for message in await site.client.lease("other", max=10)] == [1, 2]


@pytest.mark.usefixtures("before_upgrade")
@pytest.mark.parametrize("tool", ["undo of a purge", "restore"])
async def test_a_message_that_gives_way_to_an_older_releases_copy_is_reported_as_missing(site, tool):
    await site.client.enqueue("other", [NewMessage(body=2, replace_key="price")])
    site.replica.clock_ms += 1000
    await site.send(replace_key="price")
    await site.cause_need_for(tool)
    site.replica.clock_ms += 1000
    assert (await site.raftq("move", "other", "--to", "jobs")).code == 0
    site.cluster.apply(SetVersion(versions.VERSION_MAX))
    ended = await site.repair(tool)
    assert bodies(site) == [2]
    assert "Missing: 1 message (superseded" in ended.out
