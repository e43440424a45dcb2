"""The environment: what it opens and refuses, and that damaged data is never returned."""

import errno
import os
import random
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import lmdb
import pytest
from xxhash import xxh3_64_digest

from raftq.chaos.simulation.reference.data_folder_check import read_log, verify
from raftq.storage.address_space import largest_map_bytes
from raftq.storage.checksums import add_checksum, verify_checksum
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentBusy, EnvironmentDamaged, EnvironmentUnusable, open_failure
from tests.storage.data_folders import append, save
from tests.storage.helpers import ENTRIES, READING

TABLES = [(b"key%03d" % i, b"value %d " % i * 9) for i in range(300)]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A closed environment with TABLES and ENTRIES."""
    environment = Environment(tmp_path / "some" / "data")
    append(environment, *ENTRIES, term=u64(3))
    save(environment, TABLES, applied=7)
    environment.close()
    return environment.folder


@pytest.fixture
def environment(folder: Path) -> Iterator[Environment]:
    environment = Environment(folder)
    yield environment
    environment.close()


def in_a_child(code: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code), *arguments], capture_output=True, text=True, check=False
    )


def test_returns_committed_data(environment: Environment) -> None:
    assert environment.log.named == {"term": u64(3)}
    assert (environment.applied(), environment.value("clocks")) == (7, None)
    assert read_log(environment) == [(command, i, term) for i, term, command in ENTRIES]
    reader = environment.tables_reader()
    assert list(reader.scan(b"", b"z")) == TABLES
    assert list(reader.scan(b"key010", b"key020", reverse=True)) == TABLES[19:9:-1]
    assert reader.get(b"key010") == TABLES[10][1]
    assert reader.get(b"key") is None
    reader.close()


def test_an_empty_environment_has_no_log(tmp_path: Path) -> None:
    environment = Environment(tmp_path)
    assert read_log(environment) == []
    assert environment.applied() == 1
    environment.close()


def test_a_reader_keeps_its_state_until_renewed(environment: Environment) -> None:
    reader = environment.tables_reader()
    save(environment, [(b"key000", b"new"), (b"key001", None)])
    assert list(reader.scan(b"key000", b"key002")) == TABLES[:2]
    reader.renew()
    assert list(reader.scan(b"key000", b"key002")) == [(b"key000", b"new")]
    reader.close()


def test_the_map_is_huge_sparse_and_never_grown(environment: Environment) -> None:
    save(environment, [(b"big%03d" % i, bytes(100_000)) for i in range(200)])
    assert environment._lmdb.info()["map_size"] == largest_map_bytes()
    assert 20_000_000 < environment.used_bytes() < 60_000_000
    assert environment.free_bytes() > 0


def test_the_layout_of_a_new_file_is_one_whatever_is_set_for_lmdb(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LMDB_DEFAULT_LIB_VERSION", "1")
    environment = Environment(tmp_path)
    assert environment._lmdb.lib_version()[:2] == (0, 9)
    environment.close()


def test_commits_are_synced(environment: Environment) -> None:
    flags = environment._lmdb.flags()
    assert flags["sync"]
    assert flags["metasync"]
    assert not flags["map_async"]
    assert not flags["writemap"]


# Folders that are refused.


def test_a_second_open_is_refused_in_this_process(environment: Environment) -> None:
    with pytest.raises(EnvironmentBusy, match="is open in another process: stop that one first"):
        Environment(environment.folder)


@pytest.mark.sweep
def test_a_second_open_is_refused_in_another_process(environment: Environment) -> None:
    child = in_a_child(
        """
        import sys
        from pathlib import Path
        from raftq.storage.environment import Environment
        Environment(Path(sys.argv[1]))
        """,
        str(environment.folder),
    )
    said = f"EnvironmentBusy: {environment.folder} is open in another process: stop that one first"
    assert child.stderr.splitlines()[-1].endswith(said)


def test_a_closed_or_refused_environment_can_be_opened_again(folder: Path) -> None:
    for _ in range(2):
        Environment(folder).close()


def write_raw(folder: Path, table: bytes | None, key: bytes, value: bytes) -> None:
    raw = lmdb.open(str(folder), max_dbs=4)
    with raw.begin(write=True) as txn:
        txn.put(key, value, db=raw.open_db(table, txn))
    raw.close()


def test_a_newer_format_is_refused(folder: Path) -> None:
    write_raw(folder, b"meta", b"format", add_checksum(b"format", u64(5)))
    with pytest.raises(EnvironmentDamaged, match="has format 5, but this raftq supports only 4"):
        Environment(folder)


@pytest.mark.parametrize("table", [b"another", None])
def test_data_of_another_program_is_refused(tmp_path: Path, table: bytes | None) -> None:
    write_raw(tmp_path, table, b"k", b"v")
    with pytest.raises(EnvironmentDamaged, match="data that raftq did not write"):
        Environment(tmp_path)


def test_a_file_that_is_not_lmdb_is_refused_and_kept(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").write_bytes(b"precious" * 2000)
    with pytest.raises(EnvironmentDamaged, match="damaged, or was not written by raftq"):
        Environment(tmp_path)
    assert (tmp_path / "data.mdb").read_bytes() == b"precious" * 2000


def test_a_folder_below_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(EnvironmentUnusable, match="cannot be used for data"):
        Environment(tmp_path / "file" / "data")


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_a_folder_without_permission_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(EnvironmentUnusable, match="no permission"):
        Environment(tmp_path / "data")


def test_the_command_that_creates_a_missing_folder_is_named(tmp_path: Path) -> None:
    told = str(open_failure(tmp_path / "data", PermissionError(errno.EACCES, "")))
    assert told.endswith(
        f"no permission to create this folder: as root, run `install -d -o {os.geteuid()} {tmp_path}/data`"
    )


@pytest.mark.sweep
def test_a_limit_of_address_space_is_named(tmp_path: Path) -> None:
    child = in_a_child(
        """
        import resource, sys
        from pathlib import Path
        from raftq.storage.environment import Environment
        resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))
        Environment(Path(sys.argv[1]))
        """,
        str(tmp_path / "data"),
    )
    assert "EnvironmentUnusable" in child.stderr.splitlines()[-1]
    assert "ulimit -v" in child.stderr.splitlines()[-1]


@pytest.mark.sweep
@pytest.mark.parametrize("bits", [39, 33])
def test_tables_and_a_snapshot_fit_a_small_address_space_and_the_map_limits_the_free_disk(
    tmp_path: Path, bits: int
) -> None:
    child = in_a_child(
        """
        import resource, sys
        from pathlib import Path
        from raftq.storage.database import Database
        from raftq.storage.environment import Environment
        resource.setrlimit(resource.RLIMIT_AS, (int(sys.argv[2]),) * 2)
        environment = Environment(Path(sys.argv[1]))
        incoming = Database(environment.incoming)
        print(*(one._lmdb.info()["map_size"] for one in (environment, incoming)), environment.free_bytes())
        """,
        str(tmp_path / "data"),
        str(1 << bits),
    )
    assert child.returncode == 0, child.stderr
    own, incoming, free = map(int, child.stdout.split())
    assert free < own == incoming == 1 << bits - 2


# Damage.


def flip(folder: Path, found: bytes, *, at: int = 0, bit: int = 2) -> None:
    """Flip one bit at each position in data.mdb that holds `found`. Old pages may contain the value too."""
    path = folder / "data.mdb"
    data = bytearray(path.read_bytes())
    assert found in data
    place = data.find(found)
    while place >= 0:
        data[place + at] ^= 1 << bit
        place = data.find(found, place + len(found))
    path.write_bytes(data)


def test_a_damaged_record_is_named(folder: Path) -> None:
    flip(folder, b"value 17 value 17", at=11)
    environment = Environment(folder)
    reader = environment.tables_reader()
    with pytest.raises(EnvironmentDamaged, match=f"table 'tables' .* key {b'key017'.hex()} "):
        reader.get(b"key017")
    with pytest.raises(EnvironmentDamaged, match=b"key017".hex()):
        list(reader.scan(b"key000", b"key099"))
    with pytest.raises(EnvironmentDamaged, match=b"key017".hex()):
        list(reader.scan(b"key000", b"key099", reverse=True))
    assert reader.get(b"key018") == TABLES[18][1]
    reader.close()
    environment.close()


@pytest.mark.sweep
@pytest.mark.parametrize("bit", range(7))
def test_the_environment_check_finds_a_damaged_key(folder: Path, bit: int) -> None:
    """An ordinary lookup may miss the damage: the record seems not to exist."""
    flip(folder, b"key017", at=5, bit=bit)
    environment = Environment(folder)
    with pytest.raises(EnvironmentDamaged, match="table 'tables' is damaged"):
        verify(environment)
    environment.close()


def test_the_environment_check_counts_all_values(environment: Environment) -> None:
    assert verify(environment) == len(ENTRIES) + len(TABLES) + len(["applied", "format", "log", "seed"])


@pytest.mark.parametrize("size", [0, 100, 8191, 8192, 1_000_000])
def test_values_of_all_sizes_have_the_same_checksum(size: int) -> None:
    value = random.Random(size).randbytes(size)
    stored = add_checksum(b"key", value)
    assert stored == value + xxh3_64_digest(b"key" + value)
    assert verify_checksum("tables", b"key", stored) == value
    with pytest.raises(EnvironmentDamaged, match="does not match its checksum"):
        verify_checksum("tables", b"kez", stored)


def test_a_damaged_named_value_is_named(folder: Path) -> None:
    flip(folder, add_checksum(b"applied", u64(7)), at=7)
    with pytest.raises(EnvironmentDamaged, match=f"table 'meta' .* key {b'applied'.hex()} "):
        Environment(folder)


@pytest.mark.slow
def test_flipped_bits_never_return_wrong_data(folder: Path, tmp_path: Path) -> None:
    """Flip bits in all pages of the tables, including their headers, but not in LMDB's two meta pages and free list."""
    log = folder / "log.1"
    data = (folder / "data.mdb").read_bytes()
    chance = random.Random(3)
    folders = [str(folder)]
    for number in range(150):
        copy = tmp_path / f"copy{number}"
        copy.mkdir()
        damaged = bytearray(data)
        damaged[chance.randrange(2 * 4096, len(data))] ^= 1 << chance.randrange(8)
        (copy / "data.mdb").write_bytes(damaged)
        shutil.copytree(log, copy / log.name)
        folders.append(str(copy))
    child = in_a_child(READING, *folders)
    assert child.returncode == 0, child.stderr
    right, *outcomes = child.stdout.split()
    assert set(outcomes) == {right, "damaged"}
    assert outcomes.count("damaged") > 50
