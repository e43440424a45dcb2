"""A restore is judged by the room that its tables need."""

from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftq.node.exit_codes import Fatal
from raftq.node.offline import restore
from raftq.storage import load_room, snapshot
from raftq.storage.database import Database
from raftq.storage.environment import Environment
from tests.storage.data_folders import save


def back_up(folder: Path, value_bytes: int) -> Path:
    with closing(Environment(folder / "old")) as environment:
        save(environment, [(b"job%015d" % at, bytes(value_bytes)) for at in range(2_000_000 // value_bytes)])
        snapshot.write(environment, folder / "backup", "old")
    return folder / "backup"


@pytest.mark.sweep
@pytest.mark.parametrize(("value_bytes", "share"), [(300, 0.8), (1400, 0.6), (2100, 0.95), (7000, 0.95), (10**6, 0.95)])
def test_the_estimate_is_a_lower_bound_of_the_loaded_tables(tmp_path: Path, value_bytes: int, share: float) -> None:
    backup = back_up(tmp_path, value_bytes)
    snapshot.load(backup, tmp_path / "new")
    with closing(Database(tmp_path / "new")) as loaded:
        assert share * loaded.tables_bytes() <= load_room.tables_bytes(backup) <= loaded.tables_bytes()


def test_a_restore_with_room_only_for_the_file_writes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    backup, folder, disk = back_up(tmp_path, 2100), tmp_path / "new", SimpleNamespace(free=3 << 20)
    monkeypatch.setattr("shutil.disk_usage", lambda _path: disk)
    monkeypatch.setattr(load_room, "_COMPRESSING", ())
    with pytest.raises(Fatal, match="needs at least 4 MiB, but the disk has 3 MiB free"):
        restore.restore_node(backup, folder, cluster_id="new", node_id="n1", members={"n1": "n1:1"}, wall_ms=0)
    disk.free = 5 << 20
    with pytest.raises(Fatal, match="needs at least 12 MiB"):
        restore.restore_local_cluster(backup, folder, 3, 8700)
    assert not folder.exists()
    restore.restore_node(backup, folder, cluster_id="new", node_id="n1", members={"n1": "n1:1"}, wall_ms=0)
