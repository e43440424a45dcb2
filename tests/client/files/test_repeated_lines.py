"""`raftq write` sends no line of its last run again unless it is told to, and gives workers the lines of an editor."""

import codecs
import contextlib
import itertools
import json
import os
from random import Random

import pytest

from raftq.client.client import AsyncClient
from raftq.client.errors import FileRefused, Refused
from raftq.client.files import source_file
from raftq.client.files.source_file import Limits
from tests.client.files.conftest import LIMITS, crashed
from tests.client.files.crash_injection import Crash, Crasher

pytestmark = pytest.mark.sweep

MARK = codecs.BOM_UTF8
_SECONDS = itertools.count(1_700_000_000)


def changed(mover, content, name="file"):
    path = mover.file(name, content)
    os.utime(path, (next(_SECONDS),) * 2)
    return path


async def bodies(mover, queue="jobs"):
    async with AsyncClient(mover.node.url) as client:
        return [message.body for message in (await client.peek(queue, limit=100)).messages]


@pytest.mark.parametrize("content", [b"b\na\n", b"a\n", b"a\nc\nd\n", b""])
async def test_a_file_with_another_start_needs_no_choice(mover, content):
    await mover.write("jobs", changed(mover, b"a\nb\n"))
    await mover.write("jobs", changed(mover, content))
    assert await mover.content("jobs") == b"a\nb\n" + content


@pytest.mark.parametrize(("name", "empty"), [("file", b""), ("file", MARK), ("file.csv", MARK + b"id\r\n")])
async def test_the_export_after_an_empty_one_needs_no_choice(mover, name, empty):
    await mover.write("jobs", changed(mover, empty, name), is_text=True)
    await mover.write("jobs", changed(mover, empty + b"1\n", name), is_text=True)
    assert (await bodies(mover))[-1] == b"1"


@pytest.mark.parametrize("added", [b"", b"c\n"])
@pytest.mark.parametrize("repeated", ["skip", "send"])
async def test_a_file_that_begins_with_the_last_run_is_refused_until_the_user_chooses(mover, added, repeated):
    await mover.write("jobs", changed(mover, b"a\nb\n"))
    path = changed(mover, b"a\nb\n" + added)
    for _ in range(2):
        with pytest.raises(FileRefused, match=r"begins with the 2 lines .* --repeated skip .* --repeated send"):
            await mover.write("jobs", path)

    for _ in range(2):
        await mover.write("jobs", path, repeated=repeated)
    assert await mover.content("jobs") == b"a\nb\n" * (1 + (repeated == "send")) + added


async def test_another_cluster_gets_the_whole_file(mover):
    await mover.write("jobs", changed(mover, b"a\n"))
    sidecar = mover.folder / "file.raftq-write-jobs"
    sidecar.write_text(json.dumps(json.loads(sidecar.read_text()) | {"cluster_id": "other"}))
    assert (await mover.write("jobs", changed(mover, b"a\nb\n"), repeated="skip")).lines == 2


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
async def test_a_last_line_may_get_its_line_end_but_is_never_sent_in_halves(mover, line_end):
    await mover.write("jobs", changed(mover, b"a"))
    written = await mover.write("jobs", changed(mover, b"a" + line_end + b"b"), repeated="skip")
    assert (written.skipped_lines, written.lines) == (1, 1)

    with pytest.raises(FileRefused, match="the last line was incomplete"):
        await mover.write("jobs", changed(mover, b"a" + line_end + b"bc\n"), repeated="skip")
    assert await bodies(mover) == [b"a", b"b"]


@pytest.mark.parametrize("repeated", ["skip", "send"])
async def test_a_run_that_the_cluster_refuses_does_not_forget_the_last_one(mover, repeated):
    await mover.write("jobs", changed(mover, b"a\n"))
    path = changed(mover, b"a\n" + b"\n" * 1001)
    with pytest.raises(Refused, match="at most 1,000"):
        await mover.write("jobs", path, repeated=repeated, limits=Limits(batch_lines=1001))
    with pytest.raises(FileRefused, match="begins with the line that was written"):
        await mover.write("jobs", path)


async def test_a_log_may_grow_during_a_run_but_not_be_replaced(mover):
    path = changed(mover, b"old\n" * 7)

    def append(_offset):
        with path.open("ab") as log:
            log.write(b"new\n")

    assert (await mover.write("jobs", path, repeated="skip", progress=append)).lines == 7
    await mover.write("jobs", path, repeated="skip")
    assert await mover.content("jobs") == path.read_bytes()

    append(0)
    with pytest.raises(FileRefused, match="has changed while it was written"):
        await mover.write("jobs", path, repeated="skip", progress=lambda _: path.write_bytes(b"rotated\n" * 20))


