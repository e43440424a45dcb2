"""An undo keeps dedup ids only in a queue that it has created, and counts only the messages that are back."""

# ruff: noqa: F811 - imported fixtures

import random

import pytest

from raftq import NewMessage
from raftq.api.repairs import queue_copy, runs
from raftq.replication.replica import NotLeader
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture

UNIQUE = {"dedup_id": "invoice-7", "dedup_until": "done"}


async def step(site, **fields):
    return await site.cluster.client("POST", "/v1/queues/jobs/archive/undo", fields)


async def finish(site, *options):
    ended = await site.repair("undo of a deletion", "--json", *options)
    assert ended.code == 0, ended
    return ended.json


def count(report, kind):
    return report["left_out"].get(kind, {"count": 0})["count"]


def exists(site, queue):
    return site.replica.stale().queue(f"default/{queue}") is not None


async def delete_a_unique_job(site):
    await site.client.define_queue("jobs", {"lease_seconds": 77})
    await site.send(**UNIQUE)
    await site.cause_need_for("undo of a deletion")


async def check_that_the_id_is_off_and_counted(site):
    report = await finish(site, "--to", "eu")
    assert (report["enqueued"], count(report, "dedup_id")) == (1, 1)
    [own] = (await site.client.enqueue("eu", [NewMessage(body=2, **UNIQUE)])).messages
    assert not own.duplicate


async def test_an_undo_holds_no_id_in_an_empty_queue_that_was_defined_after_its_first_step(site):
    await delete_a_unique_job(site)
    while (await step(site, to="eu")).json["wait_seconds"]:
        pass
    assert not exists(site, "eu")

    await site.client.define_queue("eu", {})
    await check_that_the_id_is_off_and_counted(site)


async def test_an_undo_holds_no_id_in_a_queue_that_has_replaced_its_own_and_gives_it_the_settings(site):
    await delete_a_unique_job(site)
    while not exists(site, "eu"):
        await step(site, to="eu")

    await site.client.delete_queue("eu")
    await site.send("eu")
    await check_that_the_id_is_off_and_counted(site)
    assert site.copy("eu").info.settings.lease_ms == 77_000


@pytest.mark.sweep
async def test_an_undo_holds_no_id_in_a_queue_that_a_producer_creates_just_before_it(site, monkeypatch):
    await delete_a_unique_job(site)
    create = queue_copy.DefinitionCopier.create

    async def create_second(*arguments):
        await site.send("eu")
        return await create(*arguments)

    monkeypatch.setattr(queue_copy.DefinitionCopier, "create", create_second)
    await check_that_the_id_is_off_and_counted(site)


async def test_an_undo_that_could_not_record_the_creation_of_its_target_holds_no_id(site, monkeypatch):
    await delete_a_unique_job(site)
    create = queue_copy.DefinitionCopier.create

    async def create_and_fail(*arguments):
        await create(*arguments)
        raise NotLeader(None)

    monkeypatch.setattr(queue_copy.DefinitionCopier, "create", create_and_fail)
    while not exists(site, "eu"):
        await step(site, to="eu")
    await check_that_the_id_is_off_and_counted(site)


async def delete_keys_in_partitions(site, messages):
    """`messages` has (partition, replace key), from the oldest to the newest."""
    await site.client.define_queue("jobs", {"partitions": 4})
    for partition, key in messages:
        await site.send(f"jobs.{partition}", replace_key=key)
    await site.cause_need_for("undo of a deletion")


@pytest.mark.sweep
async def test_an_undo_into_a_queue_without_partitions_counts_the_copies_that_replace_each_other(site):
    await delete_keys_in_partitions(site, [(partition, "price") for partition in range(4)])
    await site.client.define_queue("jobs", {})

    back, missing, *_ = (await site.repair("undo of a deletion", "--partial")).out.splitlines()
    assert back.endswith("1 message is back")
    assert missing.startswith("Missing: 3 messages (superseded")
    assert site.copy("jobs").info.ready == 1


@pytest.mark.sweep
async def test_a_replaced_copy_of_an_earlier_undo_does_not_lower_the_count(site):
    for _ in range(2):
        await delete_keys_in_partitions(site, [(0, "price")])
    await site.client.define_queue("jobs", {})

    for purge in sorted(purge.id for purge in (await site.client.archived_purges("jobs")).purges):
        report = await finish(site, "--partial", "--purge", str(purge))
        assert (report["enqueued"], count(report, "replaced")) == (1, 0)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
async def test_an_interrupted_undo_counts_exactly_the_messages_that_are_back(site, monkeypatch, seed):
    rng = random.Random(seed)
    messages = rng.sample([(partition, key) for partition in range(4) for key in "abc"], 9)
    await delete_keys_in_partitions(site, messages)
    await site.client.define_queue("jobs", [{}, {"partitions": 2}, {}, {"partitions": 4}][seed % 4])
    enqueue = runs.RunStore.enqueue

    async def enqueue_and_fail(*arguments):
        await enqueue(*arguments)
        if rng.random() < 0.5:
            raise NotLeader(None)

    monkeypatch.setattr(runs.RunStore, "enqueue", enqueue_and_fail)
    while not (report := (await step(site, partial=True)).json).get("done"):
        pass

    assert report["enqueued"] == site.copy("jobs").info.ready
    assert report["enqueued"] + count(report, "replaced") == len(messages)


@pytest.mark.sweep
async def test_an_undo_after_a_restore_names_the_copies_that_have_left(site):
    ids = [await site.send() for _ in range(5)]
    await site.cause_need_for("undo of a deletion")
    assert (await site.repair("restore")).code == 0
    await site.client.ack("jobs", [message.receipt for message in await site.client.lease("jobs", max=2)])

    report = await finish(site)
    assert (report["enqueued"], report["skipped"], count(report, "repeated")) == (0, 5, 3)
    assert report["left_out"]["gone"]["details"] == ids[:2]
    assert "Missing: 2 messages (copied by an earlier" in (await site.repair("undo of a deletion")).out


@pytest.mark.sweep
@pytest.mark.parametrize("target", ["jobs", "eu"])
@pytest.mark.parametrize("has_messages", [False, True])
async def test_an_undo_gives_no_retention_to_the_messages_that_its_target_has(site, target, has_messages):
    await site.client.define_queue("jobs", {"retention_seconds": 20, "lease_seconds": 77})
    await site.send()
    await site.cause_need_for("undo of a deletion")
    await site.client.define_queue(target, {})
    if has_messages:
        await site.send(target)

    report = await finish(site, "--to", target)

    settings = site.copy(target).info.settings
    assert settings.lease_ms == 77_000
    assert settings.retention_ms == (None if has_messages else 20_000)
    assert count(report, "setting") == has_messages


@pytest.mark.sweep
async def test_an_undo_gives_no_retention_to_the_dead_letters_of_its_target(site):
    await site.client.define_queue("jobs", {"retention_seconds": 20})
    await site.send()
    await site.cause_need_for("undo of a deletion")
    await site.send("eu")
    await site.client.reject("eu", [message.receipt for message in await site.client.lease("eu")])

    report = await finish(site, "--to", "eu")

    assert (site.copy("eu").info.settings.retention_ms, count(report, "setting")) == (None, 1)
