"""Rules about pauses by operators and workers, and about ticks that send nothing."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule
from msgspec.structs import replace

from raftq.queues.commands import (
    DefineQueue,
    DefineSchedule,
    DefineScheduleWithRepeat,
    Enqueue,
    Expire,
    PauseQueue,
    PauseQueueBy,
    PauseSchedule,
    QueueSettings,
    ReleaseAndPause,
    ResumeSchedule,
    Schedule,
    Slots,
    Tick,
    Transact,
)
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES, REQUESTS, small

VERSIONS = st.sampled_from([PauseQueue.since - 1, PauseQueue.since, PauseQueue.since])
ACTIONS = ["pause", "pause", "resume", "define", "define", "define paused"]
TIMED_ACTIONS = [*ACTIONS[1:], "pause by", "pause for", "pause for", *["release"] * 4, "transact", *["wait"] * 3]
PAUSE_MS = st.sampled_from([0, 1, 500, 500, 1_000, 2_000, 86_400_000])


class PauseRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(version=VERSIONS, queue=QUEUES, actions=st.lists(st.sampled_from(ACTIONS), min_size=1, max_size=4))
    def queue_is_paused_and_defined(self: Any, version: int, queue: str, actions: list[str]) -> None:
        self.do(SetVersion(version))
        for action in actions:
            self.pause_resume_or_define(queue, action)

    def pause_resume_or_define(self: Any, queue: str, action: str) -> None:
        if action == "pause":
            self.do(PauseQueue(queue, QueueSettings(paused=True), False, ["paused"]))
        elif action == "resume":
            self.do(DefineQueue(queue, QueueSettings(), False, ["paused"]))
        else:
            self.do(DefineQueue(queue, QueueSettings(paused=action == "define paused")))

    @rule(queue=QUEUES, steps=st.lists(st.tuples(st.sampled_from(TIMED_ACTIONS), PAUSE_MS), min_size=2, max_size=6))
    def queue_is_paused_for_a_time(self: Any, queue: str, steps: list[tuple[str, int]]) -> None:
        self.do(SetVersion(ReleaseAndPause.since))
        self.pause_resume_or_define(queue, "resume")
        self.do(Enqueue(queue, small(b"throttled", 4)))
        self.lease(queue, 4, 3_000, None, 8 << 20, False)
        for slot, (action, ms) in enumerate(steps):
            if action in ("pause by", "pause for"):
                duration_ms = ms if action == "pause for" else None
                self.do(PauseQueueBy(queue, QueueSettings(paused=True), False, ["paused"], None, "ops", duration_ms))
            elif action in ("release", "transact") and self.leases:
                key, number, lease_id, _ = self.leases[-1]
                release = ReleaseAndPause(key, number, [Slots(lease_id, [slot])], pause_ms=ms)
                self.do(release if action == "release" else Transact(key.partition("/")[0], [release]))
            elif action == "wait":
                self.end_entry()
                self.clocks = self.clocks._replace(wall_ms=self.clocks.wall_ms + min(ms, 2_000))
                self.do(Expire())
            else:
                self.pause_resume_or_define(queue, action)
            self.end_entry()
            for key, expected in self.model.queues.items():
                assert self.leader.machine.view().pause(key) == expected.pause

    @precondition(lambda self: self.leases and self.model.version >= ReleaseAndPause.since - 1)
    @rule(data=st.data(), request=REQUESTS, delay_ms=st.sampled_from([0, 0, 500]), pause_ms=PAUSE_MS)
    def release_and_pause(self: Any, data: st.DataObject, request: Any, delay_ms: int, pause_ms: int) -> None:
        self.do(ReleaseAndPause(*self.receipts(data), request, delay_ms, pause_ms))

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
