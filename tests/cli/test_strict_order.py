"""A stopped group in the command: its display, its skip, `raftq apply`, and repairs, which run no job behind a stop."""

# ruff: noqa: F811 - imported fixtures

import re
from itertools import pairwise
from weakref import WeakKeyDictionary

import pytest

from raftq import NewMessage, QueueSettings
from raftq.api.repairs import purge_cache, undo_definition
from raftq.api.repairs.internal_requests import InternalRequests
from raftq.client.connection.api_request import ApiRequest
from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import TOOLS, Site, site  # noqa: F401 - fixtures


async def stop(site: Site) -> str:
    """Stop the group `ada` at job 1, before job 2. Return the id of the failed job."""
    await site.client.define_queue("jobs", QueueSettings(strict_order=True))
    await site.client.enqueue("jobs", [NewMessage(body=number, group="ada") for number in (1, 2)])
    [message] = await site.client.lease("jobs")
    await site.client.reject("jobs", [message.receipt])
    await site.client.enqueue("jobs", [NewMessage(body="other", group="bob")])
    return message.id


async def redrive(site: Site) -> None:
    await site.client.redrive_messages("jobs.dead", [letter.id async for letter in site.client.find("jobs.dead")])


async def drain(site: Site, queue: str = "jobs") -> list[object]:
    bodies = []
    while messages := await site.client.lease(queue, max=9):
        bodies += [message.body for message in messages]
        await site.client.ack(queue, [message.receipt for message in messages])
    return bodies


@pytest.mark.sweep
async def test_the_commands_show_a_stop_and_only_a_skip_ends_it(site: Site) -> None:
    failed = await stop(site)
    assert f"stopped at the failed job {failed}" in (await site.raftq("queues", "groups", "jobs")).out
    assert "--group ada --skip-failed" in (await site.raftq("messages", "find", "--group", "ada")).error

    assert "add --skip-failed" in (await site.raftq("queues", "resume", "jobs", "--group", "ada")).out
    assert (await site.raftq("queues", "resume", "jobs", "--skip-failed")).code == 2
    assert await drain(site) == ["other"]

    await site.raftq("queues", "resume", "jobs", "--group", "ada", "--skip-failed")
    assert await drain(site) == [2]


async def advised_redrives(site: Site, *queue: str) -> list[str]:
    causes = (await site.raftq("why", *queue, "--json")).json["causes"]
    return re.findall(r"`raftq (\w+ redrive [^`]+)`", " ".join(cause["help"] for cause in causes))


@pytest.mark.sweep
@pytest.mark.parametrize("settings", [{}, {"dead_letter_queue": "failed"}, {"partitions": 2}])
async def test_the_advised_redrive_runs_no_job_that_was_skipped(site: Site, settings: dict) -> None:
    await site.client.define_queue("jobs", {"strict_order": True} | settings)
    for group in "skipped", "ada":
        await site.client.enqueue("jobs", [NewMessage(body=f"{group} {number}", group=group) for number in (1, 2)])
        await site.client.reject("jobs", [message.receipt for message in await site.client.lease("jobs")])
    await site.client.resume("jobs", group="skipped", skip_failed=True)
    assert await drain(site) == ["skipped 2"]

    [redrive] = await advised_redrives(site, "jobs")
    assert {*await advised_redrives(site)} == {redrive, f"messages redrive {redrive.split()[2]} ID..."}
    await site.raftq(*redrive.split())
    assert await drain(site) == ["ada 1", "ada 2"]


@pytest.mark.sweep
@pytest.mark.parametrize("fate", ["deleted", "redriven elsewhere", "moved"])
async def test_a_redrive_is_advised_only_while_the_job_has_a_dead_letter(site: Site, fate: str) -> None:
    await stop(site)
    await site.client.define_queue("other")
    [letter] = [letter.id async for letter in site.client.find("jobs.dead")]
    if fate == "deleted":
        await site.client.delete_messages("jobs.dead", [letter])
    elif fate == "moved":
        await site.raftq("move", "jobs.dead", "--to", "other")
    else:
        await site.client.redrive_messages("jobs.dead", [letter], to="other")

    for redrive in await advised_redrives(site, "jobs"):
        assert (await site.raftq(*redrive.split())).code == 0
    assert [body for body in await drain(site) if body != "other"] == ([1, 2] if fate == "moved" else [])


