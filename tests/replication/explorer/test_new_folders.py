"""A new folder that replays the log passes configurations in which its name stands for an earlier folder."""

import pytest

from raftq.replication.raft.follower import Diverged
from raftq.replication.raft.journal import CONFIGURATION
from raftq.replication.raft.membership import Configuration, Member
from tests.replication.explorer.admission import Approvals, Identity
from tests.replication.explorer.scripted_cluster import ScriptedCluster, append, vote_request
from tests.replication.explorer.worlds import WORLDS

pytestmark = pytest.mark.sweep

earlier_uuids = pytest.mark.parametrize("uuid", ["lost", None])


def replaying(voters, uuid):
    """Return a cluster in which the new folder of a has committed a configuration with these voters."""
    cluster = ScriptedCluster("bc", empty="a")
    old = Configuration({name: Member(name, uuid=uuid if name == "a" else name) for name in voters})
    cluster.deliver("b", "a", append(2, commit=2) | {"entries": [(1, CONFIGURATION + old.encode())]})
    return cluster


@earlier_uuids
@pytest.mark.parametrize("voters", ["a", "abc"])
def test_a_new_folder_never_campaigns_in_place_of_an_earlier_one(voters, uuid):
    cluster = replaying(voters, uuid)
    cluster.deliver("b", "a", {"type": "timeout_now", "term": 2})
    cluster["a"].take_over()
    cluster.elect("a").restart("a")
    assert (cluster.elect("a")["a"].term, cluster["a"].is_settled_voter) == (2, False)


@earlier_uuids
@pytest.mark.parametrize("kind", ["prevote", "vote"])
def test_a_new_folder_does_not_vote_in_place_of_an_earlier_one(kind, uuid):
    cluster = replaying("abc", uuid)
    cluster.now += 5
    assert not cluster.deliver("c", "a", vote_request(3, "1", kind))[0]["granted"]


@earlier_uuids
def test_a_new_folder_follows_the_leader_past_the_time_when_its_name_was_the_only_voter(uuid):
    assert replaying("a", uuid).deliver("b", "a", append(2, "1", "1"))[0]["ok"]


def test_a_new_folder_that_an_older_release_has_let_lead_is_not_overwritten():
    cluster = replaying("a", "lost")
    cluster["a"]._campaign(transfer=False)
    cluster.flush()
    assert cluster.write("a")
    cluster.restart("a")
    with pytest.raises(Diverged, match="Keep this folder"):
        cluster.deliver("b", "a", append(4, "1111111"))


def test_a_new_folder_does_not_win_with_the_vote_of_a_lagging_follower():
    cluster = WORLDS["new-disk"]._replace(spares="de").start()
    without_b = [("replicate", "a", "c"), ("replicate", "a", "d")]
    cluster.play([("change", "a", "standby", "e"), *without_b])  # b admits a folder that has a newer configuration
    cluster.play([("change", "a", "promote", "d"), ("propose", "a"), *without_b])
    cluster.lose_disk("c")
    cluster.play([("change", "a", "replace", "c"), *without_b, ("next_step", "a"), *without_b[1:]])
    cluster.replicate("a", "c", cluster.nodes["b"].last)
    assert cluster.nodes["c"].voters == ("a", "b", "c")
    assert cluster.can_connect("b", "c")
    cluster.elect("c", "b")
    assert not cluster.nodes["c"].is_leader
    cluster.heal()


@pytest.mark.parametrize("is_deposed", [False, True])
def test_only_a_confirmed_leader_tells_a_folder_that_it_has_not_recorded_to_give_up(is_deposed):
    cluster = ScriptedCluster(empty="d").elect("a")
    cluster.change("a", "add", "d")
    if is_deposed:
        cluster.connect_only("bcd")
        cluster.elect("b").change("b", "next")
        cluster.change("b", "next")
        assert cluster["d"].is_voter
    approvals, applicant = Approvals(cluster["a"]), Identity.of(cluster["d"])
    assert not approvals.approves(applicant)
    cluster["a"].broadcast()
    cluster.flush()
    assert approvals.approves(applicant) != is_deposed


def test_a_newcomer_that_only_a_deposed_leader_has_recorded_is_admitted_by_its_successor():
    cluster = WORLDS["new-name"].start()
    cluster.change("a", "add", "d")
    cluster.replicate("a", "b")
    cluster.next_step("a")
    cluster.replicate("a", "d")
    cluster.elect("b", "c")
    cluster.replicate("b", "c")
    cluster.change("b", "remove", "a")
    assert cluster.can_connect("b", "d")
    cluster.heal()
