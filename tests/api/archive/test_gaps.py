"""After a fault of a node's archive, the node works, other nodes fill the gap, and the rest is reported."""

import errno
import os
import random
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftq.node.archive import archive, segment
from raftq.node.archive.store import Store
from raftq.queues.archive import recorder
from raftq.queues.archive.recorder import Recorder
from raftq.queues.blocks import BlockStore
from raftq.queues.invariants import InvariantBroken
from raftq.storage import damaged_files
from tests.api.archive.conftest import BUDGET, Cluster
from tests.api.archive.helpers import flip
from tests.power.disk import File
from tests.support.bodies import incompressible

pytestmark = pytest.mark.sweep

ALL = list(range(6))[::-1]


async def six_jobs(cluster: Cluster) -> None:
    for body in range(6):
        await cluster.run_jobs(body)
        await cluster.flush()


FAULTS: dict[str, Callable[[Path], Any]] = {
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:-200]),
    "zeros at the end": lambda path: path.write_bytes(path.read_bytes()[:-200] + bytes(200)),
    "empty": lambda path: path.write_bytes(b""),
    "deleted": Path.unlink,
    "header": lambda path: flip(path, 10),
    "head of a chunk": lambda path: flip(path, segment.HEADER_BYTES + 5),
    "records": lambda path: flip(path, -3),
    "folder": lambda path: shutil.rmtree(path.parent),
}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("fault", FAULTS)
async def test_a_damaged_file_is_filled_by_another_node_or_reported(
    cluster: Cluster, fault: str, restarts: bool
) -> None:
    await cluster.start(2)
    await six_jobs(cluster)
    for member in cluster.members:
        await member.restart()
        FAULTS[fault](member.files()[0])
        if restarts:
            await member.restart()
        if member is cluster.members[0]:
            assert await cluster.bodies("limit=2") == ALL
            assert await cluster.bodies("order=oldest") == ALL[::-1]
            assert (await cluster.page())["gaps"] == []
    await cluster.run_jobs("later")
    page = await cluster.page()
    found = [message["body"] for message in page["messages"]]
    assert found[0] == "later"
    if fault == "header" and not restarts:  # a running node has read the header already
        assert (found[1:], page["gaps"]) == (ALL, [])
        return
    acks = [meta.wall_ms for meta, command in cluster.log if type(command).__name__.startswith("Ack")]
    assert (lost := [acks[body] for body in ALL if body not in found])
    assert all(any(gap["from_ms"] <= ms <= gap["to_ms"] for gap in page["gaps"]) for ms in lost)
    assert max(lost) < page["complete_since_ms"] <= acks[-1]


async def test_entries_that_are_applied_again_are_archived_once(cluster: Cluster) -> None:
    await cluster.start()
    [member] = cluster.members
    await cluster.run_jobs("before")
    await cluster.flush()
    await cluster.client.enqueue("waits", queue="other")
    await cluster.flush()
    checkpoint, applied = member.copy_of_tables(), len(cluster.log)
    await six_jobs(cluster)
    expected = await cluster.page()
    await member.restart(checkpoint)
    for entry in cluster.log[applied:]:
        member.apply(*entry)
    assert await cluster.page() == expected


async def test_a_restored_cluster_does_not_show_the_messages_of_the_abandoned_log(cluster: Cluster) -> None:
    client = await cluster.start()
    await cluster.run_jobs("before")
    backup, client_index = cluster.members[0].copy_of_tables(), client.replica.index
    await cluster.flush()
    await six_jobs(cluster)
    await cluster.members[0].restart(backup)
    client.replica.index = client_index
    await cluster.run_jobs("after")
    assert await cluster.bodies() == ["after", "before"]


async def test_a_node_that_got_a_snapshot_asks_the_others(cluster: Cluster) -> None:
    await cluster.start(2)
    first, second = cluster.members
    await cluster.run_jobs("both")
    second.is_down = True
    await cluster.run_jobs("missed")
    await second.restart(first.copy_of_tables())
    await cluster.run_jobs("again")
    assert await cluster.bodies(node=1) == ["again", "missed", "both"]
    assert ((await cluster.page(node=1))["gaps"], second.archive.gap_count()) == ([], 1)
    second.client.replica.members = []
    assert len((await cluster.page(node=1))["gaps"]) == 1


