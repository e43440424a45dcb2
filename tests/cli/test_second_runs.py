"""The rule for a second run of a repair, in the cases that `test_bad_day` does not generate."""

# ruff: noqa: F811 - imported fixtures

import asyncio

import pytest

from raftq import AsyncClient, NewMessage
from raftq.api.repairs import queue_copy
from raftq.api.repairs.runs import RunStore
from raftq.client.errors import Forbidden
from raftq.node.exit_codes import Exit
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.queue_copy_helpers import scene  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture

pytestmark = pytest.mark.sweep


def refusing(error):
    async def refuse(*_arguments, **_options):
        raise error

    return refuse


async def add_nothing(scene, count):
    result = (await scene.run("--add", "--json")).json
    assert (result["messages"], len([body for body in scene.bodies() if body != b"0"])) == (0, count)


@pytest.mark.parametrize(
    "options", [{"expires_seconds": 5}, {"wait_for": "paid", "delay_seconds": 600, "replace_key": "cart"}]
)
async def test_a_repeated_restore_adds_nothing_if_the_only_message_with_options_drops_out(scene, monkeypatch, options):
    await scene.enqueue(NewMessage(body=1), NewMessage(body=0, **options))
    await scene.lose()
    await scene.restore()
    monkeypatch.setattr("time.time_ns", lambda: 1_800_000_010 * 10**9)
    await add_nothing(scene, 1)


async def test_a_replacement_is_no_purge_for_a_token_without_read(scene, monkeypatch):
    await scene.enqueue(NewMessage(body=1), NewMessage(body=2))
    await scene.lose()
    monkeypatch.setattr(AsyncClient, "peek", refusing(Forbidden(403, {})))
    await scene.restore()
    for _ in range(2):
        await scene.enqueue(NewMessage(body=0, replace_key="prices"))
    await add_nothing(scene, 2)


async def test_a_page_that_was_sent_in_single_messages_is_not_doubled_after_a_limit_is_raised(scene, raftq):
    await scene.enqueue(NewMessage(body=1), NewMessage(body=2, attributes={"large": "x" * 500}), NewMessage(body=3))
    await scene.lose()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftq.api.routes.messages.message_content.ATTRIBUTES_BYTES_MAX", 100)
        patch.setattr("raftq.api.routes.messages.copies._ATTRIBUTES_BYTES_MAX", 100)
        assert (await scene.run()).code == Exit.REFUSED
    assert ((await scene.run("--add", "--json")).json["messages"], scene.bodies()) == (1, [b"1", b"3", b"2"])


@pytest.mark.parametrize(("removal", "acks"), [("purge_queue", True), ("delete_queue", False)])
async def test_without_an_archive_a_restore_stops_if_jobs_may_have_run(scene, removal, acks):
    await scene.enqueue(NewMessage(body=1), NewMessage(body=2))
    await scene.lose()
    await scene.restore()
    if acks:
        await scene.client.ack("jobs", [message.receipt for message in await scene.client.lease("jobs", max=1)])
    await getattr(scene.client, removal)("jobs")
    stopped = await scene.run("--add")
    assert (stopped.code, "--again" in stopped.error) == (Exit.REFUSED, True)
    assert ("run again" in (await scene.run("--add", "--again")).error, scene.bodies()) == (True, [b"1", b"2"])


async def test_a_purge_during_a_restore_fails_it_and_the_next_run_completes_it(scene, monkeypatch):
    monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 1)
    await scene.enqueue(*[NewMessage(body=at) for at in (1, 2, 3)])
    await scene.lose()
    enqueue = AsyncClient.enqueue_copies

    async def purge_before_second(client, queue, messages, **options):
        if messages[0]["body"] == "2":
            await client.purge_queue(queue)
        return await enqueue(client, queue, messages, **options)

    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "enqueue_copies", purge_before_second)
        assert "during the restore" in (await scene.run()).error
    assert ((await scene.run("--add", "--json")).json["messages"], sorted(scene.bodies())) == (1, [b"1", b"2", b"3"])


@pytest.fixture
async def half_undone(site, monkeypatch):
    """Undo 2 of 5 messages into the queue `new`, and purge it. Return the command that continues."""
    monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 2)
    await site.client.enqueue("jobs", [NewMessage(body=at) for at in range(5)])
    await site.cause_need_for("undo of a deletion")
    while not (await site.cluster.client("POST", "/v1/queues/jobs/archive/undo", {"to": "new"})).json["enqueued"]:
        pass
    await site.client.purge_queue("new")
    site.cluster.expire()
    return "queues", "undelete", "jobs", "--to", "new", "--yes"


async def test_an_undo_refills_its_purged_target_and_undoing_that_purge_too_doubles_nothing(site, half_undone):
    ended = await site.raftq(*half_undone)
    assert ("5 messages are back" in ended.out, site.copy("new").info.ready) == (True, 5)
    assert "send signals to jobs" in ended.out
    undone = await site.client.undelete_queue("new")
    assert (undone.left_out["repeated"].count, site.copy("new").info.ready) == (2, 5)


async def test_an_undo_continues_if_the_purge_of_its_target_was_undone(site, half_undone):
    assert (await site.raftq("queues", "undelete", "new", "--yes")).code == 0
    assert ("5 messages are back" in (await site.raftq(*half_undone)).out, site.copy("new").info.ready) == (True, 5)


async def test_an_undo_does_not_refill_a_target_whose_archive_was_erased(site, half_undone):
    await site.client.forget_archive("new")
    assert ((await site.raftq(*half_undone)).code, site.copy("new").info.ready) == (Exit.REFUSED, 0)


async def test_a_refill_of_one_partition_loses_nothing_after_a_message_of_its_page_has_expired(scene, monkeypatch):
    await scene.enqueue(
        NewMessage(body=0, expires_seconds=5), *[NewMessage(body=at, group=str(at)) for at in range(1, 9)]
    )
    await scene.lose()
    await scene.client.define_queue("jobs", {"partitions": 3})
    await scene.restore("--add")
    await scene.client.purge_queue("jobs.1")
    monkeypatch.setattr("time.time_ns", lambda: 1_800_000_010 * 10**9)
    ended = await scene.run("--add")
    assert (ended.code, len(scene.bodies())) == (0, len(set(scene.bodies())))
    assert set(scene.bodies()) >= {b"%d" % at for at in range(1, 9)}


async def test_of_two_simultaneous_stranded_restores_from_different_backups_only_one_begins(serve, monkeypatch):
    client = await serve()
    await client.enqueue(1)
    both_have_read, save = asyncio.Barrier(2), RunStore.save

    async def save_together(store, *arguments, **options):
        await both_have_read.wait()
        monkeypatch.setattr(RunStore, "save", save)
        return await save(store, *arguments, **options)

    monkeypatch.setattr(RunStore, "save", save_together)
    replies = await asyncio.gather(
        *(client("POST", "/v1/queues/jobs/restores", {"id": f"restore-s{digest}-1"}) for digest in "ab")
    )
    assert {(reply.status, reply.json.get("reason")) for reply in replies} == {(200, None), (409, "other-backup")}
