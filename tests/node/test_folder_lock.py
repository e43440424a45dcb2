"""Only one process at a time can lock a folder, and the lock ends with the process."""

import subprocess
import sys
from pathlib import Path

import pytest

from raftq.node.exit_codes import Fatal
from raftq.node.folder_lock import FolderLock, is_locked
from raftq.storage.environment import Environment

HOLD = """
import sys
from pathlib import Path
from raftq.node.folder_lock import FolderLock
lock = FolderLock(Path(sys.argv[1]))
print("held", flush=True)
sys.stdin.read()
"""


def test_a_folder_is_locked_until_released(tmp_path: Path) -> None:
    folder = tmp_path / "new" / "folder"
    assert not is_locked(folder)
    lock = FolderLock(folder)
    assert is_locked(folder)
    with pytest.raises(Fatal, match="another process uses"):
        FolderLock(folder)
    lock.unlock()
    assert not is_locked(folder)
    FolderLock(folder).unlock()


@pytest.mark.sweep
def test_the_lock_ends_with_a_killed_process(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-P", "-c", HOLD, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        assert is_locked(tmp_path)
        holder.kill()
        holder.wait()
    assert not is_locked(tmp_path)


def test_is_locked_detects_an_open_environment(tmp_path: Path) -> None:
    environment = Environment(tmp_path / "n1")
    assert is_locked(tmp_path / "n1")
    environment.close()
    assert not is_locked(tmp_path / "n1")
