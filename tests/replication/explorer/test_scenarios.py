"""Situations that the Raft paper describes, or that have broken other implementations.

Where a rule has a small domain, the test tries all of it. `scripted_cluster` explains the notation of logs.
"""

from itertools import combinations, product

import pytest

from raftq.replication.raft.journal import NO_OP, REGULAR
from raftq.replication.raft.progress import Flow, Timing
from raftq.storage.database import u64
from tests.replication.explorer.engine import install, snapshot_of
from tests.replication.explorer.scripted_cluster import LOGS, ScriptedCluster, all_appends, append, vote_request

pytestmark = pytest.mark.sweep


def in_role(role):
    cluster = ScriptedCluster(logs=dict.fromkeys("abc", "1"))
    if role != "follower":
        cluster.now += 1
        cluster["a"].tick()
        cluster.flush(lambda message: role == "leader" or (role == "candidate" and message["type"].startswith("pre")))
    return cluster


ROLES = ["follower", "pre-candidate", "candidate", "leader"]

# Terms and elections


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("message", [append(7), vote_request(7, "16", transfer=True)])
def test_a_later_term_makes_a_follower(role, message):
    cluster = in_role(role)
    cluster.deliver("b", "a", message)
    cluster.restart("a")
    assert (cluster["a"].role, cluster["a"].term, cluster["a"].vote) == (
        "follower",
        7,
        "b" if message["type"] == "vote" else None,
    )


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize(
    "message",
    [append(0, "", "0"), vote_request(0, "19"), vote_request(7, "16", "prevote"), {"type": "timeout_now", "term": 0}],
)
def test_old_messages_and_pre_votes_change_nothing(role, message):
    cluster = in_role(role)
    before = cluster["a"].role, cluster["a"].term, cluster["a"].vote, cluster.log("a")
    cluster.deliver("b", "a", message)
    assert before == (cluster["a"].role, cluster["a"].term, cluster["a"].vote, cluster.log("a"))


@pytest.mark.parametrize("size", range(1, 8))
def test_exactly_a_majority_elects_and_commits(size):
    names = "abcdefg"[:size]
    for reached in range(1, size + 1):
        electing, writing = ScriptedCluster(names), ScriptedCluster(names).elect("a")
        electing.connect_only(names[:reached])
        writing.connect_only(names[:reached])
        assert (
            (electing.elect("a").leaders == "a")
            == writing.write("a")
            == writing.confirms_read("a")
            == (2 * reached > size)
        )


@pytest.mark.parametrize("kind", ["vote", "prevote"])
def test_only_an_up_to_date_log_gets_the_vote(kind):
    for own, other in product(LOGS, repeat=2):
        [response] = ScriptedCluster("a", logs={"a": own}).deliver("b", "a", vote_request(5, other, kind))
        assert response["granted"] == ((other[-1:], len(other)) >= (own[-1:], len(own)))


@pytest.mark.parametrize("knows_term", [False, True])
def test_one_vote_in_a_term_even_after_a_restart(knows_term):
    cluster = ScriptedCluster(logs={"a": "1"})
    if knows_term:
        cluster.deliver("c", "a", vote_request(2))
    assert cluster.deliver("b", "a", vote_request(2, "1"))[0]["granted"]
    cluster.restart("a")
    assert [cluster.deliver(name, "a", vote_request(2, "1"))[0]["granted"] for name in "cb"] == [False, True]


@pytest.mark.parametrize("role", ROLES[1:3])
def test_a_candidate_yields_and_ignores_late_votes(role):
    cluster = in_role(role)
    cluster.deliver("b", "a", append(term := cluster["a"].term))
    for kind, asked in product(("vote_answer", "prevote_answer"), (term, term + 1)):
        cluster.deliver("c", "a", {"type": kind, "term": term, "asked": asked, "granted": True})
    assert (cluster["a"].role, cluster["a"].leader, cluster["a"].term) == ("follower", "b", term)


def test_a_pre_vote_or_an_old_vote_is_no_vote():
    cluster = in_role("candidate")
    cluster.deliver("c", "a", {"type": "prevote_answer", "term": 1, "asked": 2, "granted": True})
    cluster.deliver("c", "a", {"type": "vote_answer", "term": 1, "asked": 1, "granted": True})
    assert not cluster.leaders


