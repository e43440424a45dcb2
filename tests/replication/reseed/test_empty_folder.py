"""A node reports its empty data folder only while that folder is empty."""

from types import SimpleNamespace

from raftq.replication.members import peer_admission
from raftq.replication.network.wire import Refusal
from raftq.replication.raft.journal import FIRST_INDEX
from raftq.replication.reseed.empty_folder import EmptyFolder


def test_a_node_that_has_just_copied_the_data_is_not_called_empty_when_the_leader_vanishes() -> None:
    config = SimpleNamespace(join=True, reseed_empty=False, node_id="dr1", peer_address="h:1")
    raft = SimpleNamespace(clock=lambda: 0.0, leader=None, journal=SimpleNamespace(last_index=FIRST_INDEX))
    folder = EmptyFolder(config, raft, lambda: 0)
    folder.on_refused(Refusal(peer_admission._OTHER_FOLDER))
    assert [report.state for report in folder.reports()] == ["waiting"]
    raft.journal.last_index += 1
    assert folder.reports() == []
