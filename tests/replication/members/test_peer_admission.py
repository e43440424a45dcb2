"""Which peers are admitted and which are refused: by configuration, by data folder uuid, and for rolled-back data."""

from typing import Any

import msgspec
import pytest

from raftq.replication.members.peer_admission import PERMANENT, ActiveConfiguration, check_hello, confirmed_reason
from raftq.replication.members.peer_roster import Roster
from raftq.replication.network.wire import Hello, Refusal
from raftq.replication.raft.membership import Configuration, Member


class Here:
    """One node's roster, and the configuration in force there."""

    def __init__(self, stored: bytes | None = None, **members: Member) -> None:
        self.index, self.committed, self.commit_index = 10, True, 0
        self.configuration = Configuration(members)
        self.roster = Roster(stored)

    def ask(self, hello: Hello) -> Refusal | None:
        now = ActiveConfiguration(self.index, self.configuration, self.committed, self.commit_index)
        return check_hello(hello, "test", now, self.roster.get(hello.node_id))

    def changed(self, **members: Member) -> None:
        """Another configuration is in force."""
        self.index += 1
        self.configuration = Configuration(self.configuration.members | members)

    def restarted(self) -> Here:
        again = Here(self.roster.encode(), **self.configuration.members)
        again.index, again.committed = self.index, self.committed
        return again

    def met(self, **changed: Any) -> None:
        said = hello(**changed)
        assert self.ask(said) is None
        self.roster.on_hello(said)

    def refusal(self, **changed: Any) -> Refusal:
        refusal = self.ask(hello(**changed))
        assert refusal is not None
        return refusal

    def admits(self, **changed: Any) -> bool:
        return self.ask(hello(**changed)) is None


def hello(**changed: Any) -> Hello:
    """Return a hello of n2 with its own folder, and the configuration at index 10."""
    said = Hello(2, "test", "n2", "folder", 3, "", "n2:1", "0", 10, 1, config_index=10, member=True)
    return msgspec.structs.replace(said, **changed)


def member(uuid: str | None = None, *, voter: bool = True) -> Member:
    return Member("n2:1", voter=voter, uuid=uuid)


def test_another_cluster_is_refused() -> None:
    refusal = Here(n2=member()).refusal(cluster_id="other")
    assert "belongs to cluster test, not other" in refusal.reason
    assert not refusal.final


# Folders


@pytest.mark.parametrize("uuid", [None, "folder"])
def test_a_member_with_its_own_folder_is_always_admitted(uuid: str | None) -> None:
    here = Here(n2=member(uuid))
    for boot in range(3, 6):
        here.met(boot=boot)
    assert here.admits(boot=5)
    assert here.restarted().admits(boot=5)


def test_the_first_folder_met_counts_while_no_uuid_is_configured() -> None:
    """This is so when a cluster starts. An empty folder with the name of a voter has forgotten its votes."""
    here = Here(n2=member())
    here.met()
    for roster in (here, here.restarted()):
        refusal = roster.refusal(node_uuid="emptied", boot=1)
        assert "another data folder than before (emptied)" in refusal.reason
        assert (refusal.final, refusal.config_index) == (True, 10)


def test_a_configured_uuid_counts_more_than_the_folder_met() -> None:
    here = Here(n2=member())
    here.met(node_uuid="old", boot=9, last_index=50)
    here.roster.record_match("n2", 50)
    here.changed(n2=member("folder"))
    assert here.refusal(node_uuid="old", boot=10).final
    here.met(boot=1, last_index=0)  # starts and log of the old folder do not matter
    assert here.admits(boot=1, last_index=0)
    assert here.refusal(node_uuid="old", boot=10).reason.endswith("raftq cluster replace")


def test_a_new_folder_is_admitted_once_it_replaces_the_old_one() -> None:
    here = Here(n2=member("old"))
    here.met(node_uuid="old", boot=9)
    assert here.refusal(boot=1, member=False, config_index=0).final
    here.changed(n2=member(voter=False))
    here.roster.forget(["n2"])
    here.met(boot=1, member=False, config_index=0, last_index=0)
    here.changed(n2=member("folder", voter=False))
    assert here.admits(boot=1)
    assert here.refusal(node_uuid="old", boot=10).final


def test_knowledge_about_a_replaced_folder_does_not_exclude_the_new_one() -> None:
    """A delayed message of a former leader, or a crash, can bring such knowledge back."""
    here = Here(n2=member("old"))
    here.met(node_uuid="old", boot=9)
    here.changed(n2=member(voter=False))
    here.roster.forget(["n2"])
    here.roster.merge({"n2": ("old", 9, 7)})
    for roster in (here, here.restarted()):
        assert roster.admits(boot=1, last_index=0)


