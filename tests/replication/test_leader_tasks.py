"""When the leader polls its state machine for due commands."""

from typing import Any

import msgspec
import pytest

from raftq.replication.entries import Clocks
from raftq.replication.leader_tasks import NEVER, LeaderTasks
from raftq.replication.state_machine import DueWork, RewritePace, StateMachine
from tests.replication.helpers import enter, proposals


class Step(msgspec.Struct, array_like=True, tag=1):
    pass


class Machine(StateMachine[None]):
    answer = DueWork()
    asked = 0

    def due(self, clocks: Clocks, *, has_room: bool, pace: RewritePace = "full") -> DueWork:
        self.asked += 1
        return self.answer


class Scene:
    def __init__(self) -> None:
        self.machine = Machine()
        self.proposals = proposals()
        disks: Any = type("Disks", (), {"low_nodes": lambda _: [], "rewrite_pace": lambda _: "full"})()
        self.agenda = LeaderTasks(self.proposals._config, lambda: 100.0, disks, self.proposals)

    def look(self, answer: DueWork, ahead_ms: int = 0) -> float:
        self.machine.answer = answer
        self.agenda.poll(self.machine, Clocks(5_000, 9_000), ahead_ms)
        return self.agenda.next_poll_at


def test_the_next_question_comes_when_the_commands_of_the_last_one_are_applied() -> None:
    scene = Scene()
    assert scene.look(DueWork([Step(), Step()])) == NEVER
    assert len(enter(scene.proposals, 1)) == 2
    scene.agenda.on_applied()
    assert scene.look(DueWork([Step()])) == NEVER
    assert scene.machine.asked == 1
    scene.agenda.on_applied()
    assert scene.agenda.next_poll_at <= 100.0
    scene.look(DueWork())
    assert scene.machine.asked == 2


def test_a_new_leader_asks_although_commands_of_its_last_term_were_lost() -> None:
    scene = Scene()
    scene.look(DueWork([Step()]))
    scene.agenda.reset()
    scene.look(DueWork())
    assert scene.machine.asked == 2


@pytest.mark.parametrize(
    ("answer", "at"),
    [
        (DueWork(), NEVER),
        (DueWork(lease_ms=6_000), 101.0),
        (DueWork(wall_ms=9_500), 100.5),
        (DueWork((), 6_000, 9_500), 100.5),
    ],
)
def test_the_next_question_comes_when_something_can_be_due(answer: DueWork, at: float) -> None:
    assert Scene().look(answer) == at


def test_wall_time_at_half_speed_takes_up_to_twice_as_long() -> None:
    assert Scene().look(DueWork(wall_ms=9_500), ahead_ms=100) == 100.6
    assert Scene().look(DueWork(wall_ms=9_500), ahead_ms=10_000) == 101.0
