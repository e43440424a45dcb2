"""The digest is equal for equal tables, different for any difference, and covers one state."""

import itertools
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from raftq.storage.database import Database
from raftq.storage.digest import TablesState, digest
from raftq.storage.errors import EnvironmentDamaged
from tests.storage.data_folders import save

Items = list[tuple[bytes, bytes | None]]


@pytest.fixture
def digest_of(tmp_path: Path) -> Callable[..., tuple[int, str]]:
    """Return the digest of a new database after these checkpoints."""
    numbers = itertools.count()

    def digest_of(*checkpoints: Items) -> tuple[int, str]:
        database = Database(tmp_path / str(next(numbers)))
        for items in checkpoints:
            save(database, items, applied=9)
        found = digest(database)
        database.close()
        return found

    return digest_of


def test_the_digest_does_not_depend_on_how_the_tables_were_written(digest_of: Callable[..., tuple[int, str]]) -> None:
    at_once = digest_of([(b"a", b"1"), (b"b", b"2")])
    in_steps = digest_of([(b"b", b"0"), (b"c", b"3")], [(b"a", b"1"), (b"b", b"2"), (b"c", None)])
    assert at_once == in_steps
    assert at_once[0] == 9


def test_any_difference_changes_the_digest(digest_of: Callable[..., tuple[int, str]]) -> None:
    states: list[Items] = [
        [],
        [(b"a", b"")],
        [(b"a", b"b")],
        [(b"ab", b"")],
        [(b"a", b""), (b"b", b"")],
        [(b"a", b"x" * 70_000), (b"b", b"1")],
        [(b"a", b"x" * 70_000), (b"b", b"2")],
    ]
    assert len({digest_of(items) for items in states}) == len(states)


def test_a_digest_ignores_later_commits(tmp_path: Path) -> None:
    """Later commits do not change the digest, although it is computed after them."""
    database = Database(tmp_path)
    save(database, [(b"a", b"1")], applied=2)
    before, taken = digest(database), TablesState(database)
    save(database, [(b"a", b"2")], applied=3)
    assert (taken.applied, taken.digest()) == before
    assert digest(database)[0] == 3
    assert digest(database)[1] != before[1]
    database.close()


def test_damage_is_not_hashed(tmp_path: Path) -> None:
    database = Database(tmp_path)
    with database.begin_write() as txn:
        txn.put(b"k", b"value with no checksum", db=database.tables)
    with pytest.raises(EnvironmentDamaged, match="table 'tables'"):
        digest(database)
    database.close()


def test_a_digest_finds_a_wrong_key_in_a_branch_page(tmp_path: Path) -> None:
    """A scan does not use such a key, but a search does, and then misses intact records."""
    database = Database(tmp_path)
    keys = [b"key-%05d" % number for number in range(2000)]
    save(database, [(key, b"v" * 50) for key in keys], applied=2)
    database.close()
    file = tmp_path / "data.mdb"
    # Only in a leaf page does the value follow the key.
    file.write_bytes(re.sub(rb"key-(\d{5})(?!v)", lambda key: b"key-%05d" % (int(key[1]) + 3), file.read_bytes()))
    database = Database(tmp_path)
    with pytest.raises(EnvironmentDamaged, match="a search does not find the key"):
        digest(database)
    database.close()
