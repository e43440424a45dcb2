"""Files that only their owner or the owner's group may read: private keys and the cluster's secret.

A file that every user of the machine can read is refused. The message names the file and the fix.
"""

from __future__ import annotations

import os
import secrets
import stat
from pathlib import Path

from raftq import text_files

SECRET_BYTES_MIN = 32
SECRET_BYTES_MAX = 4096


class UnusableFile(Exception):
    """The file cannot be used.

    The message says which file, why, and what to do. It never contains the file's content.
    """


def read(path: Path, setting: str) -> bytes:
    """Return the content. Raises Unusable if the file cannot be read, or if others can read or change it."""
    try:
        with path.open("rb") as file:
            if (line := permission_problem(path, os.fstat(file.fileno()))) is not None:
                raise UnusableFile(f"{setting}: {line}")
            return file.read()
    except OSError as error:
        raise UnusableFile(f"{setting}: cannot read {path}: {error.strerror}") from error


def permission_problem(path: Path, file_stat: os.stat_result) -> str | None:
    """Return what is wrong if every user of this machine can read or change the file, or None."""
    if not file_stat.st_mode & (stat.S_IROTH | stat.S_IWOTH):
        return None
    return f"every user of this machine can read or change {path}: chmod 600 {path}"


def read_secret(path: Path, setting: str) -> bytes:
    """Return the secret without surrounding spaces and byte-order mark. Raises Unusable."""
    content = _strip_bom(read(path, setting)).strip()
    if not SECRET_BYTES_MIN <= len(content) <= SECRET_BYTES_MAX:
        allowed = f"{SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes"
        raise UnusableFile(
            f"{setting}: {path} holds {len(content)} bytes, and a secret has {allowed}: raftq secret new FILE"
        )
    return content


def _strip_bom(data: bytes) -> bytes:
    """Return text without its byte-order mark. Random bytes may begin like one, and are not changed."""
    try:
        text = text_files.decode(data) if data.startswith(text_files.BYTE_ORDER_MARKS) else ""
    except ValueError:
        text = ""
    return text.encode() if text.isascii() and len(text.strip()) >= SECRET_BYTES_MIN else data


def write(path: Path, data: bytes) -> None:
    """Create a file that only its owner can read. It is complete or does not exist, even after a crash.

    Raises OSError, also if the file exists.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(descriptor, "wb") as file:  # noqa: PTH123 - a descriptor, so that it never had another mode
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        os.link(temporary, path)  # unlike a rename, this does not replace a file
    finally:
        temporary.unlink()
