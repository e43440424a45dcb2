"""A folder that was found to be a second cluster never serves again, unless it is recovered."""

from pathlib import Path

import pytest

from raftq.cli.main import run
from raftq.node import second_cluster
from raftq.node.local.child_process import setting_flags
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState, LocalNode
from raftq.node.offline import offline_backup, recovery
from raftq.node.settings.config import Config
from raftq.replication.members.bootstrap_guard import SecondCluster
from raftq.replication.raft.follower import Diverged
from tests.node.offline.helpers import folder_of, regular


def found_by(path: Path, error: Exception) -> Path:
    folder = folder_of(path, (2, regular(7, 8000)))
    second_cluster.remember(folder, recovery.inspect_folder(folder).identity.node_uuid, error)
    return folder


def check(folder: Path) -> None:
    second_cluster.check(folder, recovery.inspect_folder(folder).identity.node_uuid)


def test_the_verdict_lasts_until_a_recovery(tmp_path):
    folder = found_by(tmp_path / "n1", SecondCluster("founded again"))
    with pytest.raises(SecondCluster, match="founded again"):
        check(folder)
    assert recovery.inspect_folder(folder).unusable_reason == "a second cluster"
    assert run(["recover", "--data", str(folder), "--peer-address", "h:1", "--yes"]) == 0
    check(folder)


def test_no_other_divergence_is_stored(tmp_path):
    check(found_by(tmp_path / "n1", Diverged("the others have lost data")))


def test_an_offline_backup_reads_such_a_folder_but_never_mixes_it_with_others(tmp_path):
    second, first = found_by(tmp_path / "a", SecondCluster("again")), folder_of(tmp_path / "b")
    assert offline_backup.write([second], tmp_path / "alone").head.index == 2
    mixed = offline_backup.write([second, first], tmp_path / "mixed")
    assert (mixed.head.index, "second cluster" in mixed.warnings[0]) == (1, True)


def test_the_first_node_of_a_grown_local_cluster_joins():
    first, second = (
        LocalNode(id=name, api_url="http://h:1", peer_address="h:2", data=name, pid=None, log="")
        for name in ("n1", "n2")
    )
    second.joins = True
    assert "--join" not in setting_flags(LocalClusterState("c1", [first]), first)
    assert {"--join", "--members=n1=h:2,n2=h:2"} <= set(setting_flags(LocalClusterState("c1", [first, second]), first))


def test_the_first_node_of_a_local_cluster_is_not_reported_as_unguarded(tmp_path: Path) -> None:
    own, other = (Config(node_id="n1", cluster_id="c1", data=tmp_path / name) for name in ("n1", "other"))
    assert second_cluster.can_start_alone(own)
    node = LocalNode(id="n1", api_url="http://h:1", peer_address="h:2", data=str(own.data), pid=None, log="")
    ClusterFile(tmp_path).create(LocalClusterState("c1", [node]))
    assert (second_cluster.can_start_alone(own), second_cluster.can_start_alone(other)) == (False, True)
