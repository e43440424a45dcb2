"""The explorer's share of CI, and proof that its checks of safety and recovery can fail."""

from itertools import count

import pytest

from raftq.replication.raft import membership
from raftq.replication.raft.elections import Elections
from raftq.replication.raft.leader import Leader
from raftq.replication.raft.membership import Folder
from raftq.replication.reseed import conditions
from tests.replication.explorer.admission import Approvals
from tests.replication.explorer.cluster import Cluster, Violation
from tests.replication.explorer.search import search
from tests.replication.explorer.worlds import WORLDS

pytestmark = pytest.mark.slow

STATES = 3_000


def explore(world, states=STATES):
    return search(WORLDS[world], lambda result: result.states < states)


@pytest.mark.parametrize("world", WORLDS)
def test_no_state_is_unsafe_or_stuck(world):
    result = explore(world)
    assert result.violation is None, str(result)
    assert result.states > 400
    assert not result.false_alarms, "each hides a branch: add what differs to `Node.summary`"


def test_a_new_folder_that_takes_its_name_for_a_vote_is_found(monkeypatch):
    monkeypatch.setattr(Folder, "is_member", lambda _folder, member: member is not None)
    result = explore("grown")
    assert "a cluster of its own" in str(result.violation)
    assert len(result.run) <= 4


def test_a_reseed_without_a_committed_approval_is_found(monkeypatch):
    monkeypatch.setattr(conditions, "is_approved", lambda applicant, applied: applicant.node in applied.members)
    monkeypatch.setattr(Approvals, "_is_confirmed_for", lambda *_: True)
    assert "does not recover" in str(explore("reseeds").violation)


def test_a_lost_disk_that_never_votes_again_is_found(monkeypatch):
    monkeypatch.setattr(membership, "_has_live_quorum", lambda *_: False)
    assert "does not recover" in str(explore("new-disk").violation)


def test_a_transfer_that_skips_the_comparison_of_logs_is_found(monkeypatch):
    up_to_date = Elections._up_to_date
    monkeypatch.setattr(Elections, "_up_to_date", lambda raft, vote: vote["transfer"] or up_to_date(raft, vote))
    assert "without a committed entry" in str(explore("late-transfer").violation)


def test_two_leaders_of_one_term_are_found(monkeypatch):
    monkeypatch.setattr(Elections, "majority", lambda _raft: 1)
    assert "two leaders" in str(explore("restarts").violation)


def test_a_stale_read_is_found(monkeypatch):
    monkeypatch.setattr(Leader, "confirmed_round", lambda raft: raft.round)
    assert "stale read" in str(explore("restarts").violation)


def test_a_commit_without_a_majority_is_found():
    cluster = WORLDS["logs"].start().play([("propose", "a"), ("elect", "b", "c"), ("replicate", "b", "c")])
    with pytest.raises(Violation, match="committed another entry"):
        cluster._run("a", lambda raft: setattr(raft, "commit_index", raft.journal.last_index))


def test_a_violation_that_its_replay_does_not_show_is_a_false_alarm(monkeypatch):
    def heal(_cluster):
        if next(calls) == 0:
            raise Violation("only in the merged state")

    calls = count()
    monkeypatch.setattr(Cluster, "heal", heal)
    result = explore("restarts", 20)
    assert (result.violation, result.false_alarms) == (None, 1)
