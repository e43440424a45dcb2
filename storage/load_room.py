"""Checks that the tables of a backup fit on a disk, before a restore fills that disk.

Invariant: the estimate is a lower bound, so a backup that would fit is never refused.
"""

import mmap
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftq.storage import digest, snapshot
from raftq.storage.checksums import CHECKSUM_BYTES
from raftq.storage.errors import StorageFull
from raftq.storage.lmdb_page_check import HEADER_BYTES, NODE_BYTES

#: LMDB uses the system's pages, up to this size.
_PAGE_BYTES: Final = min(mmap.PAGESIZE, 32 * 1024)
#: With room for this multiple of the file, the estimate is not worth reading the file.
_AMPLE_FACTOR: Final = 3
#: These file systems may compress the tables, so only an attempt shows whether they fit.
_COMPRESSING: Final = ("zfs", "btrfs", "bcachefs")


def check(backup: Path, folder: Path, copies: int = 1) -> None:
    """Raise StorageFull if the tables do not fit `copies` times into `folder`, which need not exist."""
    with suppress(OSError):  # the restore itself explains a path that it cannot use
        existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
        free = shutil.disk_usage(existing).free
        if free >= _AMPLE_FACTOR * copies * backup.stat().st_size or _file_system(existing) in _COMPRESSING:
            return
        if (needed := copies * tables_bytes(backup)) > free:
            raise StorageFull(
                f"{folder}: restoring {backup} needs at least {(needed >> 20) + 1:,} MiB, but the disk has "
                f"{free >> 20:,} MiB free: free some space, or use a larger disk"
            )


def tables_bytes(backup: Path) -> int:
    """Estimate the size of the loaded tables. Raises the errors of `snapshot.check`."""
    total = 0

    def on_chunk(chunk: bytes) -> None:
        nonlocal total
        total += sum(_record_bytes(len(key), len(value)) for key, value in digest.unpack_chunk(chunk))

    snapshot.check(backup, on_chunk)
    return total


def _record_bytes(key_bytes: int, value_bytes: int) -> int:
    """A value is split into pages (see `records`). A rest of more than half a page takes a whole page too."""
    pages, rest = divmod(value_bytes + CHECKSUM_BYTES, _PAGE_BYTES - HEADER_BYTES)
    if NODE_BYTES + key_bytes + rest > _PAGE_BYTES // 2:
        pages += 1
        rest = 0
    return NODE_BYTES + key_bytes + pages * _PAGE_BYTES + rest


def _file_system(path: Path) -> str:
    """Return the type of the file system that contains `path`, or "" if it is unknown."""
    with suppress(OSError):
        lines = Path("/proc/mounts").read_text(errors="replace").splitlines()
        types = {Path(fields[1].replace("\\040", " ")): fields[2] for fields in (line.split(" ") for line in lines)}
        resolved = path.resolve()
        return next((types[each] for each in (resolved, *resolved.parents) if each in types), "")
    return ""
