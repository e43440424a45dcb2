import asyncio
import contextlib
import json
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Response
from raftq.client.errors import FileInUse, FileRefused
from raftq.client.files.queue_to_file import CHECK_SECONDS, FileReader, ReadState
from raftq.client.files.sidecar import Sidecar
from raftq.client.models import NewMessage
from tests.client.fake_nodes import client_of
from tests.client.files.conftest import CONTENT, LINES, SHORT, SHORT_LINES, Mover, crashed
from tests.client.files.crash_injection import Crash, Crasher

pytestmark = pytest.mark.slow

#: More than any lease of these tests.
LEASE_PASSES = 61.0


async def filled(mover: Mover, queue: str, content: bytes = CONTENT) -> None:
    await mover.write(queue, mover.file(f"source-of-{queue}", content), save_seconds=60.0)


async def test_killed_at_every_place_and_started_again(mover: Mover) -> None:
    """The reader is killed at each system call and request, and between two steps. The file has the same bytes."""
    at = 0
    while True:
        at += 1
        queue, out = f"jobs{at}", mover.folder / f"out{at}"
        await filled(mover, queue, SHORT)
        killed = await crashed(lambda crasher, queue=queue, out=out: mover.read(queue, out, crasher), at)  # type: ignore[misc]
        await mover.read(queue, out)
        assert out.read_bytes() == SHORT, f"killed at place {at}"
        await mover.assert_nothing_left_but(queue)
        if not killed:
            break
    assert at > 40


