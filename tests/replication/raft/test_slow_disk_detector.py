"""When a leader with a slow disk steps down. Times are in seconds; a log write may take 2."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftq.replication.raft.slow_disk_detector import SlowDiskDetector

LED_FROM = 100.0
OTHERS = ("b", "c")


class Leader:
    """A leader "a" of three nodes, whose log has 5 entries."""

    def __init__(self) -> None:
        journal = SimpleNamespace(last_index=5, durable_index=5)
        self.journal, self.matches = journal, dict.fromkeys(OTHERS, 5)
        raft: Any = SimpleNamespace(
            id="a", term=3, voters=("a", "b", "c"), journal=journal, match_index=self.matches.get, majority=lambda: 2
        )
        self.commits = SlowDiskDetector(raft, 2.0)
        self.commits.on_elected(LED_FROM)

    def begin(self, now: float, entries: int = 1) -> None:
        self.journal.last_index += entries
        self.commits.on_write_start(now)

    def end(self, now: float) -> None:
        self.journal.durable_index = self.journal.last_index
        self.matches.update(dict.fromkeys(OTHERS, self.journal.last_index))
        self.commits.on_write_end(now)

    def look(self, now: float, *having: str) -> tuple[bool, str | None]:
        """having: the nodes whose answers have arrived."""
        answer = {"type": "append_answer", "term": 3, "ok": True, "match": self.journal.last_index}
        return self.commits.too_slow(now, [(node, answer) for node in having])


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_it_hands_over_after_1_2_seconds_if_the_others_are_faster(leader: Leader) -> None:
    leader.begin(110.0)
    assert leader.look(111.1, *OTHERS) == (False, None)
    assert leader.look(111.3, "b") == (False, None)
    assert leader.look(111.3, *OTHERS) == (False, None), "c was slow a moment ago"


def test_slow_commits_that_follow_each_other_count_together(leader: Leader) -> None:
    leader.begin(110.0, entries=0)
    assert leader.look(111.9) == (False, None), "there is nothing to compare"
    leader.end(111.9)
    leader.begin(111.9)
    assert leader.look(111.91) == (False, None)
    assert leader.look(111.92, *OTHERS) == (True, "c")


def test_a_short_commit_ends_a_series(leader: Leader) -> None:
    for begun in (110.0, 111.0):
        leader.begin(begun)
        leader.end(begun + 0.9)
    leader.begin(112.0)
    leader.end(112.1)
    leader.begin(112.2)
    assert leader.look(113.3, *OTHERS) == (False, None)
    assert leader.look(113.5, *OTHERS) == (True, "c")


def test_a_node_that_was_slow_is_not_faster(leader: Leader) -> None:
    leader.begin(110.0)
    assert leader.look(110.6, "b") == (False, None)
    leader.end(110.7)
    leader.begin(110.7)
    assert leader.look(111.5, *OTHERS) == (False, None)
    leader.end(111.6)
    leader.begin(116.0)
    assert leader.look(117.5, *OTHERS) == (True, "c")


def test_a_new_leader_does_not_know_who_is_faster(leader: Leader) -> None:
    leader.commits.on_elected(109.0)
    leader.begin(110.0)
    assert leader.look(111.9, *OTHERS) == (False, None)


@pytest.mark.parametrize(("having", "successor"), [((), None), (("b",), None), (OTHERS, "c")])
def test_after_2_seconds_it_stops_in_any_case(leader: Leader, having: tuple[str, ...], successor: str | None) -> None:
    leader.commits.on_elected(109.0)
    leader.begin(110.0)
    assert leader.look(112.1, *having) == (True, successor)
