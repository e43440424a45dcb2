"""`raftq restore --stranded` brings over the old site's messages that the recovered cluster lacks, and no others."""

import pytest
from msgspec.structs import replace

from raftq.api.trackers.member_reports import MemberReport
from raftq.cli.backups import restore_queue, stranded_messages
from raftq.client.models import NewMessage
from raftq.node.exit_codes import Exit
from raftq.node.offline import restore
from tests.cli.conftest import Raftq
from tests.cli.queue_copy_helpers import Scene, restore_without_identities, scene  # noqa: F401 - a fixture
from tests.cli.restore_queue_helpers import BACKUP
from tests.cli.stranded_messages_helpers import recovery

pytestmark = pytest.mark.sweep


async def test_only_stranded_messages_are_added_and_only_once(
    scene: Scene,  # noqa: F811
    raftq: Raftq,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    replica, client = raftq.node.replica, scene.client
    await scene.enqueue(NewMessage(body="old"))
    recovered = recovery(replica.clock_ms, replica.clock_ms + 2000)
    replica.later(1)  # enqueued before the recovery point, but acknowledged after it
    await scene.enqueue(NewMessage(body="stranded"), NewMessage(body="repeated", dedup_id="7"))
    await client.define_queue("parts", {"partitions": 2})
    await client.enqueue("parts", [NewMessage(body="in a new queue")])
    scene.back_up()
    monkeypatch.setattr(stranded_messages, "open_backup", restore_queue.open_backup)
    for queue in ("jobs", "parts"):
        await client.delete_queue(queue)
    await scene.enqueue(NewMessage(body="old"), NewMessage(body="repeated", dedup_id="7"))
    raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recovered])

    for added in (1, 0):
        ended = await raftq("restore", str(BACKUP), "--stranded", "--json")
        assert (ended.code, ended.json["queues"]) == (0, {"jobs": added, "parts": added})
        assert scene.bodies() == [b'"old"', b'"repeated"', b'"stranded"']


async def test_a_backup_of_another_cluster_is_refused(raftq: Raftq) -> None:
    ended = await raftq("restore", str(BACKUP), "--stranded")
    assert (ended.code, "has no record of a recovery" in ended.error) == (Exit.REFUSED, True)


def test_the_millisecond_of_the_last_entry_is_copied_if_the_standby_may_lack_a_part_of_it() -> None:
    assert [stranded_messages.after_log_ms(recovery(5000, point)) for point in (4999, 5001, 6000)] == [
        5000,
        5000,
        5001,
    ]


def test_only_a_committed_entry_ends_the_search_unless_a_majority_has_confirmed_the_leader_since() -> None:
    deposed, settled = recovery(90_000, 89_000), recovery(90_000, 91_000)
    records = [replace(deposed, committed_ms=88_000), deposed, replace(settled, committed_ms=88_000), settled]
    assert list(map(stranded_messages.first_missing_ms, records)) == [88_000, 59_000, 90_001, 90_001]


async def test_a_run_after_one_of_a_released_version_adds_only_the_margin(scene, raftq, monkeypatch) -> None:  # noqa: F811
    replica, client = raftq.node.replica, scene.client
    await scene.enqueue(NewMessage(body=1))
    await client.signal("jobs", "paid", 7)
    replica.later(1)
    recorded = recovery(replica.clock_ms, replica.clock_ms)
    await scene.enqueue(NewMessage(body=2), NewMessage(body=3))
    await scene.lose()
    monkeypatch.setattr(stranded_messages, "open_backup", restore_queue.open_backup)
    raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recorded])
    with monkeypatch.context() as patch:
        patch.setattr(stranded_messages, "first_missing_ms", stranded_messages.after_log_ms)
        await raftq("restore", str(BACKUP), "--stranded")
    for added in (1, 0):
        result = (await raftq("restore", str(BACKUP), "--stranded", "--json")).json
        assert (result["queues"]["jobs"], result["signals"], result["possible_duplicates"]) == (added,) * 3
        assert scene.bodies() == [b"2", b"3", b"1"]


