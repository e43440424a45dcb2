"""Saves a backup that a node sends, into a path or into an open file."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from raftq.client.errors import Unavailable
from raftq.client.models import BackedUp
from raftq.client.transport import Response

#: Passes each piece of the backup to a function. Returns the URL of the node, and its answer without the body.
Download = Callable[[Callable[[bytes], Awaitable[None]]], Awaitable[tuple[str, Response]]]


async def save_backup(target: Path | BinaryIO, download: Download) -> BackedUp:
    """Write a backup durably to a path, or to a file object. A path stays unchanged after an error."""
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
        if isinstance(error, OSError):  # errors of a write do not name the file
            error.filename = error.filename or str(target)
        raise
    await asyncio.to_thread(sync_folder, replaced.parent)
    return saved


def copy_mode(replaced: Path, new: Path) -> None:
    """Give a new file the mode of the file that it will replace, if there is one and the file system has modes."""
    with suppress(FileNotFoundError, PermissionError):
        shutil.copymode(replaced, new)


def sync_folder(folder: Path) -> None:
    """Make the new name of a file durable. Some file systems cannot."""
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _resolve_target(target: Path) -> Path:
    """Return the file that a backup replaces: behind a symbolic link, the file that it leads to."""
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
    """Wraps an OSError of the file, so that it is not taken for an error of the connection."""

    def __init__(self, error: OSError) -> None:
        super().__init__(str(error))
        self.error = error


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
