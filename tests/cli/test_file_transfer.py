import asyncio
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from raftq import AsyncClient, NewMessage, NextMessage
from raftq.client.files.file_to_queue import FileWriter
from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq
from tests.client.fake_nodes import without_delays

CONTENT = b"one\n\n" + "zwölf\r\n".encode() + b"\xff\x00\n" + b"x" * 2_000_000 + b"\nthe end"
WARNING = "raftq: in is not UTF-8, so workers get bytes and no text: if it is text, save it as UTF-8\n"


@pytest.fixture
def source(raftq: Raftq) -> Path:
    path = raftq.folder / "in"
    path.write_bytes(CONTENT)
    return path


@pytest.mark.sweep
async def test_a_file_goes_through_a_queue(raftq: Raftq, source: Path) -> None:
    assert await raftq("write", "jobs", "in") == (0, "wrote 6 lines of in into jobs, 1 of them blank\n", WARNING)
    assert await raftq("read", "jobs", "out", "--until-empty", "0") == (0, "out has 6 lines of jobs\n", "")
    assert (raftq.folder / "out").read_bytes() == CONTENT
    again = await raftq("write", "jobs", "in")
    assert again == (0, "in is already in jobs, 6 lines: to write it once more, add --again\n", "")
    assert (await raftq("write", "jobs", "in", "--again", "--json")).json["lines"] == 6
    ended = await raftq("read", "jobs", "out", "--until-empty", "0", "--json")
    assert ended.json == {"lines": 12, "bytes": 2 * len(CONTENT) + 1}


async def test_the_refusal_of_a_large_body_names_its_line(raftq: Raftq) -> None:
    (raftq.folder / "in").write_text('{"body": 1}\n\n{"body": "' + "x" * 2**20 + '"}\n')
    refused = await raftq("write", "jobs", "in", "--json-lines")
    assert (refused.code, "line 3 of in: A body has at most" in refused.error) == (Exit.REFUSED, True)


@pytest.mark.sweep
async def test_a_file_goes_through_a_queue_of_another_namespace(raftq: Raftq, source: Path) -> None:
    assert (await raftq("write", "jobs", "in")).code == 0
    assert await raftq("write", "jobs", "in", "--namespace", "billing") == (
        0,
        "wrote 6 lines of in into jobs, 1 of them blank\n",
        WARNING,
    )
    raftq.environment["RAFTQ_NAMESPACE"] = "billing"
    assert await raftq("read", "jobs", "out", "--until-empty", "0") == (0, "out has 6 lines of jobs\n", "")
    refused = await raftq("read", "jobs", "out", "--namespace", "default")
    assert (refused.code, "out has lines of billing:jobs" in refused.error) == (Exit.FILE_REFUSED, True)


@pytest.mark.slow
async def test_killed_and_started_again(raftq: Raftq) -> None:
    """Kill the real processes half-way. `tests/client/files` kills them at every step."""
    lines = [b"%d " % number + b"z" * (number % 300) for number in range(100)]
    (raftq.folder / "in").write_bytes(b"\n".join(lines) + b"\n")
    for command in (("write", "jobs", "in"), ("read", "jobs", "out", "--until-empty", "0")):
        assert not await _ended(raftq, *command, "--batch", "5", messages=50)
        assert (await raftq(*command)).code == 0
    assert (raftq.folder / "out").read_bytes() == (raftq.folder / "in").read_bytes()


async def _ended(raftq: Raftq, *arguments: str, messages: int) -> bool:
    """Return whether the process ended by itself before it was killed, after about `messages` enqueues or acks."""

    def done() -> int:
        counts = raftq.node.replica.stale().queue("default/jobs")
        return counts.enqueued + counts.acked if counts else 0

    last = done() + messages
    process = await raftq.start(*arguments)
    ending = asyncio.create_task(process.communicate())
    while done() < last and not ending.done():
        await asyncio.sleep(0.001)
    if not ending.done():
        with suppress(ProcessLookupError):  # it has just ended
            process.kill()
    await ending
    assert process.returncode in (0, -signal.SIGKILL)
    return process.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_ends_a_read_cleanly(raftq: Raftq, source: Path, number: signal.Signals) -> None:
    process = await raftq.start("read", "jobs", "out")
    await raftq("write", "jobs", "in")
    while True:
        counts = raftq.node.replica.stale().queue("default/jobs")
        if counts is not None and counts.acked == 6:
            break
        await asyncio.sleep(0.01)
    process.send_signal(number)
    out, error = await process.communicate()
    assert (process.returncode, out, without_delays(error.decode())) == (0, b"out has 6 lines of jobs\n", "")
    assert (raftq.folder / "out").read_bytes() == CONTENT


