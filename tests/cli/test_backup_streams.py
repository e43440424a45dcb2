"""`raftq backup -` and `raftq restore -`, for pipes such as `raftq backup - | gzip > FILE`."""

import asyncio
import os
from pathlib import Path

import pytest

from raftq.cli.backups.piped_backup import rereadable_file
from raftq.common.node_process import RAFTQ
from raftq.node.exit_codes import Exit, Fatal
from tests.cli.conftest import Raftq
from tests.cli.pseudo_terminal import Terminal
from tests.node.offline.helpers import backup_in

PIPE = asyncio.subprocess.PIPE


@pytest.fixture
def backup(tmp_path: Path) -> bytes:
    (tmp_path / "made").mkdir()
    return backup_in(tmp_path / "made").read_bytes()


@pytest.mark.slow
async def test_standard_output_gets_the_backup_and_nothing_else(raftq: Raftq, backup: bytes) -> None:
    raftq.node.backup_body = backup
    for arguments, said in (((), b"saved cluster c1 at entry "), (("--json",), b'{"cluster_id":"c1","index":')):
        process = await raftq.start("backup", "-", *arguments)
        out, error = await process.communicate()
        assert (process.returncode, out) == (0, backup)
        assert error.startswith(said)
    assert not (raftq.folder / "-").exists()


@pytest.mark.sweep
async def test_a_backup_that_breaks_off_fails(raftq: Raftq) -> None:
    raftq.node.backup_body, raftq.node.backup_fault = bytes(300_000), OSError("disk")
    process = await raftq.start("backup", "-")
    out, _ = await process.communicate()
    assert (process.returncode, len(out) < 300_000) == (Exit.UNAVAILABLE, True)


@pytest.mark.slow
async def test_a_backup_into_a_closed_pipe_or_a_full_disk_fails(raftq: Raftq) -> None:
    raftq.node.backup_body = bytes(1_000_000)
    reading, writing = os.pipe()
    os.close(reading)
    full = os.open("/dev/full", os.O_WRONLY)
    for out, code, said in ((writing, 141, b""), (full, Exit.FILE_REFUSED, b"No space left on device")):
        process = await asyncio.create_subprocess_exec(
            *RAFTQ, "backup", "-", stdout=out, stderr=PIPE, env=raftq.environment, cwd=raftq.folder
        )
        _, error = await process.communicate()
        os.close(out)
        assert (process.returncode, said in error, error.count(b"\n")) == (code, True, bool(said)), error


@pytest.mark.slow
async def test_a_terminal_gets_no_backup_and_gives_none(raftq: Raftq) -> None:
    for command, help_text in (("backup", "add > FILE"), ("restore", "add < FILE")):
        async with Terminal(raftq, command, "-") as terminal:
            await terminal.shows(help_text)
            assert await terminal.process.wait() == Exit.USAGE


async def test_a_restore_reads_standard_input_and_pipes(raftq: Raftq, backup: bytes) -> None:
    ended = await raftq("restore", "-", "--data", "a", "--nodes", "1", stdin=backup)
    assert (ended.code, "of 1 node, with the data of c1 at entry 4" in ended.out) == (0, True), ended
    os.mkfifo(raftq.folder / "pipe")
    restoring = asyncio.ensure_future(raftq("restore", "pipe", "--data", "b", "--nodes", "2"))
    await asyncio.to_thread((raftq.folder / "pipe").write_bytes, backup)
    assert (await restoring).code == 0
    assert {path.name for path in (raftq.folder / "b").iterdir()} >= {"cluster.json", "n1", "n2"}


@pytest.mark.sweep
@pytest.mark.parametrize("kept", [0, 30, 200, -1])
async def test_a_part_of_a_backup_is_not_restored(raftq: Raftq, backup: bytes, kept: int) -> None:
    ended = await raftq("restore", "-", "--data", "a", stdin=backup[:kept])
    assert (ended.code, ended.error.startswith("raftq: standard input: is damaged")) == (Exit.FILE_REFUSED, True), ended
    assert not (raftq.folder / "a").exists()


@pytest.mark.parametrize("command", ["secret new -", "tokens first -"])
async def test_a_dash_never_becomes_the_name_of_a_file(raftq: Raftq, command: str) -> None:
    ended = await raftq(*command.split())
    assert (ended.code, "name a file" in ended.error) == (Exit.USAGE, True), ended
    assert not list(raftq.folder.glob("-"))


async def test_a_backup_does_not_replace_the_data_of_a_node(raftq: Raftq, backup: bytes) -> None:
    raftq.node.backup_body = backup
    folder = raftq.folder / "made" / "old"
    for file in (folder / "data.mdb", next(folder.glob("log.*/*.wal"))):
        before = file.read_bytes()
        ended = await raftq("backup", str(file))
        assert (ended.code, "part of the data of a node" in ended.error) == (Exit.FILE_REFUSED, True)
        assert file.read_bytes() == before
    assert (await raftq("backup", str(folder / "backup.raftq"))).code == 0


def test_a_file_in_a_closed_folder_is_refused_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_path: Path) -> bool:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "is_fifo", refuse)
    with (
        pytest.raises(Fatal, match="cannot read backup: Permission denied: pipe it in"),
        rereadable_file(Path("backup")),
    ):
        pass
