"""Unmodified pysyncobj is an independent oracle: in the same state, it must decide on a message as raftq does.

The two differ in one rule. pysyncobj truncates its log after the entries of each AppendEntries, whereas Raft and raftq
truncate only at a conflict.
"""

from itertools import product

import pysyncobj
import pytest
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftq.replication.raft.journal import NO_OP
from tests.replication.explorer.scripted_cluster import LOGS, ScriptedCluster, all_appends, append, vote_request

pytestmark = pytest.mark.slow


class Oracle(Transport):
    def __init__(self, log, term, vote=None, others="b"):
        super().__init__(None, None, [])
        self._sent, settings = [], pysyncobj.SyncObjConf(autoTick=False, leaderFallbackTimeout=float("inf"))
        self.node = pysyncobj.SyncObj(Node("a"), list(map(Node, others)), settings, transport=self)
        for index, entry_term in enumerate(log, 2):
            self.node._SyncObj__raftLog.add(NO_OP, index, int(entry_term))
        self.node._SyncObj__setCurrentTerm(term, vote)

    def send(self, _node, message):
        self._sent.append(message)

    def deliver(self, sender, kind, **fields):
        self._onMessageReceived(Node(sender), {"type": kind, **fields})
        return self._sent

    def log(self):
        return "".join(str(term) for _, _, term in self.node._SyncObj__raftLog[1:])


def test_both_grant_the_same_votes():
    for own, other, term, vote in product(LOGS, LOGS, (3, 4, 5), (None, "c")):
        cluster, oracle, request = (
            ScriptedCluster("a", logs={"a": own}),
            Oracle(own, 4, vote),
            vote_request(term, other),
        )
        cluster["a"]._set_term_and_vote(4, vote)
        last = {"last_log_term": request["last_term"], "last_log_index": request["last_index"]}
        theirs = oracle.deliver("b", "request_vote", term=term, **last)
        [ours] = cluster.deliver("b", "a", request)
        assert (ours["granted"], cluster["a"].term) == (bool(theirs), oracle.node._getTerm())


def test_both_accept_the_same_entries_but_only_pysyncobj_truncates_without_a_conflict():
    for own, before, entries in all_appends():
        cluster, oracle, message = ScriptedCluster("ab", logs={"a": own}), Oracle(own, 3), append(3, before, entries, 9)
        numbered = [(NO_OP, index, int(term)) for index, term in enumerate(entries, len(before) + 2)]
        previous = {"prevLogIdx": message["prev_index"], "prevLogTerm": message["prev_term"]}
        [theirs] = oracle.deliver("b", "append_entries", term=3, commit_index=9, entries=numbered, **previous)
        [ours] = cluster.deliver("b", "a", message)
        assert (ours["ok"], cluster["a"].commit_index) == (theirs["success"], oracle.node.raftCommitIndex)
        assert not ours["ok"] or ours["match"] == theirs["next_node_idx"] - 1
        if own.startswith(before + entries):
            assert (cluster.log("a"), oracle.log()) == (own, before + entries)
        else:
            assert cluster.log("a") == oracle.log()


@pytest.mark.parametrize("others", ["b", "bc", "bcd", "bcde"])
def test_both_commit_the_same_index(others):
    for matches in product((1, 2, 3), repeat=len(others)):
        cluster = ScriptedCluster("a" + others, logs={"a": "1"}).elect("a", appends=False)
        oracle = Oracle("1", 2, "a", others)
        oracle.node._SyncObj__onBecomeLeader()
        for name, match in zip(others, matches, strict=True):
            oracle.deliver(name, "next_node_idx", next_node_idx=match + 1, success=True, reset=False)
            response = {"type": "append_answer", "term": 2, "round": 1, "ok": True, "match": match, "applied": 0}
            cluster.deliver(name, "a", response)
        oracle.node.doTick()
        assert cluster["a"].commit_index == oracle.node.raftCommitIndex