@pytest.mark.slow
async def test_a_signal_ends_a_write_as_unfinished(raftq: Raftq, source: Path) -> None:
    raftq.node.replica.gate = asyncio.Event()
    process = await raftq.start("write", "jobs", "in")
    while not raftq.node.replica.withheld:
        await asyncio.sleep(0.01)
    process.send_signal(signal.SIGTERM)
    raftq.node.replica.gate.set()
    _, error = await process.communicate()
    assert (process.returncode, without_delays(error.decode())) == (
        Exit.UNFINISHED,
        f"{WARNING}raftq: stopped after 4 lines of in: run the same command again, it resumes where it stopped\n",
    )
    assert (await raftq("write", "jobs", "in")).code == 0


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("arguments", "code", "line"),
    [
        ("write jobs nowhere", Exit.FILE_REFUSED, "there is no file nowhere"),
        ("write jobs -", Exit.USAGE, "name a file"),
        ("read jobs -", Exit.USAGE, "name a file"),
        ("write ../name in", Exit.USAGE, "is not a valid name"),
        ("read .. out", Exit.USAGE, "is not a valid name"),
        ("read jobs in", Exit.FILE_REFUSED, "in already exists"),
        ("read jobs no/folder", Exit.FILE_REFUSED, "No such file or directory"),
    ],
)
async def test_errors_are_one_line_and_an_exit_code(
    raftq: Raftq, source: Path, arguments: str, code: Exit, line: str
) -> None:
    ended = await raftq(*arguments.split())
    assert (ended.code, ended.out, ended.error.count("\n")) == (code, "", 1), ended
    assert line in ended.error


async def test_an_unreachable_cluster(raftq: Raftq, source: Path) -> None:
    raftq.environment["RAFTQ_URL"] = "http://127.0.0.1:1"
    ended = await raftq("write", "jobs", "in", "--timeout", "1")
    assert ended.code == Exit.UNAVAILABLE
    assert ended.error.endswith("run the same command again, it resumes where it stopped\n")


async def test_a_number_and_a_text_of_several_lines(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "1234567890.12345678901", '"two\\nlines"', "--body-json")
    ended = await raftq("read", "jobs", "plain", "--until-empty", "0")
    assert (ended.code, "with --json-lines" in ended.error) == (Exit.FILE_REFUSED, True)
    assert (raftq.folder / "plain").read_text() == "1234567890.12345678901\n"
    assert (await raftq("read", "jobs", "lines", "--until-empty", "0s", "--json-lines")).code == 0
    assert (raftq.folder / "lines").read_text() == '{"body":"two\\nlines"}\n'


@pytest.mark.slow
async def test_a_warning_comes_before_the_first_line_is_sent(raftq: Raftq) -> None:
    (raftq.folder / "in").write_bytes(b"M\xfcller\n")
    raftq.node.replica.gate = asyncio.Event()
    process = await raftq.start("write", "jobs", "in")
    assert process.stderr is not None
    while b"is not UTF-8" not in await process.stderr.readline():
        pass
    assert raftq.node.replica.applied == []
    raftq.node.replica.gate.set()
    await process.communicate()
    assert process.returncode == 0
    assert (await raftq("write", "jobs", "in")).error == ""


async def test_for_a_missing_file_the_probable_command_is_suggested(raftq: Raftq) -> None:
    (raftq.folder / "in.txt").write_text("a\n")
    assert (await raftq("write", "in.txt", "jobs")).error.endswith("raftq write jobs in.txt\n")
    assert (await raftq("write", "jobs", "hello")).error.endswith("raftq enqueue jobs TEXT\n")


@pytest.mark.sweep
async def test_exported_messages_are_written_again_as_they_were(raftq: Raftq) -> None:
    """Texts that look like something else stay texts, and numbers keep their digits."""
    texts = ("", "null", "007", "=1+1", "@ada", "-5", "two\nlines\r", "\ufeffmark", "\u2028")
    assert (await raftq("enqueue", "jobs", "--", *texts)).code == 0
    values = (
        "null",
        "1234567890.12345678901",
        "123456789012345678901234567890",
        '{"a": {"body": [1.0, "\\u00e9"]}}',
        '"a"',
    )
    others = ("-a", "country=de", "-a", "n=7", "--attribute-json", "size=7", "--group", "g1", "--priority", "3")
    assert (await raftq("enqueue", "jobs", "--body-json", *others, *values)).code == 0
    for data in (b"\xff\x00\n", b"x" * 900_000 + b"\xff"):
        assert (await raftq("enqueue", "jobs", "-", stdin=data)).code == 0
    export = ("--until-empty", "0", "--json-lines")
    assert (await raftq("read", "jobs", "first", *export)).code == 0
    written = await raftq("write", "again", "first", "--json-lines")
    assert written == (0, "wrote 16 lines of first into again\n", "")
    assert (await raftq("read", "again", "second", *export)).code == 0
    assert (raftq.folder / "second").read_bytes() == (raftq.folder / "first").read_bytes()


