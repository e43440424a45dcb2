"""Rules about pauses by operators, and about ticks that send nothing."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from msgspec.structs import replace

from raftq.queues.commands import (
    DefineQueue,
    DefineSchedule,
    DefineScheduleWithRepeat,
    PauseQueue,
    PauseSchedule,
    QueueSettings,
    ResumeSchedule,
    Schedule,
    Tick,
)
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES, small

VERSIONS = st.sampled_from([PauseQueue.since - 1, PauseQueue.since, PauseQueue.since])
ACTIONS = ["pause", "pause", "resume", "define", "define", "define paused"]


class PauseRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(version=VERSIONS, queue=QUEUES, actions=st.lists(st.sampled_from(ACTIONS), min_size=1, max_size=4))
    def queue_is_paused_and_defined(self: Any, version: int, queue: str, actions: list[str]) -> None:
        self.do(SetVersion(version))
        for action in actions:
            if action == "pause":
                self.do(PauseQueue(queue, QueueSettings(paused=True), False, ["paused"]))
            elif action == "resume":
                self.do(DefineQueue(queue, QueueSettings(), False, ["paused"]))
            else:
                self.do(DefineQueue(queue, QueueSettings(paused=action == "define paused")))

    @rule(
        version=VERSIONS,
        repeat=st.sampled_from([None, 1, 2]),
        actions=st.lists(st.sampled_from([*ACTIONS, "resume other times", "tick", "tick", "tick"]), max_size=6),
    )
    def schedule_is_paused_and_defined(self: Any, version: int, repeat: int | None, actions: list[str]) -> None:
        self.do(SetVersion(version))
        name, now_ms = "default/s", self.clocks.wall_ms
        part = replace(small(b"tick", 1)[0], dedup_ids=[PREFIXES["done"] + name])
        given = Schedule(None, "UTC", 100, "default/b", None, part)
        for action in ["define", *actions]:
            if action == "pause":
                self.do(PauseSchedule(name))
            elif action.startswith("resume"):
                self.do(ResumeSchedule(name, (None, "UTC", 100 if action == "resume" else 200), now_ms + 100))
            elif action == "tick":
                due_ms = self.model.schedules[name][1].next_ms or 1
                self.do(Tick(name, due_ms, due_ms + 100, due_ms))
            else:
                fields = name, replace(given, paused=action == "define paused"), now_ms
                self.do(DefineSchedule(*fields) if repeat is None else DefineScheduleWithRepeat(*fields, repeat))