async def test_a_full_disk_takes_the_archive_and_not_the_acks(cluster: Cluster) -> None:
    await cluster.start()
    [member] = cluster.members
    await six_jobs(cluster)
    member.free_bytes = BUDGET.free_bytes_min - 1
    await six_jobs(cluster)
    assert (member.files(), member.archive.lost_entries) == ([], 18)
    member.free_bytes, full_until_ms = 1 << 40, cluster.client.replica.clock_ms
    await cluster.run_jobs("later")
    assert (await cluster.bodies(), (await cluster.page())["complete_since_ms"]) == (["later"], full_until_ms + 1)


async def test_writes_that_fail_show_as_a_gap_at_once_and_promise_no_undo(cluster: Cluster) -> None:
    client = await cluster.start()
    [member], path = cluster.members, "/v1/queues/jobs"
    await six_jobs(cluster)
    with patch.object(segment.Segment, "append", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        await client.enqueue("purged")
        await cluster.flush()
        assert (member.archive.gap_count(), (await client("GET", f"{path}/archive")).json["purge_bytes_max"]) == (1, 0)
        await client("POST", f"{path}/purge")
        cluster.expire()
        await cluster.flush()
    await six_jobs(cluster)
    assert (member.archive.gap_count(), member.archive.purge_room()) == (1, member.archive.purge_bytes_max)
    assert "complete only since" in (await client("POST", f"{path}/archive/undo", {})).json["detail"]


async def test_acks_evict_old_acks_but_no_purge_and_age_evicts_both(cluster: Cluster) -> None:
    client = await cluster.start(budget=BUDGET._replace(finished_bytes=100_000))
    [member] = cluster.members
    await client.enqueue("purged")
    await client("POST", "/v1/queues/jobs/purge")
    cluster.expire()
    for body in range(30):
        await cluster.run_jobs([body, incompressible(10_000)])
        await cluster.flush()
    assert 50_000 < sum(path.stat().st_size for path in member.files()) <= 100_000
    page = await cluster.page("outcome=acked")
    assert page["messages"][0]["body"][0] == 29
    assert 0 < page["complete_since_ms"] <= page["messages"][-1]["finished_at_ms"]
    assert await cluster.bodies("outcome=purged") == ["purged"]
    client.replica.clock_ms += 86_401_000
    await cluster.run_jobs("new")
    assert await cluster.bodies() == ["new"]


@pytest.mark.parametrize(("owner", "method"), [(Recorder, "_add"), (Store, "write"), (segment.Segment, "append")])
@pytest.mark.plants_defects
async def test_a_bug_makes_a_gap_and_changes_no_table(cluster: Cluster, owner: type, method: str) -> None:
    await cluster.start()
    await cluster.run_jobs("before")
    await cluster.flush()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, method, lambda *_: 1 // 0)
        await cluster.run_jobs("lost")
        await cluster.flush()
    await cluster.run_jobs("after")
    assert (await cluster.bodies(), len((await cluster.page())["gaps"])) == (["after", "before"], 1)
    assert (await cluster.client("GET", "/v1/queues/jobs/stats")).json["totals"]["acked"] == 3


async def test_a_writer_that_hangs_delays_no_ack_and_bounds_the_memory(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive, "_BATCH_BYTES", 1)
    monkeypatch.setattr(archive, "_BACKLOG_BYTES_MAX", 3000)
    await cluster.start()
    [member], released = cluster.members, threading.Event()
    member.archive._writer.submit(released.wait)
    try:
        for body in range(10):
            await cluster.run_jobs(body)
        assert member.archive.before_checkpoint() is None
    finally:
        released.set()
    member.archive._writer.submit(int).result()
    await cluster.run_jobs("after")
    assert (await cluster.bodies(), len((await cluster.page())["gaps"])) == (["after", 2, 1, 0], 1)


async def test_a_node_that_starts_without_the_setting_keeps_its_files_until_they_expire(cluster: Cluster) -> None:
    client = await cluster.start()
    [member] = cluster.members
    await cluster.run_jobs("before")
    member.budget = BUDGET._replace(seconds=0)
    await member.restart()
    await cluster.run_jobs("missed")
    member.budget = BUDGET
    await member.restart()
    await cluster.run_jobs("after")
    assert (await cluster.bodies(), len((await cluster.page())["gaps"])) == (["after", "before"], 1)
    member.budget = BUDGET._replace(seconds=0)
    await member.restart()
    client.replica.clock_ms += 86_401_000
    await member.archive.close()
    assert member.files() == []


async def test_a_reseeded_node_does_not_serve_what_it_recorded_while_it_was_damaged(cluster: Cluster) -> None:
    await cluster.start(2)
    first, second = cluster.members
    await cluster.run_jobs("done")
    await second.archive.close()
    damaged_files.move_aside(second.folder, 0)
    await second.restart(first.copy_of_tables())
    assert (second.content(), await cluster.bodies(node=1)) == (b"", ["done"])


async def test_a_file_that_cannot_be_loaded_does_not_outlive_the_archive(cluster: Cluster) -> None:
    await cluster.start()
    [member] = cluster.members
    await cluster.run_jobs("secret")
    with patch.object(segment.Segment, "load", side_effect=OSError("input/output error")):
        await member.restart()
    assert b"secret" not in member.content()


async def test_a_writer_that_hangs_holds_up_only_one_checkpoint(cluster: Cluster) -> None:
    await cluster.start()
    [member], released = cluster.members, threading.Event()
    member.archive._writer.submit(released.wait)
    try:
        assert member.archive.before_checkpoint() is not None
        assert member.archive.before_checkpoint() is None
    finally:
        released.set()
    member.archive._writer.submit(int).result()
    assert member.archive.before_checkpoint() is not None


async def test_an_ack_of_too_many_bytes_makes_a_gap_instead_of_reading_them(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "_ENTRY_BYTES_MAX", 100_000)
    await cluster.start()
    with patch.object(BlockStore, "block_of", autospec=True, side_effect=BlockStore.block_of) as read:
        await cluster.client.enqueue(*["x" * 70_000] * 5)
        leased = await cluster.client.lease(max=5)
        read.reset_mock()
        await cluster.settle("ack", leased)
    await cluster.flush()
    await cluster.run_jobs("after")
    assert (read.call_count, await cluster.bodies(), len((await cluster.page())["gaps"])) == (1, ["after"], 1)


@pytest.mark.slow
@pytest.mark.plants_defects
async def test_a_block_that_the_recorder_cannot_find_fails_no_ack(cluster: Cluster) -> None:
    await cluster.start()
    await cluster.client.enqueue("lost")
    leased = await cluster.client.lease()
    with patch.object(BlockStore, "block_of", side_effect=InvariantBroken("no block")):
        await cluster.settle("ack", leased)
    assert len((await cluster.page())["gaps"]) == 1


@pytest.mark.parametrize("seed", range(20))
async def test_a_power_cut_during_a_sync_leaves_no_gap_before_the_checkpoint(cluster: Cluster, seed: int) -> None:
    await cluster.start()
    [member] = cluster.members
    await cluster.run_jobs("finished")
    await cluster.flush()
    await cluster.client.enqueue(incompressible(2000))  # an entry without a record, which only the file's header covers
    member.archive.before_checkpoint().result()
    checkpoint, applied = member.copy_of_tables(), len(cluster.log)
    [path] = member.files()
    file, cuts = File(0o600, path.read_bytes()), []

    def sync(descriptor: int) -> None:
        if os.fstat(descriptor).st_ino == path.stat().st_ino:
            file.write(0, path.read_bytes())
            cuts.append(file.cut(0.7, random.Random(seed)))
            file.sync()

    await cluster.settle("ack", await cluster.client.lease())
    with patch.object(segment.fsync, "sync_data", sync):
        member.archive.before_checkpoint().result()
    await member.archive.close()
    for other in path.parent.glob(f"{path.stem}.*"):
        other.unlink()
    path.write_bytes(cuts[seed % len(cuts)])
    await member.restart(checkpoint)
    for meta, command in cluster.log[applied:]:
        member.apply(meta, command)
    assert await cluster.bodies() == [incompressible(2000), "finished"]
    assert member.archive.gap_count() == 0