async def test_without_json_lines_an_export_is_written_line_by_line_with_a_warning(raftq: Raftq) -> None:
    line = '{"body":{"a":1},"group":"g1"}\n'
    (raftq.folder / "in.jsonl").write_text(line)
    assert "add --json-lines" in (await raftq("write", "jobs", "in.jsonl")).error
    assert (await raftq("read", "jobs", "out", "--until-empty", "0")).code == 0
    assert (raftq.folder / "out").read_text() == line


async def test_a_refused_file_sends_nothing_and_leaves_no_trace(raftq: Raftq) -> None:
    (raftq.folder / "in.jsonl").write_text('{"n": 1}\n' * 1500 + '{"n": NaN}\n')
    refused = await raftq("write", "jobs", "in.jsonl")
    assert (refused.code, refused.out) == (Exit.FILE_REFUSED, "")
    assert "line 1501 of in.jsonl is not JSON: byte 6, at 'NaN}': JSON has no NaN" in refused.error
    assert [path.name for path in raftq.folder.iterdir()] == ["in.jsonl"]
    assert raftq.node.replica.applied == []
    assert (await raftq("write", "jobs", "in.jsonl", "--as-is")).out == "wrote 1,501 lines of in.jsonl into jobs\n"


async def test_as_is_and_json_lines_exclude_each_other(raftq: Raftq, source: Path) -> None:
    assert (await raftq("write", "jobs", "in", "--as-is", "--json-lines")).code == Exit.USAGE


@pytest.mark.sweep
@pytest.mark.usefixtures("source")
async def test_a_finished_write_warns_but_does_not_fail_after_its_queue_is_deleted(raftq: Raftq) -> None:
    await raftq("write", "jobs", "in")
    await raftq("read", "jobs", "out", "--until-empty", "0")
    assert (await raftq("queues", "delete", "jobs", "--yes")).code == 0
    code, printed, warning = await raftq("write", "jobs", "in")
    assert (code, printed) == (0, "in was written into jobs earlier, 6 lines: to write it once more, add --again\n")
    assert "purged, deleted or restored" in warning
    assert (await raftq("write", "jobs", "in", "--json")).json["queue_replaced"]


async def test_lines_that_replace_or_repeat_each_other_still_count_as_written(raftq: Raftq) -> None:
    (raftq.folder / "in").write_text('{"body": 1, "replace_key": "a"}\n{"body": 1, "dedup_id": "a"}\n' * 3)
    await raftq("write", "jobs", "in", "--json-lines")
    again = await raftq("write", "jobs", "in", "--json-lines")
    assert again == (0, "in is already in jobs, 6 lines: to write it once more, add --again\n", "")


@pytest.mark.slow
async def test_a_write_that_a_full_queue_has_stopped_notices_a_purge(raftq: Raftq) -> None:
    (raftq.folder / "in").write_text("line\n" * 10)
    async with AsyncClient(raftq.node.url) as client:
        await client.define_queue("jobs", {"max_messages": 6})
        assert (await raftq("write", "jobs", "in", "--batch", "2", "--timeout", "3")).code == Exit.UNAVAILABLE
        await client.purge_queue("jobs")
    refused = await raftq("write", "jobs", "in", "--batch", "2")
    assert (refused.code, "at least 6 lines were sent" in refused.error) == (Exit.FILE_REFUSED, True)


