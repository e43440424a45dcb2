"""A leader notices slow commits, and still knows of them after an election."""

from types import SimpleNamespace

from raftq.replication.commit_latency import CommitLatency
from raftq.replication.replica import CommitWait


class Leader:
    def __init__(self):
        self.is_leader = True
        self.term = 1
        self.voters = ["a", "b"]
        self.commit_index = 0
        self.journal = SimpleNamespace(last_index=0)
        self.latency = CommitLatency(self)

    def match_index(self, node):
        return self.journal.last_index if node == "a" else self.commit_index

    def run(self, seconds, *, commit_seconds):
        """Append an entry each second, and return the report at the end."""
        for _ in range(seconds):
            self.journal.last_index += 1
            self.commit_index = max(self.commit_index, self.journal.last_index - commit_seconds)
            self.latency.update(self.journal.last_index)
        return self.latency.longest_wait()


def test_slow_commits_are_reported_while_they_last():
    leader = Leader()
    assert leader.run(30, commit_seconds=1) is None
    assert leader.run(4, commit_seconds=9) is None
    assert leader.run(10, commit_seconds=9) == CommitWait(8, ["b"])
    assert leader.run(26, commit_seconds=0) is None


def test_a_deposed_leader_remembers_its_waits_for_a_while_and_adds_none():
    leader = Leader()
    wait = leader.run(10, commit_seconds=99)
    leader.is_leader = False
    assert leader.run(10, commit_seconds=99) == wait == CommitWait(9, ["b"])
    assert leader.run(20, commit_seconds=99) is None
