"""The record that a data folder is known to be damaged: the file `damaged` in that folder.

The record is a file of its own, because the damage may be in the log or may keep LMDB from opening. A node does not
start on a folder that has the file. Only a repair or a person removes it.
"""

import os
import shlex
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

import msgspec

from raftq.storage.errors import EnvironmentDamaged, FilesMismatch, TablesDiffer, UnknownFormat
from raftq.storage.fsync import sync_file, sync_folder

FILE_NAME = "damaged"


class Damage(msgspec.Struct, frozen=True):
    #: `checksum`: a checksum or the structure of a file is wrong. `digest`: the tables differ from those of a majority
    #: that agrees and runs the same release. `unknown`: the record itself is unreadable.
    cause: Literal["checksum", "digest", "unknown"]
    #: The error message of the node that found the damage.
    detail: str
    #: Unix time in milliseconds at which the damage was found, or 0 if unknown.
    found_ms: int


class KnownDamage(EnvironmentDamaged):
    """The folder has a damage record from an earlier run."""

    def __init__(self, folder: Path, damage: Damage) -> None:
        when = f" on {datetime.fromtimestamp(damage.found_ms // 1000, UTC):%Y-%m-%d %H:%M} UTC"
        super().__init__(
            f"{folder} was found damaged{when if damage.found_ms else ''}: {damage.detail}. Give the node an empty "
            f"folder, and run raftq cluster replace. If the files are intact again, delete "
            f"{shlex.quote(str(folder / FILE_NAME))}"
        )
        self.damage = damage


def read(folder: Path) -> Damage | None:
    """Return the damage that is recorded in `folder`, or None."""
    path = folder / FILE_NAME
    if not os.path.lexists(path):
        return None
    try:
        return msgspec.json.decode(path.read_bytes(), type=Damage)
    except OSError, UnicodeDecodeError, msgspec.DecodeError:
        return Damage("unknown", "the reason is unreadable, see the log of the node", 0)


def check(folder: Path) -> None:
    """Raise KnownDamage if `folder` has a damage record."""
    if (damage := read(folder)) is not None:
        raise KnownDamage(folder, damage)


def damage_of(error: BaseException, now_ms: int) -> Damage | None:
    """Return the damage that `error` proves, or None if the data may be intact, as with a newer format."""
    if isinstance(error, KnownDamage):
        return error.damage
    if not isinstance(error, EnvironmentDamaged) or isinstance(error, UnknownFormat | FilesMismatch):
        return None
    return Damage("digest" if isinstance(error, TablesDiffer) else "checksum", str(error), now_ms)


def write(folder: Path, damage: Damage) -> None:
    """Record `damage` durably, unless the folder has a record already. Raises OSError.

    The file is written in place: on a full disk it stays empty, which still marks the folder.
    """
    try:
        file = os.open(folder / FILE_NAME, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        return
    try:
        os.write(file, msgspec.json.encode(damage) + b"\n")
        sync_file(file)
    finally:
        os.close(file)
        sync_folder(folder)