@pytest.mark.sweep
@pytest.mark.parametrize(("step", "advice"), [("_read_digest", "the same command"), ("_begin", "without --again")])
async def test_the_advice_of_an_interrupted_again_writes_each_line_once_more(raftq: Raftq, monkeypatch, step, advice):
    def stop_at_step(writer, *arguments):
        writer.stop()
        return original(writer, *arguments)

    (raftq.folder / "in").write_text("line\n" * 10)
    await raftq("write", "jobs", "in")
    original = getattr(FileWriter, step)
    with monkeypatch.context() as patch:
        patch.setattr(FileWriter, step, stop_at_step)
        stopped = await raftq("write", "jobs", "in", "--again")
    assert (stopped.code, advice in stopped.error) == (Exit.UNFINISHED, True)
    await raftq("write", "jobs", "in", *["--again"] * ("--again" not in advice))
    assert (await raftq("stats", "jobs", "--json")).json["ready"] == 20


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["chain", "dead chain", "part"])
async def test_json_lines_stop_at_a_message_in_a_workflow_unless_its_ack_is_allowed(raftq: Raftq, kind: str) -> None:
    async with AsyncClient(raftq.node.url) as client:
        await client.define_queue("jobs", {"dead_letter_queue": "dead"})
        await client.batch("import").create()
        then = [NextMessage(queue="next", body=1)] if "chain" in kind else []
        in_workflow = NewMessage(body=2, then=then, batch="import" if kind == "part" else None)
        await client.enqueue("jobs", [NewMessage(body=1), in_workflow, NewMessage(body=3)])
        if kind == "dead chain":
            await client.reject("jobs", [message.receipt for message in await client.lease("jobs", max=3)])
    queue = "dead" if kind == "dead chain" else "jobs"
    command = "read", queue, "out", "--until-empty", "0", "--json-lines"

    stopped = await raftq(*command)
    assert (stopped.code, "use `raftq move`, or add --ack-workflows" in stopped.error) == (Exit.FILE_REFUSED, True)
    assert (await raftq("stats", queue, "--json")).json["ready"] == 2
    assert (await raftq("stats", "next")).code != 0

    assert (await raftq(*command, "--ack-workflows")).out == f"out has 3 lines of {queue}\n"


async def test_plain_lines_are_the_jobs_of_their_messages_and_continue_a_chain(raftq: Raftq) -> None:
    async with AsyncClient(raftq.node.url) as client:
        await client.enqueue("jobs", [NewMessage(body=1, then=NextMessage(queue="jobs", body=2))])
    assert (await raftq("read", "jobs", "out", "--until-empty", "0")).out == "out has 2 lines of jobs\n"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "content", "options", "expected"),
    [
        ("in", b"\xef\xbb\xbfada\r\n\r\neve\r\r\nend\r", [], [b"ada", b"", b"eve\r", b"end"]),
        ("in", b"x" * 70_000 + b"\nada\r\n", [], [b"x" * 70_000, b"ada"]),
        ("in.jsonl", b"1\r\n2\r\n", [], [b"1", b"2"]),
        ("in", b"\xef\xbb\xbfada\r\n", ["--as-is"], [b"\xef\xbb\xbfada\r"]),
        ("in", b"\x00\x00\x01\r\n", [], [b"\x00\x00\x01\r"]),
    ],
    ids=["windows", "late carriage return", "json", "as is", "binary"],
)
async def test_workers_get_the_lines_of_an_editor_and_a_copy_is_exact(raftq, name, content, options, expected):
    (raftq.folder / name).write_bytes(content)
    ended = await raftq("write", "jobs", name, *options)
    assert (ended.code, ended.error) == (0, "")
    async with AsyncClient(raftq.node.url) as client:
        assert [message.body for message in (await client.peek("jobs")).messages] == expected

    await raftq("read", "jobs", "out", "--until-empty", "0")
    assert (raftq.folder / "out").read_bytes() == content


async def test_a_grown_file_is_refused_until_repeated_decides(raftq):
    log = raftq.folder / "log"
    log.write_text("a\nb\n")
    await raftq("write", "jobs", "log")
    log.write_text("a\nb\nc\nd\n")

    refused = await raftq("write", "jobs", "log")
    assert (refused.code, "add --repeated skip" in refused.error) == (Exit.FILE_REFUSED, True)
    assert (await raftq("write", "jobs", "log", "--repeated", "skip", "--again")).code == Exit.USAGE

    skipping = "write", "jobs", "log", "--repeated", "skip"
    assert await raftq(*skipping) == (0, "wrote 2 new lines of log into jobs, and skipped 2\n", "")
    assert "log is already in jobs, 4 lines" in (await raftq(*skipping))[1]


async def test_half_a_line_of_a_log_is_held_back_and_named_until_it_is_whole(raftq):
    log = raftq.folder / "log"
    holding = "write", "jobs", "log", "--repeated", "skip", "--last-line", "hold"
    log.write_text("a\npay 10")
    assert (await raftq("write", "jobs", "log", "--last-line", "hold")).code == Exit.USAGE

    ended = await raftq(*holding)
    assert (ended.code, "held back the last line of log" in ended.error) == (0, True)

    log.write_text("a\npay 1000\n")
    assert await raftq(*holding) == (0, "wrote 1 new lines of log into jobs, and skipped 1\n", "")
    async with AsyncClient(raftq.node.url) as client:
        assert [message.body for message in (await client.peek("jobs")).messages] == [b"a", b"pay 1000"]