def test_a_replaced_folder_is_refused_permanently_only_after_the_commit() -> None:
    """The change may still be truncated, and then the old folder is needed."""
    here = Here(n2=member("folder"))
    here.met()
    here.changed(n2=member("new", voter=False))
    here.committed = False
    assert not here.refusal().final
    here.committed = True
    refusal = here.refusal()
    assert (refusal.final, refusal.config_index) == (True, 11)


# Forgotten promises


@pytest.mark.parametrize("uuid", [None, "folder"])
def test_an_old_copy_of_a_folder_is_refused_permanently(uuid: str | None) -> None:
    here = Here(n2=member(uuid))
    here.met()
    here.roster.record_match("n2", 7)
    for roster in (here, here.restarted()):
        assert roster.admits(boot=3, last_index=7)
        by_boot, by_match = roster.refusal(boot=2), roster.refusal(boot=4, last_index=6)
        assert "an old copy of its data folder (start 2, seen 3)" in by_boot.reason
        assert "the log of node n2 ends at 6, but it had acknowledged 7" in by_match.reason
        for refusal in (by_boot, by_match):  # a thawed node may be reading an old handshake of a healthy peer
            assert "Restore" not in refusal.reason
            assert ". Restore its newest folder" in confirmed_reason(refusal)
        for refusal in (by_boot, by_match):  # no later configuration changes that
            assert (refusal.final, refusal.config_index) == (True, PERMANENT)
        assert (by_boot.acknowledged, by_match.acknowledged) == (
            0,
            7,
        )  # with that index in its log a node ignores it


def test_an_old_copy_is_found_when_its_start_number_was_seen_before() -> None:
    """The copy was made before the start that others met. In that start the node may have voted, which no log shows."""
    here = Here(n2=member("folder"))
    here.met(boot_id="first")
    for roster in (here, here.restarted()):
        assert roster.admits(boot_id="first")
        assert roster.admits(boot=4, boot_id="second")
        refusal = roster.refusal(boot_id="second")
        assert "an old copy of its data folder (start 3, and another start 3 was seen)" in refusal.reason
        assert (refusal.final, refusal.config_index) == (True, PERMANENT)


def test_an_old_copy_with_a_new_start_number_is_found_by_its_term() -> None:
    """No log shows the votes that it forgot."""
    here = Here(n2=member("folder"))
    here.met(boot_id="first", term=4)
    here.roster.on_response("n2", {"term": 5})
    for roster in (here, here.restarted()):
        refusal = roster.refusal(boot=4, term=4)
        assert "an old copy of its data folder (start 4, in term 4, and was in term 5)" in refusal.reason
        assert (refusal.final, refusal.config_index) == (True, PERMANENT)
        assert roster.admits(boot=4, term=5)
        assert roster.admits(boot_id="first", term=4)  # an older hello on another connection


def test_an_older_hello_on_the_bulk_lane_is_admitted() -> None:
    """It was on its way while the main connection told more."""
    here = Here(n2=member("folder"))
    here.met()
    here.roster.record_match("n2", 11)
    assert here.admits(lane="bulk")
    assert here.refusal().final


def test_a_start_known_only_by_its_number_excludes_no_node() -> None:
    """A leader sends only numbers, and nodes of earlier versions have nothing else."""
    here = Here(n2=member("folder"))
    here.met(boot_id="first")
    here.roster.merge({"n2": ("folder", 4, 0)})
    assert here.admits(boot=4, boot_id="second")
    assert here.admits(boot=4)
    here.met(boot=4, boot_id="second")
    assert here.refusal(boot=4, boot_id="third").final


def test_a_later_configuration_does_not_let_an_old_copy_in_as_a_guest() -> None:
    here = Here(n2=member("folder"))
    here.met()
    assert here.refusal(boot=2, config_index=99).final


def test_the_acknowledged_index_only_grows() -> None:
    here = Here(n2=member())
    here.met()
    for index in (7, 5, 6):
        here.roster.record_match("n2", index)
        assert here.roster.export()["n2"][2] == 7
    here.met(boot=4)
    assert here.roster.export()["n2"][2] == 7
    here.roster.record_match("stranger", 9)
    assert here.roster.get("stranger") is None


# Configurations


def test_a_node_that_is_not_a_member_is_refused_and_can_be_added_later() -> None:
    here = Here(n1=Member("n1:1"))
    refusal = here.refusal(member=False, config_index=0)
    assert "is not a member of this cluster (n1): raftq cluster add" in refusal.reason
    assert not refusal.final
    here.changed(n2=member(voter=False))
    assert here.admits(member=False, config_index=0)


