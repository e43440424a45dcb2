"""Faults that damage a folder damage data that counts."""

import random

import lmdb
import pytest

from raftq.chaos.nemeses import data_loss as damage
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged

pytestmark = pytest.mark.sweep


def test_a_truncated_folder_is_refused_also_after_a_commit_was_cut_off(tmp_path):
    Environment(tmp_path).close()
    data = tmp_path / "data.mdb"
    with lmdb.open(str(tmp_path), readonly=True, lock=False) as opened:
        pages = opened.info()["last_pgno"] + 1
    with data.open("ab") as file:
        file.write(bytes(100 * 4096))
    for seed in range(5):
        whole = data.read_bytes()
        damage.truncate(tmp_path, random.Random(seed))
        assert data.stat().st_size < pages * 4096
        with pytest.raises(EnvironmentDamaged):
            Environment(tmp_path)
        data.write_bytes(whole)


def test_a_truncation_removes_data_also_if_the_file_ends_with_free_pages(tmp_path):
    Environment(tmp_path).close()
    with lmdb.open(str(tmp_path), max_dbs=3) as opened:
        table = opened.open_db(b"tables")
        for size in [400_000, *[1] * 10]:  # later commits reuse the lowest free pages
            with opened.begin(db=table, write=True) as txn:
                txn.put(b"filler", bytes(size))

    data = tmp_path / "data.mdb"
    whole = data.read_bytes()
    for seed in range(20):
        damage.truncate(tmp_path, random.Random(seed))
        with pytest.raises(EnvironmentDamaged, match="the file ends before it"):
            Environment(tmp_path)
        data.write_bytes(whole)