async def test_killed_several_times(mover: Mover) -> None:
    for at in range(1, 80, 12):
        queue, out = f"jobs{at}", mover.folder / f"out{at}"
        await filled(mover, queue)
        for later in (at, at // 2 + 5, 7, at):
            with contextlib.suppress(Crash):
                await mover.read(queue, out, Crasher(later))
        await mover.read(queue, out)
        assert out.read_bytes() == CONTENT, f"killed at place {at}"


async def test_killed_and_started_again_after_its_lease_has_expired(mover: Mover) -> None:
    for at in range(1, 200, 3):
        queue, out = f"jobs{at}", mover.folder / f"out{at}"
        await filled(mover, queue, SHORT)
        killed = await crashed(lambda crasher, queue=queue, out=out: mover.read(queue, out, crasher), at)  # type: ignore[misc]
        mover.node.replica.later(LEASE_PASSES)
        await mover.read(queue, out)
        assert out.read_bytes() == SHORT, f"killed at place {at}"
        if not killed:
            break


async def test_killed_while_another_reader_continues(mover: Mover) -> None:
    """The other reader gets the lines whose lease has expired. In the end, each line is in one of the two files."""
    for at in range(1, 200, 3):
        queue, one, two = f"jobs{at}", mover.folder / f"one{at}", mover.folder / f"two{at}"
        await filled(mover, queue, SHORT + b"\n")
        killed = await crashed(lambda crasher, queue=queue, one=one: mover.read(queue, one, crasher), at)  # type: ignore[misc]
        mover.node.replica.later(LEASE_PASSES)
        await mover.read(queue, two)
        await mover.read(queue, one)
        lines = one.read_bytes() + two.read_bytes()
        assert sorted(lines.split(b"\n")) == sorted([*SHORT_LINES, b""]), f"killed at place {at}"
        await mover.assert_nothing_left_but(queue)
        if not killed:
            break


async def test_lines_whose_lease_expires_before_the_ack_go_to_other_readers(mover: Mover) -> None:
    await filled(mover, "jobs")
    one, two = mover.folder / "one", mover.folder / "two"

    class Slow(Crasher):
        def reached(self, step: str) -> None:
            if step == "spooled" and self.count == 0:
                self.count = 1
                mover.node.replica.later(LEASE_PASSES)

    state = await mover.read("jobs", one, Slow())
    assert (one.read_bytes(), state.lines) == (CONTENT, len(LINES))
    await mover.read("jobs", two)
    assert two.read_bytes() == b""


async def test_lines_come_in_order_when_a_lease_was_lost(mover: Mover) -> None:
    """The process is killed before it gets the answer to its lease request. The next one repeats the request."""
    await filled(mover, "jobs")
    out = mover.folder / "out"

    class Killed(Crasher):
        def reached(self, step: str) -> None:
            if step == "leased":
                raise Crash

    with contextlib.suppress(Crash):
        await mover.read("jobs", out, Killed())
    await mover.read("jobs", out)
    assert out.read_bytes() == CONTENT


async def test_two_files_without_a_last_newline_do_not_join_lines(mover: Mover) -> None:
    await filled(mover, "jobs", b"a\nb")
    await mover.write("jobs", mover.file("more", b"c\nd"))
    out = mover.folder / "out"
    await mover.read("jobs", out)
    assert out.read_bytes() == b"a\nb\nc\nd"
    await mover.write("jobs", mover.file("third", b"e"))
    await mover.read("jobs", out)
    assert out.read_bytes() == b"a\nb\nc\nd\ne"


async def test_messages_of_other_programs_become_lines(mover: Mover) -> None:
    async with Crasher().client(mover.node.url) as client:
        bodies = [b"bytes", "téxt", {"a": [1, None]}, 5, b""]
        foreign = NewMessage(body=b"keep", attributes={"raftq_line": "payroll", "raftq_parts": 1, "raftq_bytes": 4})
        await client.enqueue("payroll", [NewMessage(body=b"1234")])
        await client.enqueue("jobs", [*(NewMessage(body=body) for body in bodies), foreign])
        out = mover.folder / "out"
        await mover.read("jobs", out)
        assert out.read_text() == 'bytes\ntéxt\n{"a":[1,null]}\n5\n\nkeep\n'
        assert (await client.stats("payroll"))["ready"] == 1, "a queue was deleted on the word of a message"


async def test_an_existing_file_is_refused(mover: Mover) -> None:
    out = mover.file("out", b"precious")
    with pytest.raises(FileRefused, match="already exists"):
        await mover.read("jobs", out)
    assert [path.name for path in mover.folder.iterdir()] == ["out"]


@pytest.mark.parametrize("content", [b"", CONTENT + b"mine"])
async def test_a_file_that_was_changed_is_refused(mover: Mover, content: bytes) -> None:
    await filled(mover, "jobs")
    out = mover.folder / "out"
    await mover.read("jobs", out)
    out.write_bytes(content)
    with pytest.raises(FileRefused, match="restore the file"):
        await mover.read("jobs", out)
    assert out.read_bytes() == content


@pytest.mark.parametrize(
    "change",
    [
        lambda out: out.write_bytes(b""),
        lambda out: out.write_bytes(b"line\nmine\n"),
        lambda out: out.rename(out.with_name("rotated")),
        lambda out: (out.rename(out.with_name("rotated")), out.write_bytes(b"line\n")),
    ],
    ids=["truncated", "appended to", "moved", "replaced"],
)
async def test_a_file_that_is_changed_during_the_read_is_refused(
    mover: Mover, change: Callable[[Path], object]
) -> None:
    """The next line stays in the queue, and the file as it is."""
    out = mover.folder / "out"

    class Changed(Crasher):
        def reached(self, step: str) -> None:
            if step == "leased" and out.read_bytes():
                change(out)

    async with Crasher().client(mover.node.url) as client:
        await client.enqueue("jobs", [NewMessage(body=b"line"), NewMessage(body=b"next")])
        with pytest.raises(FileRefused, match="restore the file, or choose another name"):
            await mover.read("jobs", out, Changed(), lines_max=1)
        assert [message.body for message in (await client.peek("jobs")).messages] == [b"next"]
    assert b"next" not in b"".join(path.read_bytes() for path in mover.folder.glob("*") if path.suffix != ".lines")
    assert not out.exists() or b"\0" not in out.read_bytes()


async def test_a_pipe_is_refused(mover: Mover) -> None:
    await filled(mover, "jobs")
    pipe = mover.folder / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(FileRefused, match="not a regular file"):
        await mover.read("jobs", pipe)
    assert await mover.content("jobs") == CONTENT


async def test_another_queue_or_cluster_is_refused(mover: Mover) -> None:
    await filled(mover, "jobs")
    out = mover.folder / "out"
    await mover.read("jobs", out)
    with pytest.raises(FileRefused, match="has lines of jobs"):
        await mover.read("other", out)


async def held(mover: Mover) -> Path:
    """A reader was killed before its first ack."""
    await filled(mover, "jobs")
    out = mover.folder / "out"

    class Killed(Crasher):
        def reached(self, step: str) -> None:
            sidecar = mover.folder / "out.raftq-read"
            if step == "saved" and json.loads(sidecar.read_text())["held"]:
                raise Crash

    with pytest.raises(Crash):
        await mover.read("jobs", out, Killed())
    return out


async def test_an_ack_in_doubt_for_too_long_is_refused(mover: Mover) -> None:
    out = await held(mover)
    sidecar = mover.folder / "out.raftq-read"
    sidecar.write_text(json.dumps(json.loads(sidecar.read_text()) | {"saved_at": time.time() - 6.1 * 86_400}))
    with pytest.raises(FileRefused, match=r"has 4 lines .* too long ago"):
        await mover.read("jobs", out)


async def test_an_ack_in_doubt_of_a_deleted_queue_is_refused(mover: Mover) -> None:
    out = await held(mover)
    async with Crasher().client(mover.node.url) as client:
        await client.delete_queue("jobs")
    with pytest.raises(
        FileRefused, match=r"was deleted, and it is unknown whether the 4 lines in .*out.raftq-read.lines"
    ):
        await mover.read("jobs", out)


async def test_a_spool_that_was_changed_is_refused(mover: Mover) -> None:
    out = await held(mover)
    lines = mover.folder / "out.raftq-read.lines"
    lines.write_bytes(lines.read_bytes()[:-1])
    with pytest.raises(FileRefused, match="has changed or is missing"):
        await mover.read("jobs", out)


async def test_missing_parts_of_a_leased_line_are_reported(mover: Mover) -> None:
    await filled(mover, "jobs", b"L" * 100 + b"\nafter\n")
    async with Crasher().client(mover.node.url) as client:
        [pointer, _] = (await client.peek("jobs")).messages
        await client.delete_queue(str(pointer.attributes["raftq_line"]))
        out = mover.folder / "out"
        with pytest.raises(FileRefused, match=r"parts of a long line are missing .*raftq ack jobs \d") as caught:
            await mover.read("jobs", out)
        await client.ack("jobs", [str(caught.value).split()[-1].rstrip(")")])
    await mover.read("jobs", out)
    assert out.read_bytes() == b"after\n"


class Interrupted(AiohttpTransport):
    """Calls a function before the first exchange whose URL contains a text."""

    def __init__(self, text: str, happens: Callable[[Exchange], Awaitable[None]]) -> None:
        super().__init__()
        self._text, self._happens, self._happened = text, happens, False

    async def send(self, exchange: Exchange) -> Response:
        if self._text in exchange.url and not self._happened:
            self._happened = True
            await self._happens(exchange)
        return await super().send(exchange)


async def test_parts_that_another_reader_deleted_are_no_error(mover: Mover) -> None:
    """The lease expires before the parts are read. Another reader gets the line and deletes the parts."""
    await filled(mover, "jobs", b"a\n" + b"L" * 100 + b"\nb\n")
    one, two = mover.folder / "one", mover.folder / "two"

    async def another_reads(_: Exchange) -> None:
        mover.node.replica.later(LEASE_PASSES)
        await mover.read("jobs", two)

    async with AsyncClient(mover.node.url, transport=Interrupted(".line-", another_reads)) as client:
        state = await FileReader(client, "jobs", one, until_empty=0.0).run()
    assert (state.lines, one.read_bytes()) == (0, b"")
    assert two.read_bytes() == b"a\n" + b"L" * 100 + b"\nb\n"
    await mover.assert_nothing_left_but("jobs")


async def test_lines_of_a_cancelled_lease_request_are_found_again(mover: Mover) -> None:
    await filled(mover, "jobs", b"")
    out = mover.folder / "out"
    polls: list[asyncio.Task[Response]] = []
    polling = asyncio.Event()
    async with Crasher().client(mover.node.url) as other:
        await other.define_queue("jobs")

        async def goes_on_alone(exchange: Exchange) -> None:
            polls.append(asyncio.create_task(AiohttpTransport.send(alone, exchange)))
            polling.set()
            await asyncio.Event().wait()

        alone = AiohttpTransport()
        async with AsyncClient(mover.node.url, transport=Interrupted("/lease", goes_on_alone)) as client:
            reader = FileReader(client, "jobs", out)
            running = asyncio.ensure_future(reader.run())
            await polling.wait()
            reader.stop()
            assert (await running).lines == 0
        await other.enqueue("jobs", [NewMessage(body=b"line")])
        assert b"line" in (await polls[0]).body
        await alone.close()
    await mover.read("jobs", out)
    assert out.read_bytes() == b"line\n"


async def test_a_file_has_only_one_reader(mover: Mover) -> None:
    out = mover.folder / "out"
    sidecar = Sidecar(mover.folder / "out.raftq-read", ReadState)
    with pytest.raises(FileInUse):
        await mover.read("jobs", out)
    sidecar.close()


async def test_a_waiting_reader_stops_at_once(mover: Mover) -> None:
    await filled(mover, "jobs", b"a\n")
    out = mover.folder / "out"
    async with Crasher().client(mover.node.url) as client:
        first = asyncio.Event()
        reader = FileReader(client, "jobs", out, progress=lambda _offset, lines: lines and first.set())
        running = asyncio.ensure_future(reader.run())
        await first.wait()
        reader.stop()
        state = await running
    assert state.lines == 1


async def test_a_reader_may_start_before_the_queue_exists(mover: Mover) -> None:
    out = mover.folder / "out"
    async with Crasher().client(mover.node.url) as client:
        reader = FileReader(client, "jobs", out, progress=lambda _offset, lines: lines == 10 and reader.stop())
        running = asyncio.ensure_future(reader.run())
        await filled(mover, "jobs")
        assert (await running).lines == len(LINES)


async def test_until_empty_waits_for_leases_of_others(mover: Mover) -> None:
    await filled(mover, "jobs", b"a\nb\n")
    out = mover.folder / "out"
    async with Crasher().client(mover.node.url) as client:
        [other] = await client.lease("jobs", lease_seconds=30)
        first = asyncio.Event()
        options = {"progress": lambda _offset, lines: lines and first.set()}
        running = asyncio.ensure_future(mover.read("jobs", out, **options))
        await first.wait()
        await client.release("jobs", [other.receipt])
        assert (await running).lines == 2
    assert out.read_bytes() == b"b\na\n"


async def test_until_empty_pauses_between_checks_of_a_paused_queue(
    mover: Mover, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses = []

    async def pause(reader: FileReader, seconds: float) -> None:
        pauses.append(seconds)
        reader.stop()

    monkeypatch.setattr(FileReader, "_pause", pause)
    await filled(mover, "jobs")
    async with Crasher().client(mover.node.url) as client:
        await client.pause("jobs")
        await mover.read("jobs", mover.folder / "out")
    assert pauses == [CHECK_SECONDS]


async def test_a_lost_answer_before_the_queue_exists_is_no_error(mover: Mover) -> None:
    """The repeated lease gets a 404. After a lost answer the client reports that as OutcomeUnknown, not as
    NotFound."""
    lost = iter(["sunk"])

    def fault(exchange: Exchange) -> str | None:
        return next(lost, None) if exchange.url.endswith("/lease") else None

    async with client_of(mover.node, fault) as client:
        state = await FileReader(client, "jobs", mover.folder / "out", until_empty=0.0).run()
    assert (state.lines, next(lost, None)) == (0, None)


async def test_a_body_with_several_lines_needs_json_lines(mover: Mover) -> None:
    bodies = ["one", "two\nlines", b"\xff\n", {"n": 1}]
    async with client_of(mover.node) as client:
        await client.enqueue("jobs", [NewMessage(body=body, attributes={"k": 1}) for body in bodies])
    plain, lines = mover.folder / "plain", mover.folder / "lines"
    for _ in range(2):
        with pytest.raises(FileRefused, match=r"message 1-0-2 has several lines: .* with --json-lines"):
            await mover.read("jobs", plain)
        assert plain.read_bytes() == b"one\n"
    await mover.read("jobs", lines, json_lines=True)
    assert [json.loads(line) for line in lines.read_bytes().splitlines()] == [
        {"body": "two\nlines", "attributes": {"k": 1}},
        {"body": "/wo=", "encoding": "base64", "attributes": {"k": 1}},
        {"body": {"n": 1}, "attributes": {"k": 1}},
    ]
    with pytest.raises(FileRefused, match="was started without --json-lines"):
        await mover.read("jobs", plain, json_lines=True)
    await mover.assert_nothing_left_but("jobs")


async def test_a_long_line_needs_a_file_without_json_lines(mover: Mover) -> None:
    await filled(mover, "jobs", b"L" * 100)
    with pytest.raises(FileRefused, match=r"message 2-0-1 is a line of more than 1 MiB: .* without --json-lines"):
        await mover.read("jobs", mover.folder / "lines", json_lines=True)
    assert await mover.content("jobs") == b"L" * 100


@pytest.mark.quick
@pytest.mark.usefixtures("usual_umask")
async def test_a_new_file_is_private_and_an_existing_file_keeps_its_mode(mover: Mover) -> None:
    (mover.folder / "shared").touch(0o640)
    for name, mode in ("new", 0o600), ("shared", 0o640):
        await filled(mover, name, SHORT)
        await mover.read(name, mover.folder / name)
        assert (mover.folder / name).stat().st_mode & 0o777 == mode
