"""Rules about pauses by operators and workers, and about ticks that send nothing."""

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
    PauseGroup,
    PauseQueue,
    PauseQueueBy,
    PauseSchedule,
    PurgeQueue,
    QueueSettings,
    Release,
    ReleaseAndPause,
    ResumeSchedule,
    Schedule,
    Slots,
    Tick,
    Transact,
)
from raftq.queues.features.groups.group_pauses import Stop
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES, REQUESTS, small

VERSIONS = st.sampled_from([PauseQueue.since - 1, PauseQueue.since, PauseQueue.since])
ACTIONS = ["pause", "pause", "resume", "define", "define", "define paused"]
TIMED_ACTIONS = [*ACTIONS[1:], "pause by", "pause for", "pause for", *["release"] * 4, "transact", *["wait"] * 3]
PAUSE_MS = st.sampled_from([0, 1, 500, 500, 1_000, 2_000, 86_400_000])
GROUP_ACTIONS = st.sampled_from(["pause", "extend", "extend", "resume", "wait", "wait", "release", "lease"])
GROUP_STEPS = st.tuples(GROUP_ACTIONS, st.sampled_from("aab"), st.none() | PAUSE_MS)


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

    @rule(queue=QUEUES, limit=st.sampled_from([1, 2, None]), steps=st.lists(GROUP_STEPS, min_size=2, max_size=6))
    def group_is_paused(self: Any, queue: str, limit: int | None, steps: list[tuple[str, str, int | None]]) -> None:
        self.do(SetVersion(PauseGroup.since))
        self.do(PurgeQueue(queue))
        self.do(DefineQueue(queue, QueueSettings(max_leased_per_group=limit)))
        for group, count in ((b"a", 3), (b"b", 2)):
            self.do(Enqueue(queue, small(b"throttled", count, group)))
        self.lease(queue, 1, 3_000, None, 8 << 20, False)
        for action, group, ms in steps:
            key, number, lease_id, _ = self.leases[-1] if self.leases else (queue, 0, 0, 0)
            if action == "wait":
                self.end_entry()
                self.clocks = self.clocks._replace(wall_ms=self.clocks.wall_ms + min(ms or 0, 2_000))
                self.do(Expire())
            elif action == "release":
                self.do(Release(key, number, [Slots(lease_id, [0])]))
            elif action == "lease":
                self.lease(queue, 2, 3_000, None, 8 << 20, False)
            else:
                self.do(PauseGroup(key, group, action, ms, "ops", number, [Slots(lease_id, [0])]))
            self.end_entry()
            for name, expected in self.model.queues.items():
                if expected.settings.max_leased_per_group is not None:
                    assert self.leader.machine.view().paused_groups(name, 10) == _pauses_and_stops(expected)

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


def _pauses_and_stops(queue: Any) -> dict[str, Any]:
    """A stopped group is listed with its first stop, even if it is also paused."""
    firsts = {group: stops[min(stops)] for group, stops in queue.stops.items()}
    stops = {
        group: Stop(is_by_worker=True, since_ms=first.since_ms, failed=first.position)
        for group, first in firsts.items()
    }
    return {**queue.group_pauses, **stops}