async def test_all_signals_that_repeated_jobs_wait_for_are_listed_at_once(scene, raftq, monkeypatch) -> None:  # noqa: F811
    replica, client = raftq.node.replica, scene.client
    recorded = recovery(replica.clock_ms, replica.clock_ms + 2000)
    replica.later(3)
    awaited = [("jobs", "first"), ("jobs", "second"), ("mails", "third")]
    for queue, name in awaited:
        await client.signal(queue, name, 7)
    await client.enqueue("other", [NewMessage(body=1)])
    await scene.lose()
    for queue in ("mails", "other"):
        await client.delete_queue(queue)
    for queue, name in awaited:
        await client.enqueue(queue, [NewMessage(body=1, wait_for=name, delay_seconds=600)])
    monkeypatch.setattr(stranded_messages, "open_backup", restore_queue.open_backup)
    raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recorded])
    ended = await raftq("restore", str(BACKUP), "--stranded")
    assert (ended.code, "other: 1 added" in ended.out) == (Exit.REFUSED, True)
    assert all(name in ended.error for _, name in awaited), ended


@pytest.fixture
async def restored_once(scene, raftq, monkeypatch, first_release):  # noqa: F811
    """Bring over one stranded message. From then on, the file is a later backup that has this message too."""
    recorded = recovery(raftq.node.replica.clock_ms, raftq.node.replica.clock_ms + 2000)
    raftq.node.replica.later(1)
    await scene.enqueue(NewMessage(body=1))
    await scene.lose()
    monkeypatch.setattr(stranded_messages, "open_backup", restore_queue.open_backup)
    raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recorded])
    with monkeypatch.context() as patch:
        if first_release == "0.10.0":
            restore_without_identities(patch)
        assert (await raftq("restore", str(BACKUP), "--stranded")).code == 0
    later = replace(restore.verify_backup(BACKUP), digest="0" * 32)
    monkeypatch.setattr(restore, "verify_backup", lambda *_: later)


@pytest.mark.parametrize("first_release", ["this"])
@pytest.mark.parametrize("options", [["--stranded"], ["--stranded", "--again"], ["--queue", "jobs", "--add"]])
async def test_the_messages_of_another_backup_are_recognized(scene, raftq, restored_once, options) -> None:  # noqa: F811
    ended = await raftq("restore", str(BACKUP), *options)
    assert (ended.code, ended.error, scene.bodies()) == (0, "", [b"1"])


@pytest.mark.parametrize("first_release", ["this"])
@pytest.mark.usefixtures("restored_once")
async def test_a_backup_with_another_cluster_id_doubles_nothing_silently(scene, raftq, monkeypatch) -> None:  # noqa: F811
    """After a recovery, or in a backup without its log, the same messages have other identities."""
    renamed = replace(restore.verify_backup(BACKUP), cluster_id="recovered")
    monkeypatch.setattr(restore, "verify_backup", lambda *_: renamed)
    ended = await raftq("restore", str(BACKUP), "--stranded", "--since", "2020-01-01")
    assert (ended.code, "another backup" in ended.error, scene.bodies()) == (Exit.REFUSED, True, [b"1"])
    ended = await raftq("restore", str(BACKUP), "--queue", "jobs", "--add")
    assert (ended.code, "may run twice" in ended.error) == (0, True)


@pytest.mark.parametrize("first_release", ["this"])
async def test_another_backup_stops_if_a_purge_has_erased_the_records(scene, raftq, restored_once) -> None:  # noqa: F811
    await scene.client.purge_queue("jobs")
    assert ((await raftq("restore", str(BACKUP), "--stranded")).code, scene.bodies()) == (Exit.REFUSED, [])


@pytest.mark.parametrize("first_release", ["0.10.0"])
async def test_another_backup_of_the_old_site_doubles_nothing_without_again(scene, raftq, restored_once) -> None:  # noqa: F811
    ended = await raftq("restore", str(BACKUP), "--stranded")
    assert (ended.code, "another backup" in ended.error, scene.bodies()) == (Exit.REFUSED, True, [b"1"])
    for options in (["--again"], []):
        ended = await raftq("restore", str(BACKUP), "--stranded", *options)
        assert (ended.code, "may run twice" in ended.error, scene.bodies()) == (0, bool(options), [b"1", b"1"])


