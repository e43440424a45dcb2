"""A node offers to delete its outdated data only if it would then accept the copy."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftq.node.reseed.outdated import OutdatedRequests
from raftq.node.settings.config import Config
from raftq.replication.raft.journal import FIRST_INDEX


@pytest.mark.parametrize(
    ("free_mib", "last_index", "automatic"), [(170, 50, [True]), (160, 50, [False]), (170, FIRST_INDEX, [])]
)
async def test_the_copy_must_fit_beside_the_new_log_and_its_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_mib: int, last_index: int, automatic: list[bool]
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _path: SimpleNamespace(free=free_mib << 20))
    monkeypatch.setattr("raftq.storage.hole_punching.can_punch", lambda _folder: True)
    replica = Mock(
        refused_snapshot_bytes=lambda: 100 << 20, status=lambda: Mock(last_index=last_index), is_standby=False
    )
    config = Config(node_id="n3", cluster_id="c1", data=tmp_path, disk_reserve_bytes=16 << 20)
    await OutdatedRequests(config, replica).step()
    assert [call.args[0].automatic for call in replica.outdated.ask.call_args_list] == automatic
