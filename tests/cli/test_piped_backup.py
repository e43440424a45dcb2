"""Where `raftq restore -` keeps its copy of the backup."""

import io
import sys
import tempfile
from pathlib import Path

import pytest

from raftq.cli.backups import piped_backup
from raftq.cli.backups.piped_backup import STREAM, rereadable_file

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and /dev/shm")

MEMORY = Path("/dev/shm").resolve()


@pytest.fixture(autouse=True)
def _piped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:  # pytest must choose its own folder first
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"backup")))
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(MEMORY))
    monkeypatch.delenv("TMPDIR", raising=False)


def folder_of_copy(data: Path) -> Path:
    with rereadable_file(STREAM, data) as copy:
        assert copy.read_bytes() == copy.read_bytes() == b"backup"
        assert copy.stat().st_nlink == 0, "a killed restore would leave the copy behind"
        return copy.readlink().parent


@pytest.mark.parametrize("data", [".", "new/folder"])
def test_the_copy_goes_to_the_disk_of_the_data_instead_of_memory(tmp_path: Path, data: str) -> None:
    assert folder_of_copy(tmp_path / data) == tmp_path


def test_a_temporary_folder_on_a_disk_spares_the_disk_of_the_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts = tmp_path / "mountinfo"
    mounts.write_text(piped_backup._MOUNTS.read_text().replace(" - tmpfs ", " - ext4 "))
    monkeypatch.setattr(piped_backup, "_MOUNTS", mounts)
    assert folder_of_copy(tmp_path) == MEMORY


def test_tmpdir_chooses_the_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(MEMORY))
    assert folder_of_copy(tmp_path) == MEMORY
