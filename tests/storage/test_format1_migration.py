"""A data folder of raftq 0.1 is converted at its first start: whole, or not at all."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.chaos.simulation.reference.data_folder_check import read_log, verify
from raftq.storage.database import FORMAT_VERSION, Database, from_u64
from raftq.storage.digest import digest
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged, StorageFull
from tests.storage.data_folders import append
from tests.storage.formats import views
from tests.storage.helpers import FORMATS

OLD = FORMATS / "v4"
SECOND = FORMATS / "v6"

#: Steps of the conversion, in order.
STEPS = [
    "environment.Environment._prepare_log",
    "format1_migration.copy_log",
    "format1_migration.finish",
    "environment.Environment._open_log",
]

#: Arguments: folder, step, "before" or "after". Opens the folder, and ends at that point like a crash.
_CRASH = """
import os, sys
from pathlib import Path
from raftq.storage import environment, format1_migration
*owner, name = sys.argv[2].split(".")
owner = eval(".".join(owner))
done = getattr(owner, name)
def crash(*arguments):
    if sys.argv[3] == "after":
        done(*arguments)
    os._exit(77)
setattr(owner, name, crash)
environment.Environment(Path(sys.argv[1]))
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    views.copy(OLD, tmp_path / "n1")
    return tmp_path / "n1"


def content(folder: Path) -> tuple[object, ...]:
    environment = Environment(folder)
    try:
        assert verify(environment)
        assert environment.format == 2 or environment.value("log")
        assert {path.name for path in folder.iterdir()} == {"data.mdb", "lock.mdb", "log.1"}
        term = from_u64(environment.value("applied_term") or b"")
        return digest(environment), read_log(environment), environment.log.named, environment.log.committed, term
    finally:
        environment.close()


def test_tables_log_and_named_values_are_kept(folder: Path) -> None:
    (index, _), log, named, committed, term = content(folder)  # type: ignore[misc]
    assert [entry[1] for entry in log] == list(range(1, len(log) + 1))
    assert committed == index <= len(log)
    assert term == log[index - 1][2]
    assert named.keys() == {"identity", "term", "vote"}
    assert (folder / "data.mdb").stat().st_size <= (OLD / "data.mdb").stat().st_size + 65_536


def test_a_second_start_changes_nothing(folder: Path) -> None:
    assert content(folder) == content(folder)


@pytest.mark.sweep
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("step", STEPS)
def test_a_crash_at_any_step_loses_nothing(folder: Path, tmp_path: Path, step: str, when: str) -> None:
    views.copy(OLD, tmp_path / "whole")
    done = subprocess.run([sys.executable, "-c", _CRASH, str(folder), step, when], capture_output=True, check=False)
    assert done.returncode == 77, done.stderr
    assert content(folder) == content(tmp_path / "whole")


def test_a_disk_without_room_for_the_log_is_named_and_nothing_changes(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(Environment, "free_bytes", lambda _environment: 1 << 20)
        with pytest.raises(StorageFull, match=r"needs 17 MiB of free disk space, but only 1 MiB are free"):
            Environment(folder)
    assert content(folder)


def test_damage_in_the_old_log_is_not_converted(folder: Path) -> None:
    data = (folder / "data.mdb").read_bytes()
    assert b"job 39" in data
    (folder / "data.mdb").write_bytes(data.replace(b"job 39", b"job 38"))
    with pytest.raises(EnvironmentDamaged, match="table 'log' is damaged"):
        Environment(folder)
    assert not (folder / "log.1").exists()


# Format 2: a log without marks, whose records do not count their sectors of zeros.


def test_a_log_of_format_2_goes_on_in_the_new_format(tmp_path: Path) -> None:
    folder = tmp_path / "n1"
    views.copy(SECOND, folder)
    [old] = (folder / "log.1").iterdir()
    whole = old.read_bytes()
    environment = Environment(folder)
    before = read_log(environment)
    append(environment, (len(before) + 1, 9, b"new"))
    environment.close()
    assert old.read_bytes() == whole
    environment = Environment(folder)
    assert (environment.format, environment.log.damage) == (FORMAT_VERSION, None)
    assert read_log(environment) == [*before, (b"new", len(before) + 1, 9)]
    environment.close()


def test_a_damaged_log_of_format_2_is_refused_and_keeps_its_format(tmp_path: Path) -> None:
    folder = tmp_path / "n1"
    views.copy(SECOND, folder)
    [old] = (folder / "log.1").iterdir()
    os.truncate(old, old.stat().st_size - 40)
    with pytest.raises(EnvironmentDamaged, match=f"{old} is damaged at byte .*: the file was cut short"):
        Environment(folder)
    assert Database(folder, read_only=True).format == 2


# Data and log of different times.


def test_an_old_data_file_beside_a_newer_log_is_refused_and_nothing_is_deleted(folder: Path, tmp_path: Path) -> None:
    """The copy is from before the conversion, or from before a snapshot was installed."""
    Environment(folder).close()
    shutil.copy(OLD / "data.mdb", folder)
    with pytest.raises(EnvironmentDamaged, match=r"is missing, or older than the log in log\.1"):
        Environment(folder)
    (folder / "data.mdb").unlink()
    with pytest.raises(EnvironmentDamaged, match=r"is missing, or older than the log in log\.1"):
        Environment(folder)
    assert list((folder / "log.1").iterdir())


def test_a_missing_log_is_damage(folder: Path) -> None:
    Environment(folder).close()
    (folder / "log.1").rename(folder / "elsewhere")
    with pytest.raises(EnvironmentDamaged, match=r"the folder log\.1 is missing, which holds its log"):
        Environment(folder)


def test_tables_that_are_ahead_of_the_log_are_refused(folder: Path) -> None:
    Environment(folder).close()
    newest = max((folder / "log.1").iterdir())
    os.truncate(newest, 0)
    with pytest.raises(
        EnvironmentDamaged, match=rf"the tables include the entries up to \d+, .* byte 0 of {newest.name}"
    ):
        Environment(folder)


def test_other_folders_beside_the_log_stay(folder: Path) -> None:
    environment = Environment(folder)
    append(environment, mark=b"1")
    environment.close()
    for name in ("log.0", "log.2.part", "log.txt", "logs"):
        (folder / name).mkdir()
    Environment(folder).close()
    assert {path.name for path in folder.iterdir()} == {"data.mdb", "lock.mdb", "log.1", "log.txt", "logs"}