@pytest.mark.extended
async def test_a_log_that_grows_after_a_kill_at_any_place_is_written_once(mover):
    for at in itertools.count(1):
        queue = name = f"log{at}"
        await mover.write(queue, changed(mover, b"a\n", name))
        path = changed(mover, b"a\nb\n" + b"L" * 41 + b"\r\nc\n", name)
        options = {"repeated": "skip", "is_text": True}
        is_killed = await crashed(lambda crasher: mover.write(queue, path, crasher, **options), at)  # noqa: B023

        await mover.write(queue, changed(mover, path.read_bytes() + b"d\n", name), **options)
        assert await mover.content(queue) == path.read_bytes(), f"killed at place {at}"
        await mover.assert_nothing_left_but(queue)
        if not is_killed:
            break
    assert at > 20


@pytest.mark.parametrize("seed", range(6))
async def test_any_log_arrives_once_with_the_bodies_of_an_editor_and_is_copied_exactly(mover, seed):
    random = Random(seed)
    sizes = [0, 1, 1, 5, *range(LIMITS.line_bytes - 3, LIMITS.line_bytes + 2), 70]
    lines = [b"x" * random.choice(sizes) for _ in range(12)]
    content = random.choice([b"", MARK])
    for number, line in enumerate(lines, 1):
        content += line + random.choice([b"\n", b"\r\n"])
        if not number % 3:
            with contextlib.suppress(Crash):
                crasher = Crasher(random.randrange(1, 60))
                await mover.write("jobs", changed(mover, content), crasher, repeated="skip", is_text=True)

    await mover.write("jobs", changed(mover, content), repeated="skip", is_text=True)
    assert await bodies(mover) == [line if len(line) <= LIMITS.line_bytes else b"" for line in lines]
    assert await mover.content("jobs") == content


@pytest.mark.parametrize("form", ["bytes", "json"])
@pytest.mark.parametrize("end", [b"\r\n", b"\r"])
async def test_the_parts_of_a_long_line_lack_its_mark_and_its_carriage_return(mover, form, end):
    await mover.write("jobs", changed(mover, MARK + b"1" * 50 + end), form=form, is_text=True)
    async with AsyncClient(mover.node.url) as client:
        [pointer] = (await client.peek("jobs")).messages

    assert b"".join(await bodies(mover, pointer.attributes["raftq_line"])) == b"1" * 50
    assert await mover.content("jobs") == MARK * (form == "bytes") + b"1" * 50 + end


async def test_a_run_of_the_last_release_continues_with_the_same_bodies(mover):
    path = changed(mover, b"a\r\n" * 20)
    assert await crashed(lambda crasher: mover.write("jobs", path, crasher), 30)
    sidecar = mover.folder / "file.raftq-write-jobs"
    state = json.loads(sidecar.read_text())
    del state["is_text"], state["skipped_lines"]
    sidecar.write_text(json.dumps(state))

    await mover.write("jobs", path, is_text=True)
    assert await bodies(mover) == [b"a\r"] * 20


@pytest.mark.parametrize("rotated", [b"c\n", b"a\nc\n", b"c\nd"])
async def test_a_rotated_log_is_sent_in_full_although_it_is_shorter(mover, rotated):
    await mover.write("jobs", changed(mover, b"a\nb\nlong\n"), repeated="skip")
    await mover.write("jobs", changed(mover, rotated), repeated="skip")
    assert await bodies(mover) == [b"a", b"b", b"long", *rotated.split()]


@pytest.mark.parametrize("truncated", [b"", b"a\n"])
async def test_a_beginning_of_the_last_run_has_nothing_new(mover, truncated):
    for content in b"a\nb\n", truncated, b"a\nb\nc\n":
        assert (await mover.write("jobs", changed(mover, content), repeated="skip")).finished
    assert await bodies(mover) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("shorter", [b"a\nb", b"a\nbb\nc\n", b"a\nbb\nx\n"])
async def test_a_shorter_file_is_refused_if_only_its_start_is_known_to_be_of_the_last_run(mover, monkeypatch, shorter):
    monkeypatch.setattr(source_file, "HEAD_LINES_MAX", 2)
    whole = b"a\nbb\nc\nd\n"
    await mover.write("jobs", changed(mover, whole), repeated="skip")

    with pytest.raises(FileRefused, match=r"is shorter than .* --repeated send"):
        await mover.write("jobs", changed(mover, shorter), repeated="skip")

    await mover.write("jobs", changed(mover, whole), repeated="skip")
    assert await mover.content("jobs") == whole


@pytest.mark.parametrize("seed", range(6))
async def test_a_log_that_is_cut_anywhere_arrives_once_in_whole_lines_if_its_last_line_is_held(mover, seed):
    random = Random(seed)
    lines = [b"%d" % number * random.randint(1, 4) for number in range(8)]
    content = b"\n".join(lines)

    for size in [*random.choices(range(len(content)), k=6), len(content)]:
        path = changed(mover, content[:size])
        written = await mover.write("jobs", path, repeated="skip", holds_last_line=True)
        assert written.held_bytes == len(content[:size].rpartition(b"\n")[2])
    assert await bodies(mover) == lines[:-1]

    await mover.write("jobs", path, repeated="skip")
    assert (await mover.write("jobs", path, repeated="skip", holds_last_line=True)).held_bytes == 0
    assert await bodies(mover) == lines