def test_timeouts_are_spread_so_that_the_first_election_usually_succeeds():
    clusters = [ScriptedCluster("abcde", seed=seed) for seed in range(20)]
    for cluster in clusters:
        cluster.run(0.8)
    assert len({cluster.leaders for cluster in clusters}) > 3
    assert sum(cluster[cluster.leaders].term == 1 for cluster in clusters) >= 14


def test_a_node_that_grants_a_pre_vote_at_its_own_timeout_does_not_split_the_vote():
    cluster = ScriptedCluster(logs=dict.fromkeys("abc", "1"))
    cluster.connect_only("ab")
    cluster.now += 1

    cluster["a"].tick()
    [(_, request)] = cluster["a"].ready().messages
    cluster["b"].step("a", request)
    cluster["b"].tick()
    cluster.flush()

    assert cluster.leaders == "a"
    assert [sender for sender, _, message in cluster.seen if message["type"] == "prevote"] == []


@pytest.mark.parametrize("election_min", [0.015, 0.3])
def test_pre_votes_of_nodes_that_receive_nothing_do_not_prevent_an_election(election_min):
    cluster = ScriptedCluster("abcde", logs=dict.fromkeys("abcde", "1"))
    cluster.cut = set(product("abcde", "de"))
    for raft in cluster.nodes.values():
        raft.timing = Timing(election_min=election_min, election_max=2 * election_min, heartbeat=election_min / 3)
    cluster["d"].election_at = cluster.now
    cluster["e"].election_at = cluster.now

    cluster.run(1)

    assert cluster.leaders in ("a", "b", "c")


def test_two_survivors_elect_whatever_their_terms_and_logs():
    for logs, terms, is_tie in product(
        product(("1", "11", "12"), repeat=2), product((2, 3, 9), repeat=2), (False, True)
    ):
        cluster = ScriptedCluster(logs=dict(zip("ab", logs, strict=False)))
        for name, term in zip("ab", terms, strict=False):
            cluster[name].journal._log.named = {"term": u64(term), "vote": name.encode()}
            cluster.restart(name)
        cluster.connect_only("ab")
        cluster.now += is_tie
        cluster.run(1.9)
        assert cluster.write(cluster.leaders)


def test_a_node_with_a_later_term_and_an_old_log_rejoins():
    cluster = ScriptedCluster().elect("a")
    cluster.connect_only("ab")
    cluster.write("a")
    cluster["c"].take_over()
    cluster.run()
    assert cluster.converges()
    assert cluster.leaders != "c"


@pytest.mark.parametrize("cut", [{"ac", "ca"}, {"ac"}, {"ca"}, {"ac", "bc"}, {"ac", "ca", "bc", "cb"}])
def test_a_follower_with_broken_links_deposes_nobody(cut):
    cluster = ScriptedCluster().elect("a")
    cluster.cut = set(map(tuple, cut))
    cluster["c"].disconnected("a")
    cluster.run(5)
    assert cluster.converges()
    assert (cluster.leaders, cluster["a"].term) == ("a", 1)


def test_any_set_of_one_way_cuts_leaves_a_leader_if_two_nodes_can_talk():
    links = [pair for pair in product("abc", repeat=2) if pair[0] != pair[1]]
    for cut in (set(chosen) for size in range(7) for chosen in combinations(links, size)):
        cluster = ScriptedCluster().elect("a")
        cluster.cut = cut
        cluster.run(3)
        assert bool(cluster.leaders and cluster.write(cluster.leaders)) == any(
            not {link, link[::-1]} & cut for link in links
        )


@pytest.mark.parametrize("groups", [("ab", "bcd"), ("ab", "bc", "bd", "be")])
def test_an_idle_leader_that_reaches_only_a_bridge_is_replaced(groups):
    cluster = ScriptedCluster("abcde").elect("a")
    cluster.connect_only(*groups)
    cluster.run()
    assert cluster.leaders != "a"
    assert cluster.write(cluster.leaders)


