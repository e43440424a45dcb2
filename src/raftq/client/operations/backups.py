"""Downloads a backup from a node and saves it to a path or an open file."""

import asyncio
import errno
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import BinaryIO, Final

from raftq.client.connection.download import DownloadFailed
from raftq.client.connection.http.transport import Response
from raftq.client.log import Log
from raftq.client.models import BackedUp
from raftq.client.operations.backup_files import copy_access, lock_backup, replace_backup
from raftq.common.fsync import sync_file

#: Downloads a backup and passes each chunk to a callback. Returns the node's URL, and its response without the body.
Download = Callable[[Callable[[bytes], Awaitable[None]]], Awaitable[tuple[str, Response]]]

#: Asks the node to send the backup while it reads its tables, followed by the value of `Raftq-End-Marker`. Behind a
#: proxy that uses HTTP/1.0, the node writes the backup to its disk first, and sends a `Content-Length`.
PREFER_STREAM: Final = {"Prefer": "raftq-stream"}
_END_MARKER_BYTES: Final = 32
#: A file is synced in steps of this size. One large sync would hold up the log of a node on the same disk.
_SYNC_BYTES: Final = 8 * 1024 * 1024

_log = Log("raftq.client")


async def save_backup(target: Path | BinaryIO, download: Download) -> BackedUp:
    """Write a backup durably to a path, or to a file object. After an error, the file at the path is unchanged."""
    if not isinstance(target, Path):
        return await _save(target, download)
    replaced = _resolve_target(target)
    part = replaced.with_name(replaced.name + ".part")
    with lock_backup(replaced):
        try:
            part.unlink(missing_ok=True)  # what a killed backup has left may be readable by others
            part.touch(0o600)
            with part.open("wb") as file:
                copy_access(replaced, part)
                saved = await _save(file, download, syncs=True)
                await asyncio.to_thread(_sync, file)
            warning = await asyncio.to_thread(replace_backup, part, replaced)
        except BaseException as error:
            part.unlink(missing_ok=True)
            if isinstance(error, OSError):  # an OSError from `write` does not include the file name
                error.filename = error.filename or str(target)
            raise
    if warning is not None:
        _log.warning("%s", warning)
    return saved


def _resolve_target(target: Path) -> Path:
    """Return the path of the file that the backup will replace, with symbolic links resolved."""
    if target.exists() and not (target.is_file() or target.is_dir()):
        line = "a device or a pipe, which a backup would replace: pass it as an open file"
        raise FileExistsError(errno.EEXIST, line, str(target))
    return target.resolve()


async def _save(file: BinaryIO, download: Download, *, syncs: bool = False) -> BackedUp:
    size = 0
    tail = b""  # the last bytes are held back, because they may be the end marker

    async def write(chunk: bytes) -> None:
        nonlocal size, tail
        data = tail + chunk
        data, tail = data[:-_END_MARKER_BYTES], data[-_END_MARKER_BYTES:]
        try:
            await asyncio.to_thread(file.write, data)
            if syncs and size % _SYNC_BYTES + len(data) >= _SYNC_BYTES:
                await asyncio.to_thread(_sync, file)
        except OSError as error:
            raise _WriteFailed(error) from error
        size += len(data)

    try:
        url, response = await download(write)
    except _WriteFailed as error:
        raise error.error from None
    except DownloadFailed as error:
        raise _incomplete(str(error), size + len(tail)) from error
    headers = response.headers
    if (marker := headers.get("Raftq-End-Marker")) is not None:
        is_complete = tail == marker.encode(errors="replace")
        rest = b""
    else:
        is_complete = headers.get("Content-Length") == str(size + len(tail))
        rest = tail
    if not is_complete or "Raftq-Index" not in headers:
        raise _incomplete(f"{url} did not send its end", size + len(tail))
    await asyncio.to_thread(file.write, rest)
    return BackedUp(index=int(headers["Raftq-Index"]), bytes=size + len(rest), url=url)


def _incomplete(reason: str, size: int) -> DownloadFailed:
    advice = "see that node's log, and try again or use another node"
    return DownloadFailed(f"the backup is incomplete after {size:,} bytes, because {reason}: {advice}")


class _WriteFailed(Exception):
    """Wraps an OSError from writing the file, so that it is not mistaken for a connection error."""

    def __init__(self, error: OSError) -> None:
        super().__init__(str(error))
        self.error = error


def _sync(file: BinaryIO) -> None:
    file.flush()
    sync_file(file.fileno())