@pytest.mark.sweep
async def test_settings_that_omit_strict_order_keep_it(site: Site, tmp_path) -> None:
    async def apply(lines: str) -> str:
        (file := tmp_path / "queues.toml").write_text(f'name = "shop"\n[queues.jobs]\n{lines}\n')
        ended = await site.raftq("apply", str(file), "--yes")
        return ended.out + ended.error

    await stop(site)
    await site.client.define_queue("jobs", QueueSettings(lease_seconds=45))
    await apply("lease_seconds = 50")
    assert "must be 1 in a queue with strict_order" in await apply("max_leased_per_group = 2")
    assert "must be 0 in a queue with strict_order" in await apply("delay_seconds = 2")
    settings = await site.client.queue_settings("jobs")
    assert (settings["lease_seconds"], settings["strict_order"], settings["max_leased_per_group"]) == (50, True, 1)

    await apply("strict_order = false")
    assert not (await site.client.queue_settings("jobs"))["strict_order"]


async def test_apply_announces_the_pause_of_a_queue_that_becomes_strict_with_a_backlog(site: Site, tmp_path) -> None:
    await site.send()
    (file := tmp_path / "queues.toml").write_text('name = "shop"\n[queues.jobs]\nstrict_order = true\n')
    assert "delivers nothing until it has sorted" in (await site.raftq("apply", str(file), "--dry-run")).out


@pytest.mark.sweep
@pytest.mark.parametrize("has_returned", [False, True])
@pytest.mark.parametrize("tool", [tool for tool in TOOLS if tool != "move"])
async def test_a_repair_keeps_a_stop_or_pauses_its_group_and_says_so(site: Site, tool: str, has_returned: bool) -> None:
    await stop(site)
    if has_returned:
        await redrive(site)
    await site.cause_need_for(tool)
    ended = await site.repair(tool)
    assert (ended.code, await drain(site)) == (0, ["other"]), ended

    assert (await site.client.queue_settings("jobs"))["strict_order"]

    keeps_stop = tool == "undo of a purge" and not has_returned
    assert ("these groups are paused" in ended.out + ended.error) == (not keeps_stop), ended
    if keeps_stop:
        await redrive(site)
        assert await drain(site) == [1, 2]
    else:
        await site.client.resume("jobs", group="ada")
        assert 2 in await drain(site)


@pytest.mark.sweep
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_the_undo_of_a_purge_into_another_queue_pauses_the_stopped_groups(site: Site, is_deleted: bool) -> None:
    await stop(site)
    await site.cause_need_for("undo of a purge")
    [purge] = (await site.client.archived_purges("jobs")).purges
    if is_deleted:
        await site.cause_need_for("undo of a deletion")

    ended = await site.repair("undo of a purge", "--to", "new", "--purge", str(purge.id))
    assert (ended.code, await drain(site, "new")) == (0, [] if is_deleted else ["other"]), ended


async def test_a_restore_into_a_queue_that_cannot_pause_a_group_copies_nothing(site: Site) -> None:
    await stop(site)
    await site.cause_need_for("restore")
    await site.client.define_queue("jobs", {})

    ended = await site.repair("restore")
    assert ("max_leased_per_group" in ended.error, bool(ended.code), await drain(site)) == (True, True, []), ended


@pytest.mark.sweep
@pytest.mark.parametrize("tool", TOOLS)
async def test_a_second_repair_keeps_the_pause_of_the_first(site: Site, tool: str) -> None:
    await stop(site)
    await site.cause_need_for("undo of a deletion")
    await site.repair("undo of a deletion")
    assert "the group ada of jobs is paused" in (await site.raftq("move", "jobs", "--to", "elsewhere")).error

    if tool != "move":
        await site.cause_need_for(tool)
        ended = await site.repair(tool)
        assert ended.code == 0, ended
    assert await drain(site) == ["other"]


