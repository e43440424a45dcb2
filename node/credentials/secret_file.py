"""Reads and writes files that only their owner or the owner's group may read: private keys and the cluster's shared
secret.

A world-readable file is refused, with a message that names the file and the fix.
"""

import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftq.common import text_files
from raftq.common.fsync import sync_file

SECRET_BYTES_MIN = 32
SECRET_BYTES_MAX = 4096


class UnusableFile(Exception):
    """A secret, key or certificate file cannot be used.

    The message says which file, why, and what to do. It never contains the file's content.
    """


def read(path: Path, setting: str) -> bytes:
    """Return the file's content.

    Raises UnusableFile if it cannot be read, or if it is world-readable or world-writable.
    """
    try:
        with path.open("rb") as file:
            if (line := permission_problem(path, os.fstat(file.fileno()))) is not None:
                raise UnusableFile(f"{setting}: {line}")
            return file.read()
    except OSError as error:
        raise UnusableFile(f"{setting}: cannot read {path}: {error.strerror}") from error


def is_stream(path: Path) -> bool:
    """Return whether `path` is a pipe or a device. A node reads such a file only once: another read may block."""
    try:
        mode = path.stat().st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISCHR(mode)


def permission_problem(path: Path, file_stat: os.stat_result) -> str | None:
    """Return an error message if the file is world-readable or world-writable, otherwise None."""
    if not file_stat.st_mode & (stat.S_IROTH | stat.S_IWOTH):
        return None
    return f"every user of this machine can read or change {path}: chmod 600 {path}"


def parse_secret(data: bytes, path: Path, setting: str) -> bytes:
    """Return the secret in the content of `path`, without surrounding whitespace and byte-order mark.

    Raises UnusableFile.
    """
    content = _strip_bom(data).strip()
    if not SECRET_BYTES_MIN <= len(content) <= SECRET_BYTES_MAX:
        allowed = f"{SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes"
        raise UnusableFile(
            f"{setting}: {path} holds {len(content)} bytes, and a secret has {allowed}: raftq secret new FILE"
        )
    return content


def _strip_bom(data: bytes) -> bytes:
    """Remove the byte-order mark from a text secret.

    A binary secret that happens to begin like one is returned unchanged.
    """
    try:
        text = text_files.decode(data)
    except ValueError:
        text = ""
    return text.encode() if text.isascii() and len(text.strip()) >= SECRET_BYTES_MIN else data


def write(path: Path, data: bytes) -> None:
    """Atomically create a file that only its owner can read. Even after a crash, it is either complete or absent.

    Raises OSError, also if the file exists.
    """
    with _temporary_file(path, data) as temporary:
        os.link(temporary, path)  # unlike rename, link fails if the target exists


def replace(path: Path, data: bytes, owner: tuple[int, int] | None = None, mode: int = 0o600) -> None:
    """Like `write`, but replace the file if it exists. `owner` is the user id and group id that the file gets."""
    with _temporary_file(path, data, owner, mode) as temporary:
        temporary.replace(path)


@contextmanager
def _temporary_file(path: Path, data: bytes, owner: tuple[int, int] | None = None, mode: int = 0o600) -> Iterator[Path]:
    """Yield a synced file with `data` in the folder of `path`, and delete it afterwards."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(descriptor, "wb") as file:  # noqa: PTH123 - a descriptor, so that it never had another mode
            if owner is not None:
                os.fchown(descriptor, *owner)
            if mode != 0o600:
                os.fchmod(descriptor, mode)  # not by name, which the folder's owner could turn into a link
            file.write(data)
            file.flush()
            sync_file(file.fileno())
        yield temporary
    finally:
        temporary.unlink(missing_ok=True)
