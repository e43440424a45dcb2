"""A checkpoint file may outlive its file, queue or cluster, and may be copied. It then confirms nothing falsely."""

import os
import shutil
import time
from contextlib import suppress
from random import Random

import pytest
from msgspec.structs import replace

from raftq.client.client import AsyncClient
from raftq.client.errors import FileRefused
from raftq.client.files import file_to_queue
from raftq.client.files.queue_to_file import FileReader
from raftq.client.files.source_file import Limits
from raftq.client.models import Recovery
from tests.client.fake_nodes import running
from tests.client.files.conftest import crashed
from tests.client.files.crash_injection import Crash

pytestmark = pytest.mark.sweep

LINES = b"".join(b"%d\n" % number for number in range(10))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("event", ["deleted", "name reused", "new cluster", "cloned", "restored checkpoint"])
async def test_a_write_that_succeeds_has_all_its_lines_in_the_queue(mover, client, seed, event):
    path, others = mover.file("file", LINES), b""
    await client.define_queue("jobs", {})
    await crashed(lambda crasher: mover.write("jobs", path, crasher), Random(seed).randrange(10, 50))
    async with running() as new_node:
        if event in ("cloned", "restored checkpoint"):
            copy = shutil.copytree(mover.folder, mover.folder / "copy")
            await mover.write("jobs", copy / "file" if event == "cloned" else path)
            if event == "restored checkpoint":
                shutil.copytree(copy, mover.folder, dirs_exist_ok=True)
        elif event == "new cluster":
            mover.node = new_node
        else:
            await client.delete_queue("jobs")
        if event == "name reused":
            await mover.write("jobs", mover.file("other", others := b"x\n" * 12))
        try:
            is_in_doubt = (await mover.write("jobs", path)).queue_replaced
        except FileRefused:
            is_in_doubt = True
        if is_in_doubt:
            await mover.write("jobs", path, again=True)
        assert await mover.content("jobs") == others + LINES


@pytest.mark.parametrize(("partitions", "purged"), [(None, "jobs"), (3, "jobs"), (2, "jobs.0"), (2, "jobs.1")])
async def test_a_file_counts_as_written_until_its_queue_is_purged(mover, client, partitions, purged):
    await client.define_queue("jobs", {"partitions": partitions})
    await mover.write("jobs", path := mover.file("file", LINES))
    before = await mover.write("jobs", path)
    await client.purge_queue(purged)
    after = await mover.write("jobs", path)
    assert [(each.already, each.queue_replaced) for each in (before, after)] == [(True, False), (True, True)]


async def test_an_interrupted_write_does_not_continue_after_a_purge(mover, client):
    def crash(offset):
        if offset == len(LINES):
            raise Crash

    with suppress(Crash):
        await mover.write("jobs", path := mover.file("file", LINES), progress=crash)
    await client.purge_queue("jobs")
    with pytest.raises(FileRefused, match="purged, deleted or restored"):
        await mover.write("jobs", path)


async def test_another_file_with_the_same_size_time_and_ends_is_written(mover):
    for middle in b"a", b"b":
        path = mover.file("file", b"\n".join([b"x" * 70_000, middle, b"x" * 70_000]))
        os.utime(path, (0, 0))
        assert not (await mover.write("jobs", path, limits=Limits())).already


async def read_until_acked(mover, client):
    def crash(step):
        if step == "acked":
            raise Crash

    await mover.write("jobs", mover.file("file", LINES))
    with suppress(Crash):
        await FileReader(client, "jobs", mover.folder / "out", reached=crash).run()


@pytest.mark.parametrize("deliveries", [0, 20])
async def test_a_reader_keeps_its_acked_lines_if_the_queue_was_created_again(mover, client, deliveries):
    await read_until_acked(mover, client)
    await client.delete_queue("jobs")
    await client.define_queue("jobs", {})
    await mover.write("jobs", mover.file("other", b"x\n" * deliveries))
    await mover.content("jobs")
    with pytest.raises(FileRefused, match="was deleted"):
        await mover.read("jobs", mover.folder / "out")
    assert b"9" in (mover.folder / "out.raftq-read.lines").read_bytes()