@pytest.mark.parametrize(
    ("committed", "config_index", "still", "final"),
    [
        (True, 9, True, True),
        (True, 10, False, True),  # its log holds its own removal, which it believes to be uncommitted
        (False, 9, True, False),
        (False, 10, False, False),
        (True, 0, False, False),  # it was never a member
        (True, 11, False, False),  # it has a newer configuration than this node
    ],
)
def test_a_removed_member_is_refused_permanently_only_after_the_commit(
    committed: bool, config_index: int, still: bool, final: bool
) -> None:
    here = Here(n1=Member("n1:1"))
    here.committed = committed
    refusal = here.refusal(config_index=config_index, member=still)
    assert (refusal.final, refusal.config_index) == (final, 10 if final else 0)


def test_a_member_by_a_later_configuration_is_a_guest() -> None:
    """This node lags. It must be able to follow a leader that was added in the meantime."""
    here = Here(n1=Member("n1:1"))
    assert here.admits(config_index=11)
    assert not here.admits(config_index=11, member=False)  # it knows that it is not a member
    assert not here.admits(config_index=10)


def test_a_new_folder_by_a_later_configuration_is_a_guest() -> None:
    here = Here(n2=member("old"))
    here.met(node_uuid="old", boot=9)
    assert here.admits(config_index=11, boot=1)
    assert here.refusal(config_index=10, boot=1).final


def test_a_configuration_that_contradicts_the_committed_log_makes_no_guest() -> None:
    """Emptied nodes have started a second cluster with the same id. Its leader must not append to this node's log."""
    here = Here(n2=member("old"))
    here.commit_index = 50
    assert not here.admits(config_index=11, boot=1)
    assert not here.admits(config_index=50, boot=1)
    assert here.admits(config_index=51, boot=1)


def test_a_node_that_waits_to_be_added_admits_all_nodes_of_its_cluster() -> None:
    here = Here()
    assert here.admits(config_index=0, member=False)
    assert here.admits(node_id="n9")
    assert not here.admits(cluster_id="other")


# What is written to disk and sent to others


def test_an_identity_is_written_at_once_and_an_acknowledged_index_once_a_second() -> None:
    here = Here(n2=member())
    here.met()
    assert here.roster.dirty
    here.roster.encode()
    here.met()
    assert (here.roster.dirty, here.roster.changed) == (False, False)
    here.roster.record_match("n2", 7)
    assert not here.roster.changed
    here.roster.allow_saving()
    assert (here.roster.dirty, here.roster.changed) == (False, True)
    here.roster.encode()
    here.roster.allow_saving()
    here.roster.record_match("n2", 7)
    assert not here.roster.changed
    here.met(boot=4)
    assert here.roster.dirty


def test_newer_knowledge_of_the_leader_is_taken_over() -> None:
    leader, here = Here(n2=member()), Here(n2=member())
    leader.met(boot=5)
    leader.roster.record_match("n2", 7)
    here.met(boot=3)
    here.roster.encode()
    here.roster.merge(leader.roster.export())
    here.roster.allow_saving()
    assert here.roster.changed
    again = here.restarted()
    assert again.refusal(boot=4).final
    assert again.refusal(boot=5, last_index=6).final
    assert again.admits(boot=5, last_index=7)
    again.roster.merge({"n2": ("folder", 1, 1)})
    assert again.roster.export() == {"n2": ("folder", 5, 7)}
    assert not again.roster.changed
    again.roster.merge({"n2": ("folder", 1, 9)})
    again.roster.merge({"n2": ("folder", 6, 1)})
    assert again.roster.export() == {"n2": ("folder", 6, 9)}


def test_new_knowledge_is_sent_once_and_again_when_a_node_returns() -> None:
    """Also when it was written to disk before the next message."""
    here = Here(n2=member())
    here.met()
    here.roster.record_match("n2", 7)
    here.roster.encode()
    assert here.roster.needs_broadcast
    here.roster.export()
    assert not here.roster.needs_broadcast
    here.met()
    assert here.roster.needs_broadcast


def test_knowledge_about_another_folder_is_not_taken_over() -> None:
    here = Here(n2=member())
    here.met()
    here.roster.merge({"n2": ("other", 99, 99)})
    assert here.roster.export() == {"n2": ("folder", 3, 0)}


def test_knowledge_about_a_node_that_was_never_met_survives_a_restart() -> None:
    here = Here(n2=member())
    here.roster.allow_saving()
    here.roster.merge({"n2": ("folder", 3, 7)})
    assert here.roster.changed
    assert here.restarted().refusal(boot=2).final


def test_a_forgotten_node_is_deleted_with_the_next_commit() -> None:
    """That commit holds the configuration because of which the node was forgotten."""
    here = Here(n2=member())
    here.met()
    here.roster.encode()
    here.roster.forget(["n3"])
    assert not here.roster.dirty
    here.roster.forget(["n2", "n3"])
    assert here.roster.dirty
    assert here.roster.export() == {}
    assert here.restarted().roster.export() == {}
