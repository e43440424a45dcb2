"""A timer is all key, so only the checksum of its empty value protects it."""

from contextlib import closing

import pytest

from raftq.queues import keys
from raftq.queues.timer_index import TimerIndex
from raftq.storage.database import Database
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.write_overlay import Overlay
from tests.storage.data_folders import save


def test_a_flipped_bit_in_a_due_time_is_reported_as_damage(tmp_path):
    key, damaged = (keys.timer_key(keys.DEADLINE, ms, keys.lease(1, 1)) for ms in (1000, 1000 | 1 << 40))
    with closing(Database(tmp_path / "tables")) as database:
        save(database, [(key, b"")])
        with database.begin_write() as txn:
            txn.put(damaged, txn.pop(key, db=database.tables), db=database.tables)
        with closing(Overlay(database)) as tables, pytest.raises(EnvironmentDamaged):
            TimerIndex(tables, keys.DEADLINE).earliest()
