import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq.client.client import AsyncClient
from raftq.client.errors import FileInUse, FileRefused, Forbidden, Refused
from raftq.client.files.file_to_queue import FileWriter, WriteState
from raftq.client.files.sidecar import Sidecar
from raftq.client.files.source_file import Limits, SourceFile
from tests.client.files.conftest import CONTENT, LIMITS, LINES, SHORT, Mover, crashed
from tests.client.files.crash_injection import Crash, Crasher

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "content", [CONTENT, CONTENT + b"\n", b"", b"\n", b"a", b"\n\nb", b"L" * 100, b"L" * 100 + b"\n"]
)
async def test_written_and_read_a_file_is_the_same(mover: Mover, content: bytes) -> None:
    written = await mover.write("jobs", mover.file("file", content))
    assert written.lines == content.count(b"\n") + (not content.endswith(b"\n") and content != b"")
    assert await mover.content("jobs") == content


async def test_killed_at_every_place_and_started_again(mover: Mover) -> None:
    """The writer is killed at each system call and request, and between two steps."""
    at = 0
    while True:
        at += 1
        queue, path = f"jobs{at}", mover.file(f"file{at}", SHORT)
        killed = await crashed(lambda crasher, queue=queue, path=path: mover.write(queue, path, crasher), at)  # type: ignore[misc]
        await mover.write(queue, path)
        assert await mover.content(queue) == SHORT, f"killed at place {at}"
        await mover.assert_nothing_left_but(queue)
        if not killed:
            break
    assert at > 40


