"""Moves the files of a damaged data folder to `before-reseed/<time>/` within that folder, and deletes them later.

The files remain a data folder that offline tools can read, to find the cause of the damage.
"""

import shutil
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from raftq.storage import damage_record, log_location
from raftq.storage.database import DATA, LOCK
from raftq.storage.fsync import create_folder, sync_folder

FOLDER_NAME: Final = "before-reseed"
ARCHIVE_FOLDER: Final = "archive"
#: Records that the node has asked to replace its outdated data.
OUTDATED_FILE: Final = "outdated"
_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
#: The replicated data besides the log, and the files that describe it. Other files, such as the activity log, stay.
_PATTERNS: Final = (DATA, LOCK, "incoming*", "snapshots", "member.json", damage_record.FILE_NAME, OUTDATED_FILE)


class KeptFiles(NamedTuple):
    path: Path
    #: Unix time in milliseconds at which the files were moved, rounded down to seconds.
    moved_ms: int

    def disk_bytes(self) -> int:
        return _disk_bytes(self.path.rglob("*"))


def _disk_bytes(files: Iterable[Path]) -> int:
    total = 0
    for file in files:
        with suppress(OSError):
            total += file.lstat().st_blocks * 512
    return total


def data_bytes(folder: Path) -> int:
    """Return the disk space that deleting the replicated data of `folder` would free."""
    patterns = DATA, "incoming*", "log.*/*", f"{ARCHIVE_FOLDER}/*"
    return _disk_bytes(file for pattern in patterns for file in folder.glob(pattern))


def path_for(folder: Path, moved_ms: int) -> Path:
    return folder / FOLDER_NAME / datetime.fromtimestamp(moved_ms // 1000, UTC).strftime(_TIME_FORMAT)


def move_aside(folder: Path, moved_ms: int) -> None:
    """Move the replicated data out of `folder`, durably. After a crash, call it again. Raises OSError."""
    target = path_for(folder, moved_ms)
    create_folder(target.parent)
    create_folder(target)
    logs = [path for path in folder.glob("log.*") if log_location.number_of(path) is not None]
    for path in sorted(logs) + [path for pattern in _PATTERNS for path in sorted(folder.glob(pattern))]:
        path.rename(target / path.name)
    # A damaged node may have archived other messages than the rest of the cluster, and a replay must not read those.
    with suppress(FileNotFoundError):
        shutil.rmtree(folder / ARCHIVE_FOLDER)
    sync_folder(target)
    sync_folder(folder)


def kept(folder: Path) -> list[KeptFiles]:
    """Return the sets of old files in the data folder, oldest first."""
    found = []
    for path in sorted(folder.glob(f"{FOLDER_NAME}/*")):
        with suppress(ValueError):  # an operator's own file
            moved = datetime.strptime(path.name, _TIME_FORMAT).replace(tzinfo=UTC)
            found.append(KeptFiles(path, 1000 * int(moved.timestamp())))
    return found


def remove(files: KeptFiles) -> None:
    """Delete one set of old files. Raises OSError."""
    with suppress(FileNotFoundError):
        shutil.rmtree(files.path)
    with suppress(OSError):  # other sets remain
        files.path.parent.rmdir()
