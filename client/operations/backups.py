"""Downloads a backup from a node and saves it to a path or an open file."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from raftq.client.connection.transport import Response
from raftq.client.errors import Unavailable
from raftq.client.models import BackedUp

#: Downloads a backup and passes each chunk to a callback. Returns the node's URL, and its response without the body.
Download = Callable[[Callable[[bytes], Awaitable[None]]], Awaitable[tuple[str, Response]]]


async def save_backup(target: Path | BinaryIO, download: Download) -> BackedUp:
    """Write a backup durably to a path, or to a file object. After an error, the file at the path is unchanged."""
    if not isinstance(target, Path):
        return await _save(target, download)
    replaced = _resolve_target(target)
    part = replaced.with_name(replaced.name + ".part")
    try:
        with part.open("wb") as file:
            copy_mode(replaced, part)
            saved = await _save(file, download)
            await asyncio.to_thread(_sync, file)
        part.replace(replaced)
    except BaseException as error:
        part.unlink(missing_ok=True)
        if isinstance(error, OSError):  # an OSError from `write` does not include the file name
            error.filename = error.filename or str(target)
        raise
    await asyncio.to_thread(sync_folder, replaced.parent)
    return saved


def copy_mode(replaced: Path, new: Path) -> None:
    """Copy the permissions of the file `replaced`, if it exists and the file system supports them, to
    the file `new`.
    """
    with suppress(FileNotFoundError, PermissionError):
        shutil.copymode(replaced, new)


def sync_folder(folder: Path) -> None:
    """Fsync a folder to make a rename in it durable.

    Errors are ignored, since some file systems do not support this.
    """
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _resolve_target(target: Path) -> Path:
    """Return the path of the file that the backup will replace, with symbolic links resolved."""
    if target.exists() and not (target.is_file() or target.is_dir()):
        line = "a device or a pipe, which a backup would replace: pass it as an open file"
        raise FileExistsError(errno.EEXIST, line, str(target))
    return target.resolve()


async def _save(file: BinaryIO, download: Download) -> BackedUp:
    size = 0

    async def write(chunk: bytes) -> None:
        nonlocal size
        try:
            await asyncio.to_thread(file.write, chunk)
        except OSError as error:
            raise _WriteFailed(error) from error
        size += len(chunk)

    try:
        url, response = await download(write)
    except _WriteFailed as error:
        raise error.error from None
    headers = response.headers
    if "Raftq-Index" not in headers or headers.get("Content-Length") != str(size):
        expected = headers.get("Content-Length", "an unknown number")
        raise Unavailable(f"{url} sent an incomplete backup: {size} of {expected} bytes")
    return BackedUp(index=int(headers["Raftq-Index"]), bytes=size, url=url)


class _WriteFailed(Exception):
    """Wraps an OSError from writing the file, so that it is not mistaken for a connection error."""

    def __init__(self, error: OSError) -> None:
        super().__init__(str(error))
        self.error = error


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
