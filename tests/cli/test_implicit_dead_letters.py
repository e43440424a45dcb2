"""The commands know `QUEUE.dead` of a queue without `dead_letter_queue`."""

from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest

from raftq.cli.apply.export import read_cluster
from raftq.cli.backups.expiring_queues import ExpiringQueues
from raftq.cli.backups.table_scan import TableScan
from raftq.client.client import AsyncClient
from raftq.node.exit_codes import Exit
from raftq.queues import commands as c
from raftq.storage import digest
from tests.cli.conftest import Raftq
from tests.queues.conftest import QUEUE, Driver


@pytest.fixture
async def client(raftq: Raftq) -> AsyncIterator[AsyncClient]:
    """A client of a node whose queue `jobs` has rejected one message."""
    async with AsyncClient(raftq.node.url) as client:
        await client.queue("jobs").enqueue("bad")
        await client.reject("jobs", [message.receipt for message in await client.lease("jobs")], reason="no mailbox")
        yield client


@pytest.mark.usefixtures("client")
async def test_lists_and_settings_show_the_dead_letters(raftq: Raftq) -> None:
    head, source, _ = (await raftq("queues", "list")).out.splitlines()
    assert (head.split()[-1], source.split()[0], source.split()[-1]) == ("dead", "jobs", "1")
    assert (await raftq("queues", "show", "jobs", "--json")).json["dead_letters_to"] == "jobs.dead"
    for words in ("jobs", "dead"), ("jobs", "dead", "--queue", "jobs"), ("why",):
        assert "no mailbox" in (await raftq(*words)).out, words


async def test_the_dead_letters_of_a_deleted_queue_are_still_listed(raftq: Raftq, client: AsyncClient) -> None:
    await client.delete_queue("jobs")
    assert "no mailbox" in (await raftq("jobs", "dead")).out


async def test_a_move_names_the_queue_only_if_it_exists(raftq: Raftq, client: AsyncClient) -> None:
    for name in "other", "target":
        await client.define_queue(name)
    for name, exists in ("jobs", True), ("other", False):
        ended = await raftq("move", name, "--to", "target")
        assert (ended.code, f"{name}.dead" in ended.out + ended.error) == (0, exists), ended


async def test_a_declared_retention_discards_dead_letters_only_with_the_flag(raftq: Raftq, client: AsyncClient) -> None:
    raftq.node.replica.later(7200)
    (raftq.folder / "queues.toml").write_text('name = "shop"\n[queues.jobs]\nretention_seconds = "1h"\n')
    refused = await raftq("apply", "queues.toml", "--yes")
    assert (refused.code, "DISCARDS up to 1 dead letter in jobs.dead" in refused.out) == (Exit.USAGE, True)

    assert (await raftq("apply", "queues.toml", "--yes", "--discard")).code == 0
    raftq.node.replica.later(1)
    assert (await client.stats("jobs.dead"))["ready"] == 0


async def test_declaring_a_deleted_queue_discards_its_dead_letters_only_with_the_flag(
    raftq: Raftq, client: AsyncClient
) -> None:
    await client.delete_queue("jobs")
    raftq.node.replica.later(7200)
    (raftq.folder / "queues.toml").write_text('name = "shop"\n[queues.jobs]\nretention_seconds = "1h"\n')

    refused = await raftq("apply", "queues.toml", "--yes")
    assert (refused.code, "DISCARDS up to 1 dead letter in jobs.dead" in refused.out) == (Exit.USAGE, True)


async def test_an_export_omits_only_a_queue_whose_declaration_would_lose_its_retention(client: AsyncClient) -> None:
    skipped = []

    async def exported() -> list[str]:
        return list((await read_cluster(client, "shop", "", skipped.append))["queues"])

    for name in "jobs", "pay", "pay.dead":
        await client.define_queue(name, {} if name == "pay.dead" else {"retention_seconds": 600})
    assert (await exported(), skipped) == (["jobs", "pay", "pay.dead"], [])

    await client.change_queue("jobs.dead", {"max_messages": 60})
    assert await exported() == ["jobs", "jobs.dead", "pay", "pay.dead"]
    [line] = skipped
    assert "the retention that jobs.dead inherits" in line


@pytest.mark.parametrize("items_per_chunk", [1, 1_000])
def test_a_restore_warns_of_dead_letters_past_their_inherited_retention(items_per_chunk: int) -> None:
    driver = Driver()
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(retention_ms=1_000)))
    driver.enqueue(b"bad")
    driver.settle(driver.lease(), 0, kind=c.Reject)

    scan = TableScan()
    queues = ExpiringQueues(scan)
    stored = sorted(driver.txn.values.items())
    items = [digest.SIZES.pack(len(key), len(value)) + key + value for key, value in stored]
    for start in range(0, len(items), items_per_chunk):
        scan.on_chunk(b"".join(items[start : start + items_per_chunk]))
    scan.finish()

    [line] = queues.lines(driver.wall_ms, driver.wall_ms + 5_000)
    assert line.startswith("  jobs.dead (retention 1")


@pytest.mark.sweep
async def test_the_inherited_retention_is_shown_and_stays_inherited(raftq: Raftq, client: AsyncClient) -> None:
    async def shown(queue: str = "jobs.dead") -> dict[str, Any]:
        return dict((await raftq("queues", "show", queue, "--json")).json)

    assert "inherited_retention_seconds" not in await shown()
    await client.define_queue("jobs", {"retention_seconds": 60})
    settings = await shown()
    assert (settings["retention_seconds"], settings["inherited_retention_seconds"]) == (None, 60)
    assert "inherited_retention_seconds" not in {*await shown("jobs"), *await client.queue_settings("jobs.dead")}

    del settings["name"]
    async with aiohttp.request("PUT", f"{raftq.node.url}/v1/queues/jobs.dead", json=settings) as response:
        assert (await response.json())["inherited_retention_seconds"] == 60
    await client.define_queue("jobs", {"retention_seconds": 90})
    assert (await shown())["inherited_retention_seconds"] == 90

    await client.define_queue("jobs.dead", {"retention_seconds": 30})
    assert "inherited_retention_seconds" not in await shown()
