"""A restore keeps dedup ids in a queue of another name only if it has created that queue."""

# ruff: noqa: F811 - imported fixtures

import pytest

from raftq import NewMessage
from raftq.cli.backups import restore_target
from tests.cli.repairs_helpers import site  # noqa: F401 - a fixture

UNIQUE = {"dedup_id": "invoice-7", "dedup_until": "done"}


@pytest.mark.sweep
@pytest.mark.parametrize("creator", ["restore", "producer", "definition"])
async def test_a_restore_holds_no_id_in_a_queue_that_another_program_creates_just_before_it(site, monkeypatch, creator):
    await site.send(**UNIQUE)
    site.back_up()
    check_missing = restore_target.check_missing

    async def check_and_lose_the_race(client, *arguments, **options):
        await check_missing(client, *arguments, **options)
        if creator == "producer":
            await client.enqueue("eu", [NewMessage(body=3)])
        elif creator == "definition":
            await client.define_queue("eu", {})

    monkeypatch.setattr(restore_target, "check_missing", check_and_lose_the_race)
    report = (await site.repair("restore", "--as", "eu", "--json")).json

    [own] = (await site.client.enqueue("eu", [NewMessage(body=2, **UNIQUE)])).messages
    assert report["messages"] == 1
    assert own.duplicate == (creator == "restore")
    assert ("dedup_id" in report["left_out"]) == (creator != "restore")


async def test_a_restore_whose_target_is_deleted_meanwhile_says_how_to_continue(site, monkeypatch):
    await site.send()
    site.back_up()
    begin = restore_target.begin

    async def begin_and_lose_the_queue(client, *arguments, **options):
        state = await begin(client, *arguments, **options)
        await client.delete_queue("eu")
        return state

    monkeypatch.setattr(restore_target, "begin", begin_and_lose_the_queue)
    ended = await site.repair("restore", "--as", "eu")

    assert ended.code == 33
    assert "eu was purged or deleted during the restore: repeat it, with --add" in ended.error
