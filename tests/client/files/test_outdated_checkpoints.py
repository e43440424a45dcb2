"""A checkpoint file may outlive its file, queue or cluster, and may be copied. It then confirms nothing falsely."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from random import Random

import pytest

from raftq.client.errors import FileRefused
from raftq.client.files.queue_to_file import FileReader
from raftq.client.files.source_file import Limits
from tests.client.fake_nodes import running
from tests.client.files.conftest import crashed
from tests.client.files.crash_injection import Crash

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
