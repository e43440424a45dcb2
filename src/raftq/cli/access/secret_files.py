"""Writes secret files for commands, and turns failures into a message and an exit code."""

import stat
from pathlib import Path

from raftq.common import disk_errors
from raftq.node.credentials import secret_file
from raftq.node.exit_codes import Exit, Fatal


def write_secret_file(file: Path, data: bytes) -> None:
    """Create a file that only its owner can read. Raises Fatal(FILE_REFUSED) if it exists or cannot be written."""
    try:
        secret_file.write(file, data)
    except FileExistsError as error:
        raise Fatal(Exit.FILE_REFUSED, f"{file} already exists and is not replaced: choose another name") from error
    except OSError as error:
        raise Fatal(Exit.FILE_REFUSED, disk_errors.format_write_error(file, error)) from error


def replace_secret_file(file: Path, data: bytes) -> None:
    """Replace the content of a file, and keep its owner and permissions, so that a node can read what root wrote.

    Raises Fatal(FILE_REFUSED).
    """
    try:
        target = file.resolve(strict=True)
        before = target.stat()
        secret_file.replace(target, data, (before.st_uid, before.st_gid), stat.S_IMODE(before.st_mode))
    except OSError as error:
        raise Fatal(Exit.FILE_REFUSED, disk_errors.format_write_error(file, error)) from error
