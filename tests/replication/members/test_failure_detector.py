"""The failure detector finds members that hang, and never suspects a healthy member."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftq.replication.members.failure_detector import SILENT_SECONDS, UPDATE_SECONDS, FailureDetector


class Node:
    """The node "a" of three, with a clock of its own."""

    def __init__(self, leader: str | None) -> None:
        self.raft = SimpleNamespace(id="a", voters=("a", "b", "c"), others=["b", "c"], contact=lambda _node: None)
        self.raft.is_voter = True
        self.raft.has_active_leader = lambda: self.raft.leader is not None
        self.follow(leader)
        self.connected = {"b", "c"}
        self.silence = FailureDetector(cast("Any", self.raft), lambda node: node in self.connected)
        self.now = 1000.0
        self.silence.update(self.now)

    def follow(self, leader: str | None) -> None:
        self.raft.leader, self.raft.is_leader = leader, leader == "a"

    def run(self, seconds: float, *heard: str) -> None:
        """Let time pass, in which the nodes `heard` speak."""
        for _ in range(round(seconds / UPDATE_SECONDS)):
            for node in heard:
                self.silence.on_bytes(node)
            self.now += UPDATE_SECONDS
            self.silence.update(self.now)

    def unreachable(self) -> list[str]:
        return [node for node in self.raft.others if not self.silence.reachable(node)]


def test_a_leader_misses_a_follower_after_three_seconds_and_finds_it_at_once() -> None:
    node = Node("a")
    node.run(SILENT_SECONDS - 0.5, "b")
    assert node.unreachable() == []
    node.run(1, "b")
    assert node.unreachable() == ["c"]
    assert node.silence.silent_seconds("c") == pytest.approx(SILENT_SECONDS + 0.5)
    node.silence.on_bytes("c")
    assert node.unreachable() == []
    assert node.silence.silent_seconds("c") == 0


def test_a_follower_misses_its_leader() -> None:
    node = Node("b")
    node.run(SILENT_SECONDS + 1)
    assert node.unreachable() == ["b"]


def test_a_follower_does_not_miss_another_one_which_has_no_reason_to_speak() -> None:
    """Followers exchange nothing, and an older leader says nothing of them."""
    node = Node("b")
    node.run(60, "b")
    assert node.unreachable() == []
    node.silence.on_append({})
    node.run(60, "b")
    assert node.unreachable() == []


def test_a_follower_believes_its_leader_about_the_others() -> None:
    leader, follower = Node("a"), Node("b")
    leader.run(10, "c")
    assert leader.silence.append_fields == {"silent": {"b": 10_000}}
    follower.silence.on_append({"silent": {"c": 10_000}})
    follower.run(UPDATE_SECONDS, "b")
    assert follower.unreachable() == ["c"]
    assert follower.silence.silent_seconds("c") == pytest.approx(10, abs=UPDATE_SECONDS)
    follower.silence.on_append({})
    follower.run(UPDATE_SECONDS, "b")
    assert follower.unreachable() == []


def test_a_node_that_the_leader_does_not_hear_is_reachable_for_one_that_does() -> None:
    node = Node("b")
    node.silence.on_append({"silent": {"c": 10_000}})
    node.run(10, "b", "c")
    assert node.unreachable() == []


def test_a_new_leader_still_knows_when_the_silence_began() -> None:
    node = Node("b")
    node.silence.on_append({"silent": {"c": 20_000}})
    node.run(1, "b")
    node.follow(None)
    node.run(1, "b")
    node.follow("a")
    node.run(1, "b")
    assert node.unreachable() == ["c"]
    assert node.silence.silent_seconds("c") == pytest.approx(22, abs=2 * UPDATE_SECONDS)


def test_a_new_leader_gives_a_follower_time_to_speak() -> None:
    node = Node("b")
    node.run(60, "b")
    node.follow("a")
    node.run(SILENT_SECONDS - 0.5, "b")
    assert node.unreachable() == []


def test_without_a_leader_every_voter_must_speak() -> None:
    node = Node(None)
    node.raft.others.append("learner")
    node.connected.add("learner")
    node.run(SILENT_SECONDS + 1, "b")
    assert node.unreachable() == ["c"]


def test_a_pause_of_this_node_is_not_the_silence_of_the_others() -> None:
    node = Node("a")
    node.run(1, "b", "c")
    node.now += 60
    assert node.unreachable() == []
    node.silence.update(node.now)
    assert node.unreachable() == []


def test_a_node_whose_connection_is_closed_is_unreachable_at_once() -> None:
    node = Node("b")
    node.run(1, "b")
    node.connected.remove("c")
    assert node.unreachable() == ["c"]
    node.run(12, "b")
    assert node.silence.silent_seconds("c") == pytest.approx(12, abs=UPDATE_SECONDS)