async def test_a_reader_and_its_clone_both_get_the_acked_lines(mover, client):
    await read_until_acked(mover, client)
    for folder in shutil.copytree(mover.folder, mover.folder / "copy"), mover.folder:
        await mover.read("jobs", folder / "out")
        assert (folder / "out").read_bytes() == LINES


@pytest.fixture
def pass_days(node, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: node.replica.clock_ms / 1000)
    return lambda days: node.replica.later(days * 86_400)


async def write_until_killed(mover, path, lines, **options):
    def crash(offset):
        if offset == 2 * lines:
            raise Crash

    with pytest.raises(Crash):
        await mover.write("jobs", path, progress=crash, limits=Limits(batch_lines=1), **options)


async def test_repeated_lines_do_not_extend_the_time_for_resuming(mover, pass_days):
    await write_until_killed(mover, path := mover.file("file", LINES), 8, save_seconds=1e9)
    pass_days(5)
    await write_until_killed(mover, path, 4)
    pass_days(3)
    with pytest.raises(FileRefused, match="more than 6 days ago"):
        await mover.write("jobs", path)


async def test_a_write_that_is_suspended_for_days_while_it_repeats_lines_stops(mover, pass_days):
    await write_until_killed(mover, path := mover.file("file", LINES), 8, save_seconds=1e9)
    with pytest.raises(FileRefused, match="more than 6 days ago"):
        await mover.write("jobs", path, progress=lambda offset: offset == 6 and pass_days(8))
    assert await mover.content("jobs") == LINES[:16]


async def test_new_lines_extend_the_time_for_resuming(mover, pass_days, monkeypatch):
    monkeypatch.setattr(file_to_queue, "SAVE_BATCHES", 2)
    path = mover.file("file", LINES)
    for lines in 3, 6, 9:
        await write_until_killed(mover, path, lines, save_seconds=1e9)
        pass_days(5)
    await mover.write("jobs", path)
    assert await mover.content("jobs") == LINES


def fail_over(monkeypatch):
    """Give the cluster a new id, and the present time as its recovery point."""
    cluster, now_ms = AsyncClient.cluster, int(time.time() * 1000)

    async def recovered(client, **options):
        old = await cluster(client, **options)
        times = {"at_ms": now_ms, "point_ms": now_ms, "last_entry_ms": now_ms}
        record = Recovery(cluster_id="recovered", old_cluster_id=old.cluster_id, node="n1", **times)
        return replace(old, cluster_id="recovered", recoveries=[record])

    monkeypatch.setattr(AsyncClient, "cluster", recovered)


async def test_a_failover_does_not_make_a_completed_write_start_again(mover, pass_days, monkeypatch):
    await mover.write("jobs", old := mover.file("old", b"old\n"))
    pass_days(1)
    await mover.write("jobs", recent := mover.file("recent", b"recent\n"))
    fail_over(monkeypatch)
    assert (await mover.write("jobs", old)).already
    with pytest.raises(FileRefused, match=r"recovery point.*--again"):
        await mover.write("jobs", recent)
    assert await mover.content("jobs") == b"old\nrecent\n"


async def test_a_read_that_cannot_resume_after_a_failover_names_its_acked_lines(mover, client, monkeypatch):
    def crash(step):
        if step == "acked":
            raise Crash

    await mover.write("jobs", mover.file("file", LINES))
    with pytest.raises(Crash):
        await FileReader(client, "jobs", path := mover.folder / "out", reached=crash).run()
    fail_over(monkeypatch)
    with pytest.raises(FileRefused, match=r"10 lines in \S+out.raftq-read.lines"):
        await mover.read("jobs", path)
