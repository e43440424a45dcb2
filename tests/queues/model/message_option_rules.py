"""Rules about messages with an end of their own, and with a dedup id that they hold."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from msgspec.structs import replace

from raftq.queues import message_format, versions
from raftq.queues.commands import (
    Ack,
    AppliedOption,
    CopiedProgress,
    EnqueuePart,
    EnqueueWithOptions,
    Nack,
    PublishWithOptions,
    Reject,
    Release,
    ReleaseWithReason,
    Slots,
    Transact,
)
from raftq.queues.features.message_ttl import Expires
from raftq.queues.features.unique_jobs import PREFIXES, HoldsId
from raftq.replication.commands import SetVersion
from tests.queues.model.batch_rules import raw
from tests.queues.model.strategies import QUEUES, TOPICS, parts, small

ENDS = st.sampled_from([1, 500, 500, 1_000, 3_000, 0])
UNTIL = st.sampled_from([*PREFIXES])
#: What happens between two enqueues with the same id.
STEPS = st.lists(
    st.sampled_from(["lease", "lease", "wait", "delay", "transact", Ack, Nack, Release, Reject]), min_size=1, max_size=8
)


def held(given: list[EnqueuePart], until: Any) -> list[EnqueuePart]:
    """Return the parts with ids that their messages hold. Such messages have no replace key."""
    return [
        replace(
            part, dedup_ids=[one and PREFIXES[until] + one for one in part.dedup_ids or []] or None, replace_keys=None
        )
        for part in given
    ]


class OptionRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`, `lease` and what else `test_model` uses."""

    @precondition(lambda self: self.model.version >= EnqueueWithOptions.since)
    @rule(queue=QUEUES, given=parts(), until=UNTIL, after_ms=st.one_of(st.none(), ENDS), data=st.data())
    def enqueue_what_expires(
        self, queue: str, given: list[EnqueuePart], until: str, after_ms: int | None, data: st.DataObject
    ) -> None:
        """Some of the messages expire, and all hold their ids."""
        options = [AppliedOption(raw(HoldsId()))]
        if after_ms is not None:
            count = sum(len(message_format.unpack(part.blob)) for part in given)
            some = st.lists(st.integers(0, count - 1), unique=True, min_size=1)
            options.append(AppliedOption(raw(Expires(after_ms)), data.draw(st.one_of(st.none(), some))))
        elif self.model.version >= CopiedProgress.since:
            options.append(AppliedOption(raw(CopiedProgress(b"7")), [0]))
        command = EnqueueWithOptions(queue, held(given, until), options=options)
        self.do(Transact(queue.partition("/")[0], [command]) if data.draw(st.booleans()) else command)

    @precondition(lambda self: self.model.version >= EnqueueWithOptions.since - 1)
    @rule(topic=TOPICS, given=parts(), until=UNTIL, after_ms=ENDS, some=st.sampled_from([None, [0]]))
    def publish_what_expires(
        self, topic: str, given: list[EnqueuePart], until: str, after_ms: int, some: list[int] | None
    ) -> None:
        options = [AppliedOption(raw(HoldsId())), AppliedOption(raw(Expires(after_ms)), some)]
        self.do(PublishWithOptions(topic, held(given, until), options=options))

    @precondition(lambda self: self.model.version >= versions.OVERDUE_MESSAGES)
    @rule(
        queue=QUEUES,
        some=st.sampled_from([None, [0], [1, 2]]),
        way=st.sampled_from(["delay", "lease expires", Nack, Release]),
        limit=st.sampled_from([1, 7, 1_000]),
    )
    def messages_return_after_their_end(self, queue: str, some: list[int] | None, way: Any, limit: int) -> None:
        [part] = small(b"code", 4)
        part = replace(part, delay_ms=1_000 if way == "delay" else 0)
        self.do(EnqueueWithOptions(queue, [part], options=[AppliedOption(raw(Expires(500)), some)]))
        self.lease(queue, 4, 1_000, None, 8 << 20, False)
        self.time_passes(500, 600, 1_000)
        if way in (Nack, Release) and self.leases:
            name, number, lease_id, slots = self.leases[-1]
            self.do(way(name, number, [Slots(lease_id, list(range(slots)))]))
        self.time_passes(600, 600, limit)

    @initialize(rounds=st.lists(st.tuples(STEPS, UNTIL), max_size=1))
    def one_job_has_run(self, rounds: list[Any]) -> None:
        for steps, until in rounds:
            self.do(SetVersion(EnqueueWithOptions.since))
            self.one_job_runs(steps, until, 1_000)

    @precondition(lambda self: self.model.version >= EnqueueWithOptions.since)
    @rule(steps=STEPS, until=UNTIL, after_ms=ENDS)
    def one_job_runs(self, steps: list[Any], until: str, after_ms: int) -> None:
        """Enqueue the same job again and again, while it is worked on."""
        options = [AppliedOption(raw(HoldsId())), AppliedOption(raw(Expires(after_ms or 60_000)))]
        [part] = small(b"job")
        for step in steps:
            delay_ms = 600 if step == "delay" else 0
            again = replace(part, delay_ms=delay_ms, dedup_ids=[PREFIXES[until] + "job"])
            command = EnqueueWithOptions("default/a", [again], options=options)
            self.do(command)
            if step == "lease":
                self.lease("default/a", 1, None, None, 8 << 20, False)
            elif step == "wait":
                self.time_passes(500, 600, 1_000)
            elif step != "delay" and self.leases:
                queue, number, lease_id, slots = self.leases[-1]
                settle = (Ack if step == "transact" else step)(queue, number, [Slots(lease_id, list(range(slots)))])
                self.do(Transact(queue.partition("/")[0], [settle, command]) if step == "transact" else settle)

    @rule(
        steps=st.lists(st.sampled_from(["lease", "lease", "fail", "fail", "ack", "wait"]), min_size=4, max_size=10),
        delay_ms=st.sampled_from([0, 500, 100_000]),
    )
    def unique_job_is_released_after_failures(self: Any, steps: list[str], delay_ms: int) -> None:
        self.do(SetVersion(ReleaseWithReason.since))
        part = replace(small(b"job")[0], priority=9, dedup_ids=[PREFIXES["leased"] + "job"])
        for turn, step in enumerate(steps):
            self.do(EnqueueWithOptions("default/a", [part], options=[AppliedOption(raw(HoldsId()))]))
            if step == "lease":
                self.lease("default/a", 1, None, None, 8 << 20, False)
            elif step == "wait":
                self.time_passes(500, 61_000, 1_000)
            elif self.leases:
                queue, number, lease_id, _ = self.leases[-1 - turn % min(len(self.leases), 2)]
                named = queue, number, [Slots(lease_id, [0])]
                self.do(Ack(*named) if step == "ack" else ReleaseWithReason(*named, None, delay_ms, "503"))