def test_a_busy_leader_that_reaches_only_a_bridge_is_replaced():
    cluster = ScriptedCluster("abcde").elect("a")
    cluster.connect_only("ab", "bcd")
    for _ in range(500):
        if cluster["a"].is_leader:
            cluster.write("a")
            cluster["a"].discount_write_time(0.0095)  # as `Cycle` does after each write
        cluster.run(0.01)
    assert cluster.leaders != "a"


# Replication


def test_a_follower_checks_truncates_and_commits_by_the_rules():
    for own, before, entries in all_appends():
        cluster = ScriptedCluster("ab", logs={"a": own})
        [response] = cluster.deliver("b", "a", append(3, before, entries, commit=9))
        sent = before + entries
        if own.startswith(before):
            assert response["ok"]
            assert response["match"] == cluster["a"].commit_index == 1 + len(sent)
            assert cluster.log("a") == (own if own.startswith(sent) else sent)
        else:
            assert not response["ok"]
            assert (cluster.log("a"), cluster["a"].commit_index) == (own, 1)


@pytest.mark.parametrize(
    "log",
    ["111445566", "1114", "11144556666", "111445566677", "1114444", "11122233333", "1" * 900, "111" + "2" * 900],
    ids=len,
)
def test_figure_7_converges_with_few_rejections(log):
    cluster = ScriptedCluster(logs={"a": "1114455666", "b": log})
    cluster["a"]._set_term_and_vote(7, None)
    assert cluster.elect("a").converges()
    assert cluster.log("b") == "11144556668"
    assert sum(sender == "b" and message.get("ok") is False for sender, _, message in cluster.seen) <= 3


def test_figure_8_commits_old_entries_only_with_a_new_one():
    cluster = ScriptedCluster(logs={"a": "12", "b": "1", "c": "13"}, flow=Flow(window_appends=1, append_entries=1))
    cluster["a"]._set_term_and_vote(3, None)
    cluster.connect_only("ab")
    cluster.elect("a", appends=False)["a"].broadcast()
    cluster.flush(lambda message: (4, NO_OP) not in message.get("entries", ()))
    assert (cluster.log("b"), cluster["a"].commit_index) == ("12", 1)
    cluster.connect_only("bc")
    assert cluster.elect("c").converges()
    assert cluster.log("a") == "135"


@pytest.mark.parametrize("seed", range(5))
def test_repeating_all_old_messages_in_any_order_moves_nothing_back(seed):
    cluster = ScriptedCluster(seed=seed)
    for name, group in (("a", "ab"), ("b", "bc"), ("c", "ac"), ("a", "abc")):
        for raft in cluster.nodes.values():
            raft.resign()
        cluster.connect_only(group)
        cluster.elect(name).write(name, 2)
    assert cluster.converges()

    def facts():
        return [(cluster.log(name), cluster[name].commit_index, cluster["a"].match_index(name)) for name in "abc"]

    before = facts()
    for item in cluster.random.sample(cluster.seen, len(cluster.seen)):
        cluster.deliver(*item)
        cluster.flush()
        assert facts() == before
    assert cluster.converges()
    assert not cluster["a"].snapshot_candidates()


def test_what_one_leader_verified_does_not_count_for_the_next():
    cluster = ScriptedCluster()
    cluster.deliver("b", "a", append(1, "", "111"))
    cluster.deliver("c", "a", append(2, "1", commit=4))
    assert cluster["a"].commit_index == 2


def test_a_leader_that_is_elected_again_forgets_what_its_followers_had():
    cluster = ScriptedCluster().elect("a").elect("b").elect("a", appends=False)
    assert cluster["a"].match_index("b") == cluster["a"].match_index("c") == 0


def test_a_rejection_acknowledges_nothing():
    cluster = ScriptedCluster(logs={"a": "12", "b": "11111"})
    cluster.connect_only("ab")
    cluster.elect("a", appends=False)["a"].broadcast()
    cluster.flush(lambda message: not message.get("ok"))
    assert (cluster["a"].match_index("b"), cluster["a"].commit_index) == (0, 1)


