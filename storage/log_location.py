"""Finds the Raft log's directory in a data folder, and checks that the log matches the tables in LMDB.

The log is in `log.<number>/`, and LMDB stores that number. A new log is first prepared in `log.<number>.part/`. It
takes effect when it is durable and LMDB has its number.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftq.storage.database import DATA, Database, from_u64
from raftq.storage.errors import FilesMismatch

if TYPE_CHECKING:
    from raftq.storage.log_reader import LogReader

PART: Final = ".part"


def number_of(log: Path) -> int | None:
    """Return the number in the name of a log directory, complete or not, or None if the path is not a log directory."""
    number = log.name.removesuffix(PART).removeprefix("log.")
    return int(number) if number.isdecimal() else None


def find(database: Database) -> tuple[Path, int] | None:
    """Return the log's directory and checksum seed, or None if LMDB refers to no log yet. Raises FilesMismatch.

    The directory still has the suffix PART if a crash came before it was renamed.
    """
    folder = database.folder
    stored = database.value("log")
    number = 0 if stored is None else from_u64(stored)
    for path in folder.glob("log.*"):
        other_number = number_of(path)
        if other_number is not None and other_number > number and path.suffix != PART:
            raise FilesMismatch(
                f"{folder}: {DATA} is missing, or older than the log in {path.name}: put the newest one back. "
                "Nothing was changed"
            )
    if stored is None:
        return None
    path = folder / f"log.{number}"
    part = path.with_name(path.name + PART)
    if not path.exists() and not part.exists():
        raise FilesMismatch(f"{folder}: the folder {path.name} is missing, which holds its log")
    return path if path.exists() else part, from_u64(database.value("seed") or b"")


def check(database: Database, log: LogReader) -> None:
    """Check that the log contains the applied index of the tables, so that it continues them without a gap.

    Raises FilesMismatch.
    """
    applied = database.applied()
    if log.first > applied or (log.last < applied and database.value("applied") is not None):
        raise FilesMismatch(
            f"{database.folder}: {DATA} and {log.folder.name} do not belong together: the tables include the entries "
            f"up to {applied}, and the log has {log.first} to {log.last}{log.end}. Restore both from the same copy"
        )