@pytest.mark.sweep
async def test_an_undo_pauses_a_stopped_group_whose_newer_jobs_would_pass_the_restored_ones(site: Site) -> None:
    await stop(site)
    await site.cause_need_for("undo of a purge")
    await site.client.enqueue("jobs", [NewMessage(body=3, group="ada")])

    ended = await site.repair("undo of a purge")
    await redrive(site)
    assert ("these groups are paused" in ended.out + ended.error, await drain(site)) == (True, ["other"]), ended


async def delete_with_stops(site: Site, count: int, settings: QueueSettings) -> None:
    """Delete a queue in which a job waits in each of `count` stopped groups, and one in a running group."""
    await site.client.define_queue("jobs", settings)
    await site.client.enqueue("jobs", [NewMessage(body="held", group=f"g{number}") for number in range(count)] * 2)
    while failing := await site.client.lease("jobs", max=count):
        await site.client.reject("jobs", [message.receipt for message in failing])
    await site.client.enqueue("jobs", [NewMessage(body="other", group="bob")])
    await site.cause_need_for("undo of a deletion")


async def take_undo_step(site: Site) -> bool:
    """Return whether the undo is done."""
    return (await site.client._exchange(ApiRequest("POST", "/v1/queues/jobs/archive/undo"), dict, {}))["done"]


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("step_pauses", [2, 500])
async def test_an_undo_pauses_many_groups_in_bounded_steps_and_reports_each_once(
    site: Site, monkeypatch, step_pauses: int, partitions: int | None
) -> None:
    monkeypatch.setattr(undo_definition, "STEP_PAUSES_MAX", step_pauses)
    await delete_with_stops(site, 7, QueueSettings(strict_order=True, max_messages=50, partitions=partitions))
    pause = InternalRequests.pause
    paused = []

    async def counted(requests, queue, *, group):
        paused.append(group)
        await pause(requests, queue, group=group)

    monkeypatch.setattr(InternalRequests, "pause", counted)
    totals = [0]
    while not await take_undo_step(site):
        totals.append(len(paused))

    assert max(later - earlier for earlier, later in pairwise(totals)) <= step_pauses
    assert (len(paused), await drain(site)) == (7, ["other"])
    left_out = (await site.client.undelete_queue("jobs")).left_out
    assert (left_out["stop"].count, "setting" in left_out) == (7, False)


@pytest.mark.sweep
@pytest.mark.parametrize("loses_target", [False, True])
@pytest.mark.parametrize("steps", range(2, 6))
async def test_no_job_passes_a_stop_if_an_undo_loses_its_memory_or_its_target(
    site: Site, monkeypatch, steps: int, loses_target: bool
) -> None:
    monkeypatch.setattr(undo_definition, "STEP_PAUSES_MAX", 2)
    await delete_with_stops(site, 5, QueueSettings(strict_order=True))
    [purge] = (await site.client.archived_purges("jobs")).purges

    for _ in range(steps):
        await take_undo_step(site)

    get = purge_cache.PurgeCache.get

    async def get_during_deletion(*arguments):
        monkeypatch.setattr(purge_cache.PurgeCache, "get", get)
        await site.client.delete_queue("jobs")
        return await get(*arguments)

    if loses_target:
        monkeypatch.setattr(purge_cache.PurgeCache, "get", get_during_deletion)
    else:
        monkeypatch.setattr(purge_cache, "_CACHES", WeakKeyDictionary())

    await site.client.undelete_queue("jobs", purge_id=purge.id)
    assert "held" not in await drain(site)


async def test_a_skip_says_what_it_has_skipped(site: Site) -> None:
    await stop(site)
    skip = "queues", "resume", "jobs", "--skip-failed", "--group"

    assert "nothing was skipped" in (await site.raftq(*skip, "mistyped")).out
    assert "not stopped at 9-0-9" in (await site.raftq(*skip, "ada", "--failed-message", "9-0-9")).error
    assert "Skipped 1 failed job" in (await site.raftq(*skip, "ada")).out