def test_a_new_leader_with_a_lower_commit_index_lowers_none():
    cluster = ScriptedCluster().elect("a")
    cluster.write("a")
    cluster.elect("b", appends=False).deliver("b", "a", append(2, "11", "2", cluster["b"].commit_index))
    assert cluster["b"].commit_index < cluster["a"].commit_index == 3


def test_entries_replaced_twice_before_one_write_are_stored_as_the_last_leader_sent_them():
    cluster = ScriptedCluster(logs={"a": "11"})
    cluster["a"].step("b", append(2, "1", "22"))
    cluster.deliver("c", "a", append(3, "1", "1"))
    assert cluster.log("a") == "11"
    assert cluster["a"].journal.durable_index == 3


def test_a_leader_may_crash_before_its_own_write():
    cluster = ScriptedCluster().elect("a")
    cluster["a"].propose(REGULAR)
    cluster["a"].broadcast()
    cluster.deliver("a", "b", cluster["a"].ready().messages[0][1])
    cluster.restart("a")
    cluster.connect_only("ac")
    assert cluster.elect("a").converges()
    assert cluster.log("b") == "12"


@pytest.mark.parametrize("lost", ["ac", "ca"])
def test_a_full_window_pauses_and_a_heartbeat_resumes(lost):
    cluster = ScriptedCluster(flow=Flow(window_appends=3, append_entries=3)).elect("a")
    cluster.cut, cluster.seen = {tuple(lost)}, []
    assert cluster.write("a", 9)
    assert sum(len(message.get("entries", ())) for _, to, message in cluster.seen if to == "c") == 3
    assert cluster.converges()


def test_a_restart_of_all_nodes_keeps_the_terms():
    cluster = ScriptedCluster().elect("a").elect("b").elect("c")
    for name in "abc":
        cluster.restart(name)
    cluster.connect_only("ac")
    cluster.elect("a").write("a")
    cluster.connect_only("bc")
    assert "b" not in cluster.elect("b").leaders
    assert cluster.converges()
    assert cluster.log("b").startswith("12344")


# Reads


def test_a_new_leader_serves_no_read_before_its_own_entry():
    assert not ScriptedCluster().elect("a").elect("b", appends=False)["b"].own_term_committed


@pytest.mark.parametrize("restarts", [False, True])
def test_old_responses_confirm_no_read(restarts):
    cluster = ScriptedCluster().elect("a")
    cluster.run(1)
    if restarts:
        cluster.restart("a")
        cluster.elect("a")
    cluster.wire = list(cluster.seen)
    cluster.flush()
    cluster.connect_only("bc")
    cluster.elect("b")["a"].broadcast()
    for sender, to, message in list(cluster.seen):
        if to == "a" and message["term"] <= cluster["a"].term:
            cluster.deliver(sender, to, message)
    assert not cluster.confirms_read("a")


# Members


@pytest.mark.parametrize("kind", ["add", "standby"])
def test_a_non_voter_replicates_but_neither_counts_nor_campaigns(kind):
    cluster = ScriptedCluster(empty="d").elect("a")
    assert cluster.change("a", kind, "d")
    assert cluster.change("a", "next")
    assert cluster.converges()
    assert "d" not in cluster["a"].voters
    cluster.connect_only("ad")
    assert not cluster.write("a")
    assert not cluster.confirms_read("a")
    cluster.deliver("a", "d", {"type": "timeout_now", "term": 1})
    cluster.connect_only("bcd")
    assert cluster.elect("d")["d"].term == 1


def test_one_voter_with_a_learner_reads_and_stays_leader_when_it_promotes():
    cluster = ScriptedCluster("a", "b").elect("a")
    assert cluster.change("a", "add", "b")
    assert cluster.confirms_read("a")
    assert cluster.change("a", "next")
    assert cluster.change("a", "next")
    assert cluster.converges()
    assert (cluster["a"].term, cluster["b"].voters) == (1, ("a", "b"))


def test_a_learner_that_missed_its_promotion_votes():
    cluster = ScriptedCluster("ab", "c").elect("a")
    assert cluster.change("a", "add", "c")
    assert cluster.change("a", "next")
    assert cluster.converges()
    cluster.connect_only("ab")
    assert cluster.change("a", "next")
    cluster.connect_only("bc")
    assert cluster.elect("b").write("b")