@pytest.mark.parametrize("first_release", ["0.10.0"])
async def test_add_warns_that_it_does_not_recognize_the_messages_of_another_backup(raftq, restored_once) -> None:
    for warns in (True, False):
        ended = await raftq("restore", str(BACKUP), "--queue", "jobs", "--add")
        assert (ended.code, "may run twice" in ended.error) == (0, warns)


@pytest.mark.parametrize("fields", [{"delay_seconds": 600}, {"wait_for": "paid", "delay_seconds": 600}, {"group": "a"}])
async def test_a_queue_without_ready_messages_is_brought_over(scene, raftq, monkeypatch, fields) -> None:  # noqa: F811
    recorded = recovery(raftq.node.replica.clock_ms, raftq.node.replica.clock_ms + 2000)
    raftq.node.replica.later(1)
    await scene.enqueue(NewMessage(body=1, **fields), NewMessage(body=2, **fields))
    await scene.client.lease("jobs")
    await scene.lose()
    monkeypatch.setattr(stranded_messages, "open_backup", restore_queue.open_backup)
    raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recorded])
    assert (await raftq("restore", str(BACKUP), "--stranded", "--json")).json["queues"] == {"jobs": 2}


async def test_a_dead_letter_of_a_job_that_both_sites_had_is_a_possible_duplicate(scene, raftq, monkeypatch) -> None:  # noqa: F811
    replica, client = raftq.node.replica, scene.client
    await client.define_queue("jobs", {"dead_letter_queue": "dead"})
    await scene.enqueue(NewMessage(body="at both sites"))
    recorded = recovery(replica.clock_ms, replica.clock_ms + 2000)
    replica.later(3)
    await scene.enqueue(NewMessage(body="stranded"))
    await client.reject("jobs", [message.receipt for message in await client.lease("jobs", max=2)])
    scene.back_up()
    await client.define_queue("jobs", {"dead_letter_queue": None})
    await client.delete_queue("dead")
    monkeypatch.setattr(stranded_messages, "open_backup", restore_queue.open_backup)
    raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recorded])
    output = (await raftq("restore", str(BACKUP), "--stranded")).out
    assert "dead: 2 added" in output
    assert "1 of them may also have reached this cluster" in output


@pytest.fixture
def lose_standby(scene, raftq, monkeypatch):  # noqa: F811
    def lose() -> None:
        recorded = recovery(raftq.node.replica.clock_ms, raftq.node.replica.clock_ms + 2000)
        raftq.node.api.shared.members.own = lambda: MemberReport(recoveries=[recorded])
        raftq.node.replica.later(3)

    monkeypatch.setattr(stranded_messages, "open_backup", lambda file: restore_queue.open_backup(file))
    return lose


async def reject_all(client) -> None:
    await client.reject("jobs", [message.receipt for message in await client.lease("jobs", max=9)])


@pytest.mark.parametrize("event", [None, "discarded", "deleted", "restored at the old site"])
async def test_a_dead_letter_is_left_out_only_if_its_job_is_safe_here(scene, raftq, lose_standby, event) -> None:  # noqa: F811
    client = scene.client
    await client.define_queue("jobs", {"dead_letter_queue": "dead"})
    await scene.enqueue(NewMessage(body="at both sites"))
    lose_standby()
    await scene.enqueue(NewMessage(body="stranded"))
    await reject_all(client)
    scene.back_up()
    await client.purge_queue("dead")
    if event == "discarded":
        await client.change_queue("jobs", {"dead_letter_queue": None})
        await scene.enqueue(NewMessage(body="at both sites", expires_seconds=1))
        raftq.node.replica.later(2)
        await client.change_queue("jobs", {"dead_letter_queue": "dead"})
    elif event == "deleted":
        await client.delete_queue("jobs")
    elif event is not None:
        raftq.node.replica.later(1)
        await raftq("restore", str(BACKUP), "--queue", "dead", "--add")
        scene.back_up()
        await client.purge_queue("dead")
    for _ in range(2):
        ended = await raftq("restore", str(BACKUP), "--stranded")
        bodies = [message.body for message in (await client.peek("dead")).messages]
        assert (ended.code, bodies) == (0, ["at both sites", "stranded"] if event else ["stranded"])
        assert ("dead letters of jobs that this cluster has too" in ended.out) == (event is None)


