"""A group's pause without an end goes with its messages into another or a new queue."""

# ruff: noqa: F811 - imported fixtures

import random
from contextlib import suppress

import msgspec
import pytest

from raftq import NewMessage
from raftq.cli.backups.identified_pages import IdentifiedPages
from raftq.queues.archive import recorder
from raftq.queues.features import queue_moves
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import TOOLS, Site, site  # noqa: F401 - fixtures

LIMITED = {"max_leased_per_group": 1}


async def send(site: Site, *groups: str, **fields) -> None:
    await site.client.enqueue("jobs", [NewMessage(body=group, group=group, **fields) for group in groups])


async def drain(site: Site, queue: str) -> list[str]:
    site.replica.clock_ms += 60_000
    site.cluster.expire()

    bodies = []
    while messages := await site.client.lease(queue, max=9):
        bodies += [message.body for message in messages]
        await site.client.ack(queue, [message.receipt for message in messages])
    return sorted(bodies)


async def hold_suspect(site: Site, **fields) -> None:
    await site.client.define_queue("jobs", LIMITED)
    await site.client.pause("jobs", group="suspect")
    await send(site, "free")
    await send(site, "suspect", **fields)


async def fill_other_queue(site: Site, tool: str, queue: str):
    """Return how the command has ended."""
    if tool == "move":
        return await site.raftq("move", "jobs", "--to", queue)

    await site.cause_need_for(tool)
    return await site.repair(tool, "--as" if tool == "restore" else "--to", queue)


OTHER_QUEUE_TOOLS = pytest.mark.parametrize("tool", [tool for tool in TOOLS if tool != "restore --stranded"])


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("tool", TOOLS)
async def test_after_any_repair_exactly_the_groups_with_messages_and_an_untimed_pause_wait(
    site: Site, tool: str, partitions: int | None
) -> None:
    rng = random.Random(f"{tool} {partitions}")
    await site.client.define_queue("jobs", LIMITED | {"partitions": partitions})
    held = []
    free = []
    for number in range(12):
        group = f"g{number}"
        pause = rng.choice(["none", "timed", "untimed", "untimed"])
        if pause != "none":
            await site.client.pause("jobs", group=group, seconds=5 if pause == "timed" else None)
        if rng.random() < 0.8:
            await send(site, group, delay_seconds=rng.choice([0, 30]))
            (held if pause == "untimed" else free).append(group)

    await site.cause_need_for(tool)
    ended = await site.repair(tool, *["--to", "new"] * (tool == "undo of a purge"))
    target = "new" if tool in ("move", "undo of a purge") else "jobs"
    assert (ended.code, site.replica.stale().held_groups(f"default/{target}")) == (0, {*held}), ended
    assert await drain(site, target) == sorted(free)

    for group in held:
        await site.client.resume(target, group=group)
    assert await drain(site, target) == sorted(held) != []


@pytest.mark.sweep
@pytest.mark.parametrize("tool", ["restore", "undo of a deletion"])
async def test_the_report_tells_kept_pauses_from_lost_ones(site: Site, tool: str) -> None:
    await hold_suspect(site)
    await site.client.pause("jobs", group="empty")
    await site.cause_need_for(tool)

    left_out = (await site.repair(tool, "--json")).json["left_out"]
    assert (left_out["kept_pause"]["details"], left_out["group_pause"]["details"]) == (["suspect"], ["empty"])


@pytest.mark.sweep
@pytest.mark.parametrize("delay_seconds", [0, 30])
@OTHER_QUEUE_TOOLS
async def test_a_target_that_cannot_pause_a_group_gets_no_message(site: Site, tool: str, delay_seconds: int) -> None:
    await hold_suspect(site, delay_seconds=delay_seconds)
    await site.client.queue("plain").enqueue("own")

    ended = await fill_other_queue(site, tool, "plain")
    assert (bool(ended.code), "max_leased_per_group" in ended.error) == (True, True), ended
    assert await drain(site, "plain") == ["own"]


async def test_a_move_is_refused_before_its_first_step_if_a_later_step_has_a_paused_group(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_moves, "STEP_MESSAGES_MAX", 1)
    await hold_suspect(site)
    await site.client.define_queue("plain")

    assert "the group suspect of jobs is paused" in (await fill_other_queue(site, "move", "plain")).error
    assert await drain(site, "plain") == []


@pytest.mark.sweep
@pytest.mark.parametrize("tool", ["move", "restore"])
async def test_an_empty_paused_group_refuses_nothing(site: Site, tool: str) -> None:
    await site.client.define_queue("jobs", LIMITED)
    await site.client.pause("jobs", group="former customer")
    await send(site, "ready")
    await send(site, "delayed", delay_seconds=30)
    await site.client.define_queue("plain")

    assert (await fill_other_queue(site, tool, "plain")).code == 0
    assert await drain(site, "plain") == ["delayed", "ready"]


@pytest.mark.sweep
@pytest.mark.parametrize("tool", ["restore", "undo of a purge"])
async def test_a_queue_that_gets_its_own_messages_back_keeps_its_present_pauses(site: Site, tool: str) -> None:
    await hold_suspect(site)
    site.back_up()
    await site.client.purge_queue("jobs")
    site.cluster.expire()
    await site.client.resume("jobs", group="suspect")
    await site.client.pause("jobs", group="free")

    await site.repair(tool)
    assert await drain(site, "jobs") == ["suspect"]


