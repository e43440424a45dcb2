"""Crosses every kind of state that a queue has with every repair tool: the state is carried, or reported as left out.

Redrives, edits and replays copy single messages. `tests/pairs/test_copies.py` crosses them with a message's properties.
"""

# ruff: noqa: F811 - imported fixtures

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import pytest

from raftq import AsyncClient, NextMessage
from raftq.api.repairs.queue_copy import settings_of
from raftq.queues import commands, keys
from raftq.queues.features.queue_export import MessageCopy, QueueCopy
from raftq.queues.message_format import extension_of
from raftq.requests import STARTED_ONCE
from tests.api.archive.conftest import Cluster, cluster  # noqa: F401 - a fixture
from tests.api.conftest import serve  # noqa: F401 - a fixture
from tests.cli.repairs_helpers import BACKUP, TOOLS, Site, site  # noqa: F401 - fixtures

pytestmark = pytest.mark.sweep


class Kind(NamedTuple):
    #: The first bytes of the keys of its tables.
    tables: bytes
    create: Callable[[Site], Awaitable[object]]
    #: Returns the state from the queue and its first message.
    read: Callable[[QueueCopy, MessageCopy], object]
    #: A tool may leave the state out if it prints one of these texts. Without any, every tool must carry it.
    reports: tuple[str, ...] = ()


async def fail(site: Site) -> None:
    receipts = await site.lease()
    await site.client.extend("jobs", receipts, progress={"page": 7})
    await site.client.nack("jobs", receipts, delay_seconds=0, reason="timeout")


async def start_once(site: Site) -> None:
    await site.client._settle("jobs", "extend", await site.lease(), {"expiry_reason": STARTED_ONCE})


async def finish(site: Site) -> None:
    await site.client.define_queue("jobs", {"result_seconds": 600})
    await site.client.ack("jobs", await site.lease(dedup_id="done"))


async def subscribe(site: Site) -> None:
    await site.client.define_topic("sales")
    await site.client.subscribe("sales", "jobs")


async def redrive(site: Site) -> None:
    await site.send()
    await site.client.define_queue("other", {})
    site.cluster.apply(commands.Redrive("default/jobs", "default/other"))


async def add_part(site: Site) -> None:
    await site.cluster.client("PUT", "/v1/batches/import", {})
    await site.send(batch="import")


async def cancel(site: Site) -> None:
    await site.send()
    [message] = await site.client.lease("jobs")
    await site.client.cancel_message("jobs", message.id)


async def stop(site: Site) -> None:
    await site.client.define_queue("jobs", {"strict_order": True})
    await site.client.reject("jobs", await site.lease(group="ada"))
    await site.send(group="ada")


def defining(**settings: Any) -> Callable[[Site], Awaitable[object]]:
    return lambda site: site.client.define_queue("jobs", settings)


def sending(**fields: Any) -> Callable[[Site], Awaitable[object]]:
    return lambda site: site.send(**fields)


def in_existing_queue(change: Callable[[AsyncClient], Awaitable[object]]) -> Callable[[Site], Awaitable[object]]:
    async def create(site: Site) -> None:
        await site.client.define_queue("jobs", {"max_leased_per_group": 1})
        await change(site.client)

    return create