async def test_a_redriven_job_is_copied_as_a_possible_duplicate(scene, raftq, lose_standby) -> None:  # noqa: F811
    await scene.client.define_queue("jobs", {"dead_letter_queue": "dead"})
    await scene.enqueue(NewMessage(body=1))
    await reject_all(scene.client)
    lose_standby()
    await raftq("queues", "redrive", "dead", "--origin", "jobs")
    await scene.lose()
    result = (await raftq("restore", str(BACKUP), "--stranded", "--json")).json
    assert (result["queues"], result["possible_duplicates"]) == ({"jobs": 1}, 1)


async def test_a_backup_from_before_the_loss_of_the_site_is_refused(scene, raftq, lose_standby) -> None:  # noqa: F811
    await scene.enqueue(NewMessage(body=1))
    scene.back_up()
    raftq.node.replica.later(3600)
    lose_standby()
    ended = await raftq("restore", str(BACKUP), "--stranded")
    assert (ended.code, "older than the recovered data" in ended.error) == (Exit.REFUSED, True)


async def test_a_stranded_signal_that_has_expired_is_reported(scene, raftq, lose_standby, monkeypatch) -> None:  # noqa: F811
    await scene.enqueue(NewMessage(body=1, wait_for="paid", delay_seconds=86_400))
    lose_standby()
    await scene.client.signal("jobs", "paid", 7, keep_seconds=60)
    scene.back_up()
    raftq.node.replica.later(3600)
    monkeypatch.setattr("time.time_ns", lambda: raftq.node.replica.clock_ms * 10**6)
    assert "jobs: paid, with the value 7" in (await raftq("restore", str(BACKUP), "--stranded")).out


@pytest.mark.parametrize("partitions", [None, 2])
async def test_a_refill_after_a_purge_includes_messages_with_dedup_ids(scene, raftq, lose_standby, partitions) -> None:  # noqa: F811
    await scene.client.define_queue("jobs", {"partitions": partitions})
    lose_standby()
    await scene.enqueue(*[NewMessage(body=number, dedup_id=str(number)) for number in range(3)])
    await scene.lose()
    await raftq("restore", str(BACKUP), "--stranded")
    await scene.client.purge_queue("jobs")
    await scene.enqueue(NewMessage(body=3))
    for added in (3, 0):
        ended = await raftq("restore", str(BACKUP), "--stranded", "--json")
        assert (ended.code, ended.json["queues"]) == (0, {"jobs": added})
        assert sorted(scene.bodies()) == [b"0", b"1", b"2", b"3"]


async def test_the_copy_from_an_earlier_backup_does_not_replace_a_newer_message(scene, raftq, lose_standby) -> None:  # noqa: F811
    lose_standby()
    older = {"body": "1", "encoding": "json", "replace_key": "a", "enqueued_at_ms": raftq.node.replica.clock_ms - 1}
    await scene.enqueue(NewMessage(body=2, replace_key="a"))
    await scene.lose()
    raftq.node.replica.later(60)
    await scene.client.define_queue("jobs", {})
    await scene.client.enqueue_copies("jobs", [older], source="jobs", repair="stranded")
    await raftq("restore", str(BACKUP), "--stranded", "--again")
    assert scene.bodies() == [b"2"]