@pytest.mark.sweep
@pytest.mark.parametrize("tool", ["restore", "undo of a deletion"])
async def test_a_queue_that_was_created_again_gets_the_pauses(site: Site, tool: str) -> None:
    await hold_suspect(site)
    await site.cause_need_for(tool)
    await site.client.define_queue("jobs", LIMITED)

    await site.repair(tool)
    assert await drain(site, "jobs") == ["free"]


@pytest.mark.sweep
async def test_an_undo_into_another_queue_takes_the_present_pauses_of_the_purged_queue(site: Site) -> None:
    await hold_suspect(site)
    await site.cause_need_for("undo of a purge")
    await site.client.resume("jobs", group="suspect")
    await site.client.pause("jobs", group="free")

    await site.repair("undo of a purge", "--to", "new")
    assert await drain(site, "new") == ["suspect"]


@pytest.mark.sweep
@pytest.mark.parametrize(("pauses_max", "running"), [(1, ["free"]), (0, [])])
async def test_the_undo_of_a_purge_keeps_the_pauses_of_a_queue_that_was_deleted_since(
    site: Site, monkeypatch: pytest.MonkeyPatch, pauses_max: int, running: list[str]
) -> None:
    monkeypatch.setattr(recorder, "PAUSES_MAX", pauses_max)
    await hold_suspect(site)
    await site.cause_need_for("undo of a purge")
    [purge] = (await site.client.archived_purges("jobs")).purges
    await site.cause_need_for("undo of a deletion")

    await site.repair("undo of a purge", "--purge", str(purge.id))
    assert await drain(site, "jobs") == running


@pytest.mark.sweep
async def test_stranded_messages_bring_only_the_pauses_that_this_cluster_has_never_had(site: Site) -> None:
    await site.client.define_queue("jobs", LIMITED)
    await site.client.pause("jobs", group="resumed here")
    site.replica.clock_ms += 60_000
    site.lose_standby()
    site.replica.clock_ms += 60_000
    await site.client.pause("jobs", group="suspect")
    await send(site, "resumed here", "suspect")
    site.back_up()

    await site.client.purge_queue("jobs")
    for group in "resumed here", "suspect":
        await site.client.resume("jobs", group=group)

    await site.repair("restore --stranded")
    assert await drain(site, "jobs") == ["resumed here"]


@pytest.mark.sweep
async def test_a_move_names_the_groups_that_it_pauses_and_how_to_resume_them_in_both_queues(site: Site) -> None:
    await hold_suspect(site)
    assert (await site.repair("move", "--json")).json["paused_groups"] == ["suspect"]
    await send(site, "suspect")
    assert (await site.repair("move", "--json")).json["paused_groups"] == []

    await site.client.resume("new", group="suspect")
    await send(site, "suspect")
    out = (await site.repair("move")).out
    assert "paused these groups in new, because they are paused in jobs: suspect" in out
    assert all(f"{queue} --group suspect" in out for queue in ("new", "jobs")), out


@pytest.mark.sweep
async def test_a_restore_pauses_a_resumed_group_again_before_it_adds_a_message_of_it(site: Site) -> None:
    await hold_suspect(site)
    site.back_up()
    await site.repair("restore", "--as", "new")
    await site.client.resume("new", group="suspect")
    await site.client.purge_queue("new")

    await site.repair("restore", "--as", "new", "--again")
    assert await drain(site, "new") == ["free"]


@pytest.mark.sweep
@pytest.mark.parametrize("has_run", [False, True])
async def test_a_repeated_restore_leaves_a_resumed_group_alone(site: Site, has_run: bool) -> None:
    await hold_suspect(site)
    site.back_up()
    await site.repair("restore", "--as", "new")
    await site.client.resume("new", group="suspect")
    if has_run:
        await drain(site, "new")

    report = (await site.repair("restore", "--as", "new", "--json")).json
    assert (report["messages"], report["left_out"].keys() & {"kept_pause", "group_pause"}) == (0, set())
    assert site.replica.stale().held_groups("default/new") == set()


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
async def test_after_a_full_restore_add_pauses_exactly_the_groups_that_get_a_copy(
    site: Site, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    groups = [f"g{number}" for number in range(4)]
    await site.client.define_queue("jobs", LIMITED | {"partitions": 2 if seed % 2 else None})
    messages = [(group, await site.send(group=group)) for group in groups * 2]
    for group in groups:
        await site.client.pause("jobs", group=group)
    site.back_up()

    status = site.replica.status
    monkeypatch.setattr(site.replica, "status", lambda: msgspec.structs.replace(status(), cluster_id="other"))
    for group in groups:
        await site.client.resume("jobs", group=group)
    for _, message_id in (lost := rng.sample(messages, seed)):
        await site.client.delete_message("jobs", message_id)

    await site.repair("restore")
    assert site.replica.stale().held_groups("default/jobs") == {group for group, _ in lost}


@pytest.mark.sweep
async def test_a_continued_restore_names_the_group_that_its_first_run_has_paused(site, monkeypatch) -> None:
    send = IdentifiedPages.send

    async def send_and_break(pages, *arguments):
        await send(pages, *arguments)
        raise ConnectionResetError

    await hold_suspect(site)
    site.back_up()
    await site.client.define_queue("new", LIMITED)
    with monkeypatch.context() as patch, suppress(ConnectionResetError):
        patch.setattr(IdentifiedPages, "send", send_and_break)
        await site.repair("restore", "--as", "new")

    continued = await site.repair("restore", "--as", "new")
    assert "with 0 messages" in continued.out
    assert "suspect" in continued.out + continued.error
