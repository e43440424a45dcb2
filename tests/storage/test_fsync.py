"""Which sync calls are made on macOS, with the system calls mocked."""

import errno
import fcntl
import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import raftq
from raftq.storage import fsync

FULL = 51


class Mac:
    """Notes each sync as (how, inode)."""

    def __init__(self) -> None:
        self.synced: list[tuple[str, int]] = []
        #: Error of F_FULLFSYNC.
        self.error: int | None = None

    def fcntl(self, file: int, command: int) -> int:
        assert command == FULL
        if self.error is not None:
            raise OSError(self.error, os.strerror(self.error))
        return self._note("full", file)

    def fsync(self, file: int) -> None:
        self._note("fsync", file)

    def _note(self, how: str, file: int) -> int:
        self.synced.append((how, os.fstat(file).st_ino))
        return 0


@pytest.fixture
def mac(monkeypatch: pytest.MonkeyPatch) -> Mac:
    made = Mac()
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", made.fcntl)
    monkeypatch.setattr(os, "fsync", made.fsync)
    return made


def sync_data(path: Path) -> None:
    with path.open("r+b") as file:
        fsync.sync_data(file.fileno())


def allocate(path: Path) -> None:
    with path.open("r+b") as file:
        fsync.allocate(file.fileno(), 100)


@pytest.mark.parametrize("sync", [sync_data, allocate, fsync.sync_folder])
def test_files_and_names_leave_the_cache_of_the_disk_on_macos(
    tmp_path: Path, mac: Mac, sync: Callable[[Path], None]
) -> None:
    path = tmp_path if sync is fsync.sync_folder else tmp_path / "file"
    if path != tmp_path:
        path.touch()
    sync(path)
    assert mac.synced == [("full", path.stat().st_ino)]
    mac.error = errno.ENOTSUP  # a network share
    sync(path)
    assert mac.synced[1:] == [("fsync", path.stat().st_ino)]
    mac.error = errno.EIO
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        sync(path)
    assert len(mac.synced) == 2


def test_only_one_module_calls_fsync() -> None:
    """A plain fsync elsewhere would leave the data in the cache of a Mac's disk."""
    root = Path(raftq.__file__).parent
    parts = [part for part in root.iterdir() if part.is_dir() and part.name not in ("bench", "chaos")]
    callers = [file for part in parts for file in part.glob("**/*.py") if "os.fsync(" in file.read_text()]
    assert callers == [root / "common" / "fsync.py"]