async def test_leaving_out_a_dead_letter_in_the_second_run_doubles_no_other(scene, raftq, lose_standby) -> None:  # noqa: F811
    await scene.client.define_queue("jobs", {"dead_letter_queue": "dead"})
    await scene.enqueue(NewMessage(body="at both sites"))
    lose_standby()
    await scene.enqueue(NewMessage(body="stranded"))
    await reject_all(scene.client)
    scene.back_up()
    await scene.client.purge_queue("dead")
    for target in None, "dead":
        await scene.client.change_queue("jobs", {"dead_letter_queue": target})
        ended = await raftq("restore", str(BACKUP), "--stranded")
        assert (ended.code, (await scene.client.stats("dead"))["ready"]) == (0, 2)


async def strand_dead_letters(scene, lose_standby, partitions=None) -> None:  # noqa: F811
    """The queue `jobs` has a stranded message too, and is copied before its dead-letter queue."""
    await scene.client.define_queue("jobs", {"dead_letter_queue": "rejects", "partitions": partitions})
    await scene.enqueue(NewMessage(body="both"))
    lose_standby()
    await reject_all(scene.client)
    await scene.enqueue(NewMessage(body="stranded"))
    await reject_all(scene.client)
    await scene.enqueue(NewMessage(body="waiting"))
    scene.back_up()
    await scene.client.purge_queue("rejects")


@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("call", ["stats", "purge_queue", "delete_queue"])
async def test_a_dead_letter_is_copied_if_its_jobs_queue_was_emptied(
    scene,  # noqa: F811
    raftq,
    lose_standby,
    call,
    partitions,
) -> None:
    await strand_dead_letters(scene, lose_standby, partitions)
    await getattr(scene.client, call)("jobs")
    ended = await raftq("restore", str(BACKUP), "--stranded", "--json")
    assert (ended.code, ended.json["queues"]) == (0, {"jobs": 1, "rejects": 1 if call == "stats" else 2})


async def test_a_later_run_copies_a_dead_letter_whose_job_is_no_longer_safe(scene, raftq, lose_standby) -> None:  # noqa: F811
    await strand_dead_letters(scene, lose_standby)
    await raftq("restore", str(BACKUP), "--stranded")
    await scene.client.change_queue("jobs", {"dead_letter_queue": None})
    for added in (1, 0):
        ended = await raftq("restore", str(BACKUP), "--stranded", "--json")
        assert [message.body for message in (await scene.client.peek("rejects")).messages] == ["stranded", "both"]
        assert (ended.code, ended.json["queues"]["rejects"]) == (0, added)


@pytest.mark.parametrize(("expires_seconds", "copied"), [(None, []), (5, ["both"])])
async def test_a_queue_without_the_setting_keeps_only_failed_jobs_safe(
    scene,  # noqa: F811
    raftq,
    lose_standby,
    expires_seconds,
    copied,
) -> None:
    client = scene.client
    await client.define_queue("jobs", {"dead_letter_queue": "jobs.dead"})
    await scene.enqueue(NewMessage(body="both", expires_seconds=expires_seconds))
    lose_standby()
    raftq.node.replica.later(5)
    if expires_seconds is None:
        await reject_all(client)
    scene.back_up()
    await client.purge_queue("jobs.dead")
    await client.change_queue("jobs", {"dead_letter_queue": None})

    assert (await raftq("restore", str(BACKUP), "--stranded")).code == 0
    assert [message.body for message in (await client.peek("jobs.dead")).messages] == copied


async def test_each_dead_letter_arrives_once_whichever_queues_are_safe_in_each_run(scene, raftq, lose_standby) -> None:  # noqa: F811
    client, names = scene.client, ["jobs", "mails"]
    for name in names:
        await client.define_queue(name, {"dead_letter_queue": "rejects"})
        await client.enqueue(name, [NewMessage(body=name)])
    lose_standby()
    for name in names:
        await client.reject(name, [message.receipt for message in await client.lease(name)])
    scene.back_up()
    await client.purge_queue("rejects")
    for unsafe, expected in (["jobs"], ["jobs"]), (["mails"], names), (names, names):
        for name in names:
            await client.change_queue(name, {"dead_letter_queue": None if name in unsafe else "rejects"})
        assert (await raftq("restore", str(BACKUP), "--stranded")).code == 0
        assert [message.body for message in (await client.peek("rejects")).messages] == expected