def test_an_isolated_leader_cannot_remove_its_way_to_a_majority():
    cluster = ScriptedCluster("abcde").elect("a")
    cluster.connect_only("bcde")
    assert [cluster.change("a", "remove", name) for name in "bcde"] == [True, False, False, False]
    assert not cluster.write("a")
    cluster.restart("a")
    assert cluster["a"].voters == tuple("acde")
    assert cluster.elect("b").converges()
    assert cluster["a"].voters == tuple("abcde")


def test_a_removal_commits_what_the_smaller_majority_has():
    cluster = ScriptedCluster("ab").elect("a")
    cluster.connect_only()
    assert not cluster.write("a")
    assert cluster.change("a", "remove", "b")
    assert cluster["a"].commit_index == 4


@pytest.mark.parametrize("kind", ["remove", "demote"])
def test_a_leader_that_leaves_finishes_the_change_without_counting_itself(kind):
    cluster = ScriptedCluster("ab").elect("a")
    cluster.connect_only()
    assert cluster.change("a", kind, "a")
    assert not cluster.write("a")
    cluster.restart("a")
    assert not cluster.elect("a").leaders
    assert cluster.converges()
    assert cluster.leaders == "b"


def test_a_removed_node_disturbs_nobody():
    cluster = ScriptedCluster().elect("a")
    cluster.change("a", "remove", "c")
    cluster.run(5)
    assert (cluster.leaders, cluster["a"].term) == ("a", 1)


# Snapshots


@pytest.mark.parametrize("kind", [None, "demote", "replace"])
def test_a_snapshot_replaces_the_log_and_an_uncommitted_configuration(kind):
    cluster = ScriptedCluster(flow=Flow(window_appends=3, append_entries=3)).elect("a")
    cluster.connect_only("bc")
    cluster.write("a", 20)
    cluster.change("a", "remove", "b")
    cluster.elect("b").write("b", 5)
    assert not kind or cluster.change("b", kind, "a")
    assert kind != "replace" or cluster.change("b", "next")
    cluster.compact("b")
    snapshot = snapshot_of(cluster["b"])
    cluster.write("b")
    assert not cluster.converges()
    assert cluster["b"].snapshot_candidates() == ["a"]
    install(cluster["a"], *snapshot)
    assert cluster["a"].configuration == cluster["b"].configuration
    assert cluster.converges()
    assert not cluster["b"].snapshot_candidates()


def test_a_learner_is_promoted_after_a_snapshot_alone():
    cluster = ScriptedCluster(empty="d").elect("a")
    cluster.connect_only("abc")
    assert cluster.change("a", "add", "d")
    assert cluster.change("a", "next")
    cluster.compact("a")
    assert not cluster.converges()
    install(cluster["d"], *snapshot_of(cluster["a"]))
    assert cluster.converges()
    assert cluster.change("a", "next")
    assert "d" in cluster["d"].voters


# Transfers


@pytest.mark.parametrize("target", "adz")
def test_a_transfer_to_itself_a_standby_or_a_stranger_does_nothing(target):
    cluster = ScriptedCluster(empty="d").elect("a")
    cluster.change("a", "standby", "d")
    cluster["a"].transfer(target)
    assert cluster.write("a")


def test_a_transfer_blocks_changes_and_ends_in_time_although_it_is_repeated():
    cluster = ScriptedCluster().elect("a")
    cluster.connect_only("ab")
    for _ in range(2):
        cluster["a"].transfer("c")
        assert not cluster["a"].accepts_proposals
        assert not cluster.change("a", "remove", "c")
        cluster.run(0.35)
    assert cluster.write("a")


def test_a_transfer_ends_with_the_term():
    cluster = ScriptedCluster().elect("a")
    cluster.connect_only("ab")
    cluster["a"].transfer("c")
    cluster["b"].take_over()
    cluster.flush()
    cluster["b"].transfer("a")
    cluster.flush()
    assert cluster.write("a")
