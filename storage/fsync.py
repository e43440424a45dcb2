"""Helpers that sync files, directories and preallocated space to disk, on Linux and macOS."""

import os
import sys
from pathlib import Path

from raftq.common.fsync import sync_file, sync_folder

__all__ = ["allocate", "create_folder", "replace_file", "sync_data", "sync_file", "sync_folder"]


def sync_data(file: int) -> None:
    """Sync the content of the open file to disk, as LMDB's commits do. The file's timestamps may not be synced."""
    if sys.platform == "darwin":
        sync_file(file)
    else:
        os.fdatasync(file)


def create_folder(folder: Path, mode: int = 0o700) -> None:
    """Create the directory and its missing parents, and sync each parent."""
    if folder.is_dir():
        return
    create_folder(folder.parent, mode=0o777)
    folder.mkdir(mode=mode, exist_ok=True)
    sync_folder(folder.parent)


def replace_file(path: Path, content: bytes) -> None:
    """Write a small file durably. A crash leaves the old content or the new."""
    temporary = path.with_name(f"{path.name}.part")
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:  # noqa: PTH123
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    temporary.replace(path)
    sync_folder(path.parent)


def allocate(file: int, size: int) -> None:
    """Preallocate `size` bytes of zeros for a new file, durably. Later writes in that range need no more disk space."""
    if sys.platform == "darwin":
        os.pwrite(file, bytes(size), 0)
    else:
        os.posix_fallocate(file, 0, size)
    sync_file(file)
