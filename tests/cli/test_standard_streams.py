"""Commands with the standard streams, locales and working directories of cron jobs, pipes and containers."""

import asyncio
import re
import shlex
import sys
from pathlib import Path

import pytest

from raftq.client.client import AsyncClient
from raftq.client.models import NewMessage
from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq
from tests.client.fake_nodes import without_delays

#: No UTF-8 locale, and Python must not switch to one.
NO_UTF_8 = {"LC_ALL": "POSIX", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}


async def in_shell(raftq: Raftq, script: str) -> tuple[int, bytes, bytes]:
    """Run a line of bash in which `raftq` is the command."""
    command = f'raftq() {{ {shlex.quote(sys.executable)} -P -m raftq.cli "$@"; }}; {script}'
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        "bash", "-c", command, stdout=pipe, stderr=pipe, env=raftq.environment, cwd=raftq.folder
    )
    out, error = await process.communicate()
    assert process.returncode is not None
    assert b"Traceback" not in error, error
    return process.returncode, out, without_delays(error.decode()).encode()


@pytest.mark.slow
async def test_a_pipe_gets_a_body_byte_for_byte(raftq: Raftq) -> None:
    bodies = ["\x1b[31mred\x1b[0m", b"\xff\xfe\x00\x1b", "two\r\nlines\n", "h\u00e9 \U0001f600", ""]
    async with AsyncClient(raftq.node.url) as client:
        await client.enqueue("jobs", [NewMessage(body=body) for body in bodies])
    raftq.environment |= NO_UTF_8
    _, out, _ = await in_shell(raftq, "raftq lease jobs --max 9")
    raw = [body if isinstance(body, bytes) else body.encode() for body in bodies]
    lease = out.partition(b".0  ")[0]
    assert re.fullmatch(rb"\d+\.1", lease)
    assert out == b"".join(b"%b.%d  %b\n" % (lease, at, body) for at, body in enumerate(raw))


@pytest.mark.slow
async def test_an_argument_is_enqueued_byte_for_byte(raftq: Raftq) -> None:
    raftq.environment |= NO_UTF_8
    code, _, error = await in_shell(raftq, r"raftq enqueue jobs $'h\xc3\xa9' $'\xff\xfe' -a $'k=\xc3\xa9'")
    assert (code, error) == (0, b"")
    async with AsyncClient(raftq.node.url) as client:
        first, second = (await client.peek("jobs")).messages
    assert (first.body, second.body, first.attributes) == ("h\u00e9", b"\xff\xfe", {"k": "\u00e9"})


@pytest.mark.slow
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full here")
async def test_an_answer_that_cannot_be_written_is_one_line(raftq: Raftq) -> None:
    code, _, error = await in_shell(raftq, "raftq enqueue jobs a > /dev/full")
    assert (code, error.count(b"\n")) == (Exit.FILE_REFUSED, 1)
    assert b"cannot write the result to stdout: No space left on device" in error


@pytest.mark.slow
async def test_a_closed_pipe_ends_a_command_like_sigpipe(raftq: Raftq) -> None:
    assert await in_shell(raftq, "raftq enqueue jobs a | true; exit ${PIPESTATUS[0]}") == (141, b"", b"")


@pytest.mark.slow
async def test_closed_streams_do_not_stop_a_command(raftq: Raftq) -> None:
    assert await in_shell(raftq, "raftq enqueue jobs a <&- >&-") == (0, b"", b"")
    assert (await in_shell(raftq, "raftq queues purge jobs <&- 2>&-"))[0] == Exit.USAGE


@pytest.mark.slow
async def test_a_folder_that_was_deleted_does_not_stop_a_command(raftq: Raftq) -> None:
    code, out, error = await in_shell(raftq, "unset HOME; mkdir gone; cd gone; rmdir ../gone; raftq enqueue jobs a")
    assert (code, out, error) == (0, b"1-0-1\n", b"")


async def test_with_a_url_the_data_folder_of_another_program_does_not_matter(raftq: Raftq) -> None:
    (raftq.folder / "data").mkdir()
    (raftq.folder / "data/cluster.json").write_text('[{"name": "eu-west"}]')
    assert (await raftq("enqueue", "jobs", "a")).code == 0
    url = raftq.environment.pop("RAFTQ_URL")
    assert (await raftq("enqueue", "jobs", "a", "--url", url)).code == 0
    ended = await raftq("enqueue", "jobs", "a")
    assert (ended.code, ended.error.count("\n")) == (Exit.CONFIG, 1)
    assert "set RAFTQ_URL or add --url" in ended.error


async def test_a_file_named_data_is_not_a_cluster(
    raftq: Raftq, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.cli.common.connection.DEFAULT_URL", raftq.node.url)
    (tmp_path / "data").write_text("1,2")
    del raftq.environment["RAFTQ_URL"]
    assert (await raftq("stats")).code == 0


@pytest.mark.slow
async def test_the_loop_of_the_documents_keeps_all_lines_of_a_body(raftq: Raftq) -> None:
    page = (Path(__file__).parents[2] / "docs/reference/cli.md").read_text(encoding="utf-8")
    [split] = [line for line in page.splitlines() if line.startswith("  receipt=${")]
    await raftq("enqueue", "jobs", "a  b\nc")
    _, out, _ = await in_shell(raftq, f'leased=$(raftq lease jobs); {split}; printf "%s|%s" "$receipt" "$body"')
    assert re.fullmatch(rb"\d+\.1\.0\|a  b\nc", out)
