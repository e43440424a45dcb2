"""The leader tracks how long a member has had a health problem. A member that is catching up is not reported."""

from types import SimpleNamespace
from typing import Any

from raftq.replication.members.member_health import MemberHealth


class Leader:
    """The leader "a" with the follower "b"."""

    def __init__(self) -> None:
        self.now, self.last, self.match, self.applied = 0.0, 0, 0, 0
        self.reachable, self.loads = True, False
        self.disks = SimpleNamespace(near_reserve={}, low_nodes=list, shortage=lambda _node: "little room")
        self.clocks = {"a": 0.0, "b": 0.0}
        raft: Any = SimpleNamespace(id="a", others=["b"], standbys=(), match_index=lambda _node: self.match)
        raft.applied_index_of = lambda _node: self.applied
        raft.configuration = SimpleNamespace(members=["a", "b"])
        raft.journal = self.raft = raft
        silence: Any = SimpleNamespace(reachable=lambda _node: self.reachable)
        clock: Any = SimpleNamespace(offset_of=self.clocks.get, offset_ms=0.0, jump=SimpleNamespace(ms=0))
        disks: Any = self.disks
        latency: Any = SimpleNamespace(slow_voters=dict)
        self.troubles = MemberHealth(raft, silence, disks, latency, clock, lambda _node: self.loads)

    def run(self, seconds: int, *, come: int = 100, taken: int = 100, applied: int = 100) -> dict[str, float]:
        """Let entries come each second. The follower takes and applies some. Return the troubles and their seconds."""
        for _ in range(seconds):
            self.now += 1
            self.last += come
            self.raft.last_index = self.raft.commit_index = self.last
            self.match = min(self.match + taken, self.last)
            self.applied = min(self.applied + applied, self.match)
            self.troubles.update(self.now, 0)
        return {trouble.kind: trouble.seconds for trouble in self.troubles.problems}


def lag(found: dict[str, float]) -> float:
    return found.get("lag", 0.0)


def test_a_follower_that_keeps_up_or_is_a_little_behind_does_not_lag() -> None:
    leader = Leader()
    leader.last = 500
    assert max(lag(leader.run(1)) for _ in range(300)) < 10


def test_a_follower_that_falls_behind_lags() -> None:
    leader = Leader()
    leader.run(10)
    assert 110 <= lag(leader.run(120, taken=0)) <= 120
    assert lag(leader.run(60, taken=50)) >= 170


def test_a_follower_that_has_all_entries_but_does_not_apply_them_in_time_lags() -> None:
    leader = Leader()
    leader.run(10)
    assert lag(leader.run(120, applied=50)) >= 100
    assert leader.run(20, come=0, applied=1000) == {}


def test_a_follower_that_catches_up_after_a_restart_does_not_lag() -> None:
    leader = Leader()
    leader.run(10)
    leader.reachable = False
    assert leader.run(600, taken=0) == {}
    leader.reachable = True
    found = [leader.run(1, taken=150, applied=150) for _ in range(1000)]
    assert max(map(lag, found)) <= 1
    assert found[-1]["behind"] > 900
    assert "behind" not in leader.run(300, taken=150, applied=150)


def test_a_follower_that_loads_a_snapshot_does_not_lag() -> None:
    leader = Leader()
    leader.loads = True
    assert lag(leader.run(300, taken=0)) <= 1


def test_troubles_have_the_time_since_they_began_and_end_with_their_cause() -> None:
    leader = Leader()
    leader.clocks["b"] = 1500.0
    leader.disks.near_reserve["b"] = 1 << 20
    assert leader.run(11) == {"clock": 10, "disk-near": 10}
    leader.clocks["b"] = 0.0
    assert leader.run(1) == {"disk-near": 11}
    leader.disks.low_nodes = lambda: ["b"]
    assert leader.run(1) == {"disk-low": 0}


def test_a_new_leader_counts_from_its_election() -> None:
    leader = Leader()
    leader.clocks["b"] = 1500.0
    leader.run(100)
    leader.troubles.reset()
    assert leader.troubles.problems == []
    assert leader.run(1) == {"clock": 0}
