"""Builds error messages that explain why a file cannot be written, and what to do."""

import errno
from pathlib import Path
from typing import Final

DISK_FULL_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT)
_REASONS: Final = {
    errno.ENOSPC: "the disk of {folder} is full: make room there",
    errno.EDQUOT: "the disk quota for {folder} is used up: make room there",
    errno.EFBIG: "a file in {folder} reached the file size limit of this process: raise `ulimit -f`",
    errno.EROFS: "the file system of {folder} is read-only: mount it writable, or use another folder",
}


def explain_errno(code: int | None, folder: Path) -> str | None:
    """Return why a write in `folder` failed with this errno, or None if the system's own message is clear enough."""
    text = _REASONS.get(code or 0)
    return text and text.format(folder=folder)


def format_write_error(file: Path, error: OSError) -> str:
    """Return a one-line message for a failed write of `file`."""
    return f"cannot write {file}: {explain_errno(error.errno, file.absolute().parent) or error.strerror or error}"
