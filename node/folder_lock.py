"""An advisory lock (`flock`) on a folder, so that only one process uses the folder. The lock is released when the
process exits.

A node locks its data folder in the same way, so `is_locked` also works for data folders.
"""

import fcntl
import os
from pathlib import Path

from raftq.node.exit_codes import Exit, Fatal


class FolderLock:
    def __init__(self, folder: Path, in_use: str | None = None) -> None:
        """Create `folder` if needed, and lock it until `unlock`.

        Raises Fatal. `in_use` is the error message for the case that another process holds the lock.
        """
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            os.close(self._descriptor)
            raise Fatal(Exit.FOLDER_IN_USE, in_use or f"another process uses {folder}: stop it first") from error
        except OSError as error:
            raise Fatal(Exit.CONFIG, f"cannot use the folder {folder}: {error.strerror}") from error

    def unlock(self) -> None:
        os.close(self._descriptor)


def is_locked(folder: Path) -> bool:
    """Return whether any process has locked `folder`."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError, NotADirectoryError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False
