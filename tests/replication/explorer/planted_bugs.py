"""Deliberate bugs that need a rare order of events, each with a test that must notice it: `make planted-bugs`.

The bugs that the simulator must find are in `chaos/simulation/mutations.py`. Like that module, this one imports none of
the engine's code.
"""

import io
import multiprocessing
import sys
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from raftq.chaos.simulation import import_hook
from raftq.chaos.simulation.mutations import Edit, edit_transformers


def _edit(module, old, new):
    return Edit(f"replication.raft.{module}", old, new)


def _search(world):
    return f"test_search.py::test_no_state_is_unsafe_or_stuck[{world}]"


def _scenario(name):
    return f"test_scenarios.py::test_{name}"


#: Name -> (test, edits...).
BUGS = {
    "change-before-the-own-term": (
        "../raft/test_membership.py::test_a_new_leader_changes_no_members_before_its_term_is_committed",
        _edit("leader", "if not self.own_term_committed or self.memberships", "if self.memberships"),
    ),
    "verified-index-survives-the-term": (
        _scenario("what_one_leader_verified_does_not_count_for_the_next"),
        _edit("state", "            self._leader_commit = self._verified_index = 0\n", ""),
    ),
    "count-a-vote-of-an-earlier-term": (
        _scenario("a_pre_vote_or_an_old_vote_is_no_vote"),
        _edit("elections", ' or message["asked"] != self.term:', ":"),
    ),
    "match-survives-a-re-election": (
        _scenario("a_leader_that_is_elected_again_forgets_what_its_followers_had"),
        _edit("leader", "{node: Progress(now,", "{node: self._progress.get(node) or Progress(now,"),
    ),
    "store-a-vote-only-with-a-new-term": (
        _search("restarts"),
        _edit(
            "journal",
            "self.term = term\n            self.vote = vote\n            self._vote_dirty = True",
            "self._vote_dirty |= term > self.term\n            self.term = term\n            self.vote = vote",
        ),
    ),
    "a-non-voter-confirms-reads": (
        _search("standby"),
        _edit("leader", ".round for voter in self.voters]", ".round for voter in self.configuration.members]"),
    ),
    "acknowledge-the-whole-log": (
        _scenario("a_follower_checks_truncates_and_commits_by_the_rules"),
        _edit("follower", "ok=True, match=verified", "ok=True, match=self.journal.last_index"),
    ),
    "restart-forgets-an-uncommitted-configuration": (
        _scenario("an_isolated_leader_cannot_remove_its_way_to_a_majority"),
        _edit("state", "== CONFIGURATION:", "== CONFIGURATION and index <= self.commit_index:"),
    ),
    "a-longer-log-beats-a-later-term": (
        "test_against_pysyncobj.py::test_both_grant_the_same_votes",
        _edit("elections", ">= mine", '>= mine or message["last_index"] > mine[1]'),
    ),
    "a-removed-candidate-counts-itself": (
        _scenario("a_leader_that_leaves_finishes_the_change_without_counting_itself"),
        _edit("elections", "if node not in self.voters:", "if node not in (*self.voters, self.id):"),
        _edit("elections", "and node in self.voters:", "and node in (*self.voters, self.id):"),
    ),
}


def is_noticed(name):
    """Plant the bug in this process, and return whether its test fails. A crash on a renamed name does not count."""
    test, *edits = BUGS[name]
    import_hook.install(edit_transformers(edits))
    options = ["-m", "", "--tb=line", "-p", "no:cacheprovider", "-W", "ignore::pytest.PytestAssertRewriteWarning"]
    with redirect_stdout(io.StringIO()) as output:
        code = pytest.main([*options, f"{Path(__file__).parent}/{test}"])
    is_outdated = any(error in output.getvalue() for error in ("AttributeError", "NameError", "TypeError"))
    return code == pytest.ExitCode.TESTS_FAILED and not is_outdated


def main(part=""):
    names, missed = [name for name in BUGS if part in name], 0
    with multiprocessing.get_context("spawn").Pool(maxtasksperchild=1) as pool:
        for name, noticed in zip(names, pool.imap(is_noticed, names), strict=True):
            print(f"{'ok    ' if noticed else 'MISSED'} {name}: {BUGS[name][0]}", flush=True)
            missed += not noticed
    sys.exit(missed > 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
