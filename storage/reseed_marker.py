"""The marker file `reseed.json`, with which a node finishes a re-seed after a crash at any step.

    moving    the cluster has excluded the old folder, and its files may be partly moved (`damaged_files`)
    joining   the folder is new. The node waits to be added whatever its settings say, so it never founds a cluster
    done      the node votes again, and the folder has the members on disk. The marker only says when that began

Invariant: no file is moved before the marker is on disk, and no new data is written while the marker says `moving`.
"""

from pathlib import Path
from typing import Final, Literal

import msgspec

from raftq.storage import damaged_files
from raftq.storage.fsync import replace_file

FILE_NAME: Final = "reseed.json"


class Marker(msgspec.Struct, frozen=True):
    step: Literal["moving", "joining", "done"]
    #: Unix time in milliseconds at which the re-seed began. 0 if the folder was empty from the start.
    started_ms: int = 0
    #: What was damaged.
    detail: str = ""
    #: True if the old files are deleted at once, because the copy needs their space.
    deletes: bool = False


def read(folder: Path) -> Marker | None:
    """Return the marker, or None. An unreadable marker counts as `joining`, which moves nothing and founds nothing."""
    try:
        return msgspec.json.decode((folder / FILE_NAME).read_bytes(), type=Marker)
    except FileNotFoundError, NotADirectoryError, PermissionError:  # opening the folder reports the last two
        return None
    except OSError, UnicodeDecodeError, msgspec.DecodeError:
        return Marker("joining")


def write(folder: Path, marker: Marker) -> None:
    """Raises OSError."""
    replace_file(folder / FILE_NAME, msgspec.json.encode(marker) + b"\n")


def begin(folder: Path, now_ms: int, detail: str, *, deletes: bool = False) -> None:
    """Empty the locked data folder, and keep its files unless `deletes` is set. Raises OSError.

    Call this only after the cluster has excluded the folder.
    """
    while damaged_files.path_for(folder, now_ms).exists():
        now_ms += 1000
    write(folder, Marker("moving", now_ms, detail, deletes))
    resume(folder)


def resume(folder: Path) -> None:
    """Finish moving the old files of the locked data folder, if a crash interrupted that. Raises OSError."""
    marker = read(folder)
    if marker is not None and marker.step == "moving":
        damaged_files.move_aside(folder, marker.started_ms)
        if marker.deletes:
            damaged_files.remove(damaged_files.KeptFiles(damaged_files.path_for(folder, marker.started_ms), 0))
        write(folder, msgspec.structs.replace(marker, step="joining"))