async def test_killed_several_times_with_an_old_sidecar(mover: Mover) -> None:
    """Nothing is saved between the first batch and the last."""
    for at in range(1, 60, 5):
        queue, path = f"jobs{at}", mover.file(f"file{at}")
        for crasher in (Crasher(at), Crasher(at // 2 + 3), Crasher(at)):
            with contextlib.suppress(Crash):
                await mover.write(queue, path, crasher, save_seconds=1e9)
        await mover.write(queue, path)
        assert await mover.content(queue) == CONTENT, f"killed at place {at}"


async def test_killed_before_a_reader_deletes_the_side_queue(mover: Mover) -> None:
    """The long line is read before the writer starts again. No part of it is left over."""
    for at in range(1, 200, 3):
        queue, path, out = f"jobs{at}", mover.file(f"file{at}", SHORT), mover.folder / f"out{at}"
        killed = await crashed(lambda crasher, queue=queue, path=path: mover.write(queue, path, crasher), at)  # type: ignore[misc]
        await mover.read(queue, out)
        await mover.write(queue, path)
        await mover.read(queue, out)
        assert out.read_bytes() == SHORT, f"killed at place {at}"
        await mover.assert_nothing_left_but(queue)
        if not killed:
            break


async def test_messages_in_json_are_written_once_although_the_writer_is_killed(mover: Mover) -> None:
    """One of them is longer than a batch."""
    lines = [
        b'{"body":{"n":1.5},"attributes":{"k":1},"group":"g"}',
        b'{"body":"/wo=","encoding":"base64"}',
        b'{"body":"%b"}' % (b"L" * 100),
        b'{"body":null}',
    ]
    content = b"\xef\xbb\xbf" + b"\r\n".join(lines) + b"\r\n\r\n"
    for at in range(1, 200, 3):
        queue, path, out = f"jobs{at}", mover.file(f"file{at}", content), mover.folder / f"out{at}"
        killed = await crashed(
            lambda crasher, queue=queue, path=path: mover.write(queue, path, crasher, form="messages"), at
        )  # type: ignore[misc]
        assert (await mover.write(queue, path, form="messages")).lines == 4
        await mover.read(queue, out, json_lines=True)
        assert out.read_bytes().splitlines() == lines
        await mover.assert_nothing_left_but(queue)
        if not killed:
            break


async def test_blank_lines_and_a_mark_between_json_values_are_no_messages(mover: Mover) -> None:
    written = await mover.write("jobs", mover.file("file", b"\xef\xbb\xbf1\n\n\n\n\n \r\n2\r\n3"), form="json")
    assert written.lines == 3
    assert await mover.content("jobs") == b"1\n2\r\n3"
    assert (await mover.write("none", mover.file("blank", b"\xef\xbb\xbf\n "), form="json")).lines == 0


async def test_a_file_that_a_released_version_began_continues_with_the_same_messages(mover: Mover) -> None:
    content = b"1\n\n" * 20
    path = mover.file("file.jsonl", content)
    assert await crashed(lambda crasher: mover.write("jobs", path, crasher), 30)
    sidecar = path.with_name("file.jsonl.raftq-write-jobs")
    state = json.loads(sidecar.read_text())
    assert (state.pop("form"), state["offset"] > 0) == ("bytes", True)
    sidecar.write_text(json.dumps(state))
    await mover.write("jobs", path, form="json")
    assert await mover.content("jobs") == content


async def test_a_partly_written_file_continues_only_with_the_same_meaning(mover: Mover) -> None:
    path = await half_written(mover)
    with pytest.raises(FileRefused, match=r"was started without --json-lines: continue so, or .* --again"):
        await mover.write("jobs", path, form="messages")
    await mover.write("jobs", path)


async def test_a_write_that_was_stopped_during_its_check_checks_again(mover: Mover) -> None:
    checks = []

    def check(_: SourceFile) -> Iterator[None]:
        checks.append("begun")
        yield
        writer.stop()
        yield
        checks.append("finished")

    path = mover.file("file")
    async with Crasher().client(mover.node.url) as client:
        writer = FileWriter(client, "jobs", path, limits=LIMITS, check=check)
        assert not (await writer.run()).finished
        assert [each.name for each in mover.folder.iterdir()] == ["file"]
        await mover.write("jobs", path, check=check)
    assert checks == ["begun", "begun", "finished"]
    assert await mover.content("jobs") == CONTENT


async def test_a_finished_write_is_not_repeated_unless_asked(mover: Mover) -> None:
    path = mover.file("file")
    await mover.write("jobs", path)
    second = await mover.write("jobs", path)
    assert (second.already, second.lines) == (True, len(LINES))
    assert await mover.content("jobs") == CONTENT
    third = await mover.write("jobs", path, again=True)
    assert not third.already
    assert await mover.content("jobs") == CONTENT + b"\n" + CONTENT


async def test_another_content_after_a_finished_write_is_written(mover: Mover) -> None:
    await mover.write("jobs", mover.file("file", b"old\n"))
    await mover.write("jobs", mover.file("file", b"newer\n"))
    assert await mover.content("jobs") == b"old\nnewer\n"


async def half_written(mover: Mover) -> Path:
    path = mover.file("file")
    assert await crashed(lambda crasher: mover.write("jobs", path, crasher), 60)
    return path


async def test_a_file_that_changed_half_way_is_refused(mover: Mover) -> None:
    path = await half_written(mover)
    path.write_bytes(CONTENT + b"\nmore")
    with pytest.raises(FileRefused, match=r"has changed since.*--again"):
        await mover.write("jobs", path)
    await mover.write("jobs", path, again=True)


async def test_a_half_written_file_of_another_cluster_is_refused(mover: Mover) -> None:
    path = await half_written(mover)
    edit(path.with_name("file.raftq-write-jobs"), cluster_id="c2")
    with pytest.raises(FileRefused, match="into another cluster, c2"):
        await mover.write("jobs", path)


async def test_a_partly_written_file_is_refused_after_some_days(mover: Mover) -> None:
    path = await half_written(mover)
    edit(path.with_name("file.raftq-write-jobs"), saved_at=time.time() - 6.1 * 86_400)
    with pytest.raises(FileRefused, match="more than 6 days ago"):
        await mover.write("jobs", path)


def edit(sidecar: Path, **changes: object) -> None:
    sidecar.write_text(json.dumps(json.loads(sidecar.read_text()) | changes))


async def test_a_resumed_write_uses_its_first_limits(mover: Mover) -> None:
    path = mover.file("file")
    assert await crashed(lambda crasher: mover.write("jobs", path, crasher), 60)
    await mover.write("jobs", path, limits=type(LIMITS)(batch_lines=2, line_bytes=1000, part_bytes=7))
    assert await mover.content("jobs") == CONTENT


async def test_other_limits_apply_if_the_first_batch_was_refused(mover: Mover) -> None:
    path = mover.file("file", b"\n" * 1001)
    with pytest.raises(Refused, match="at most 1,000"):
        await mover.write("jobs", path, limits=Limits(batch_lines=1001))
    assert (await mover.write("jobs", path, limits=Limits(batch_lines=1000))).finished


async def test_one_writer_at_a_time(mover: Mover) -> None:
    path = mover.file("file")
    sidecar = Sidecar(path.with_name("file.raftq-write-jobs"), WriteState)
    with pytest.raises(FileInUse):
        await mover.write("jobs", path)
    sidecar.close()
    await mover.write("jobs", path)


async def test_a_stopped_write_ends_after_a_batch_and_resumes(mover: Mover) -> None:
    path = mover.file("file")
    async with Crasher().client(mover.node.url) as client:
        writer = FileWriter(client, "jobs", path, limits=LIMITS, reached=lambda _: writer.stop())
        written = await writer.run()
    assert (written.finished, written.lines) == (False, 0)
    again = await mover.write("jobs", path)
    assert again.finished
    assert await mover.content("jobs") == CONTENT


@pytest.mark.parametrize("change", ["none", "again", "file"])
async def test_a_write_that_is_stopped_at_its_start_counts_no_lines_of_another_run(mover: Mover, change: str) -> None:
    path = mover.file("file", b"a\nb\n")
    await mover.write("jobs", path)
    if change == "file":
        path.write_bytes(b"the next export\n")
    async with Crasher().client(mover.node.url) as client:
        writer = FileWriter(client, "jobs", path, limits=LIMITS)
        writer.stop()
        written = await writer.run(again=change == "again")
    assert (written.finished, written.lines) == (False, 2 if change == "none" else 0)


async def test_a_token_that_may_not_read_sends_at_most_one_batch_after_a_purge(mover: Mover, monkeypatch) -> None:
    async def forbid(*_arguments, **_options):
        raise Forbidden(403, {})

    monkeypatch.setattr(AsyncClient, "peek", forbid)
    path, limits = mover.file("file", b"line\n" * 10), Limits(batch_lines=2)
    async with Crasher().client(mover.node.url) as client:
        writer = FileWriter(client, "jobs", path, limits=limits, progress=lambda offset: offset and writer.stop())
        assert (await writer.run()).lines == 2
        await client.purge_queue("jobs")
        for _ in range(2):
            with pytest.raises(FileRefused, match="before that queue was purged"):
                await FileWriter(client, "jobs", path).run()
            assert (await client.stats("jobs"))["ready"] == 2


async def test_progress_is_reported_in_bytes(mover: Mover) -> None:
    told: list[int] = []
    await mover.write("jobs", mover.file("file"), progress=told.append)
    assert told == sorted(told)
    assert (told[0], told[-1]) == (0, len(CONTENT))