KINDS = {
    "messages": Kind(b"b", sending(), lambda _, first: first.message.data),
    "delays": Kind(b"cu", sending(delay_seconds=600), lambda _, first: first.message.state == "delayed"),
    "expiry": Kind(b"G", sending(expires_seconds=600), lambda _, first: first.expires_ms is not None),
    "waits": Kind(
        b"\xe1\xe2",
        sending(wait_for="paid", delay_seconds=600),
        lambda _, first: extension_of(first.message.data).awaited_name,
    ),
    "signals": Kind(b"\xe0\xe4", lambda site: site.client.signal("jobs", "paid", 7), lambda queue, _: queue.signals),
    "replace keys": Kind(b"ok", sending(replace_key="key"), lambda _, first: first.replace_key),
    "chains": Kind(b"BP", sending(then=NextMessage(queue="next", body=2)), lambda _, first: first.then),
    "progress": Kind(b"W", fail, lambda _, first: first.progress),
    "settings": Kind(
        b"qO",
        defining(max_failures=3, max_leased=2),
        lambda queue, _: settings_of(queue.info),
    ),
    "partitions": Kind(b"p", defining(partitions=2), lambda queue, _: queue.info.partitions),
    "notes": Kind(
        b"N",
        in_existing_queue(lambda client: client.mute_causes("jobs", ["paused"])),
        lambda queue, _: dict(queue.metadata),
    ),
    "archive mode": Kind(
        b"\xbc",
        in_existing_queue(lambda client: client.set_archive_mode("jobs", "no-bodies")),
        lambda queue, _: queue.archive_mode,
        ("kept no bodies",),
    ),
    "pause": Kind(
        b"\x92",
        in_existing_queue(lambda client: client.pause("jobs", seconds=600)),
        lambda queue, _: queue.pause is not None,
        ("new is paused",),
    ),
    "paused groups": Kind(
        b"\xc0",
        in_existing_queue(lambda client: client.pause("jobs", group="ada")),
        lambda queue, _: queue.paused_groups,
        ("pauses of groups",),
    ),
    "stopped groups": Kind(
        b"\xc4\xc5\xc6",
        stop,
        lambda queue, _: queue.stopped_groups,
        ("places of failed jobs", "waits for a failed job"),
    ),
    "subscriptions": Kind(b"v0", subscribe, lambda queue, _: queue.subscriptions, ("subscribe new instead",)),
    "dedup ids": Kind(b"i", finish, lambda queue, _: queue.finished_dedup_ids, ("dedup ids",)),
    "unique jobs": Kind(
        b"Q", sending(dedup_id="one", dedup_until="done"), lambda _, first: first.dedup_id, ("dedup ids",)
    ),
    "ages": Kind(b"\x90\x91", sending(), lambda _, first: first.message.enqueued_at_ms, ("enqueue times",)),
    "leases": Kind(
        b"lLJ\xbf\xd3", Site.lease, lambda queue, _: queue.info.leased, ("leases (their", "has leased messages")
    ),
    "started jobs": Kind(
        b"\xd4", start_once, lambda _, first: first.has_started, ("are dead letters", "has leased messages")
    ),
    "attempts": Kind(b"RSX6", fail, lambda _, first: first.message.failures, ("failure counts", "failures, nack")),
    "results": Kind(b"F9\xf4", finish, lambda queue, _: queue.results, ("results of finished messages",)),
    "redrives": Kind(b"fZ", redrive, lambda queue, _: queue.is_redriving, ("redrives",)),
    "counters": Kind(b"D", finish, lambda queue, _: queue.info.acked, ("counters",)),
    "batches": Kind(b"VH\x98", add_part, lambda _, first: first.batch, ("part of a batch", "memberships in batches")),
    "cancellations": Kind(
        b"\xc1\xc2\xce",
        cancel,
        lambda _, first: first.obsolete,
        ("(cancelled)", "were cancelled", "has leased messages"),
    ),
}
#: The tables that follow from other tables, hold the progress of the cluster's own work, or belong to no queue.
INTERNAL_TABLES = (
    b"anzgrKIxdws\xb8\xb9\xba\xbb\xd5\xbd\xc8mejE123457\xca\xcb\xccCAUyY8TtM\x84\x88\x93\xde\xda\xd8\xd9\xdb"
    b"\xe3\xe5\xe6\xe7\xf0\xf1\xf2\xf3\xf5\xf6\xf7\xf8\x85\xa0"
)


def test_every_table_has_a_row() -> None:
    known = b"".join(kind.tables for kind in KINDS.values()) + INTERNAL_TABLES
    assert sorted(keys._TABLES) == sorted(bytes([letter]) for letter in known), "add the new table to KINDS"


@pytest.mark.parametrize("tool", TOOLS)
@pytest.mark.parametrize("name", KINDS)
async def test_a_repair_carries_each_kind_of_state_or_reports_it(site: Site, name: str, tool: str) -> None:
    kind = KINDS[name]

    def read(queue: str) -> object:
        copy = site.copy(queue)
        return kind.read(copy, next(copy.messages))

    await kind.create(site)
    await site.send()
    before = read("jobs")
    assert before
    await site.cause_need_for(tool)
    ended = await site.repair(tool)
    if ended.code or read(TOOLS[tool][1]) != before:
        assert any(text in (ended.out + ended.error).lower() for text in kind.reports), ended


@pytest.mark.parametrize("words", ["queues undelete jobs.dead --yes", f"restore {BACKUP} --queue jobs.dead"])
async def test_a_new_copy_of_implicit_dead_letters_reports_the_retention_that_it_lacks(site: Site, words: str) -> None:
    await site.client.define_queue("jobs", {"retention_seconds": 600})
    await site.client.reject("jobs", await site.lease())
    site.back_up()
    await site.client.delete_queue("jobs.dead")
    site.cluster.expire()

    ended = await site.raftq(*words.split())
    assert (ended.code, "it was 600 seconds" in ended.out + ended.error) == (0, True), ended
    assert (await site.client.stats("jobs.dead"))["ready"] == 1


@pytest.mark.parametrize("is_restore_first", [True, False])
async def test_a_restore_and_a_replay_return_an_acked_job_once(site: Site, is_restore_first: bool) -> None:
    receipts = await site.lease()
    site.back_up()
    await site.client.ack("jobs", receipts)

    if is_restore_first:
        await site.repair("restore", "--add")
    replayed = await site.raftq("archive", "replay", "jobs", "--yes")
    await site.repair("restore", "--add")
    assert ("could run twice" in replayed.error, site.copy("jobs").info.ready) == (is_restore_first, 1)


@pytest.mark.parametrize("outcome", ["acked", "dead"])
async def test_only_a_replay_of_dead_jobs_advises_a_redrive_before_it_begins(site: Site, outcome: str) -> None:
    await site.client.ack("jobs", await site.lease())
    await site.client.reject("jobs", await site.lease())
    site.cluster.expire()

    ended = await site.raftq("archive", "replay", "jobs", "--outcome", outcome, "--dry-run")
    assert {"acked": "would enqueue 1 acked message", "dead": "would refuse: 1 job could"}[outcome] in ended.out
    assert ("redrive them instead" in ended.out) == (outcome == "dead")
