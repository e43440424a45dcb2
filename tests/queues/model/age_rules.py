"""Rules about the age of messages that were enqueued with a delay."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from msgspec.structs import replace

from raftq.queues import versions
from raftq.queues.commands import DefineQueueWithOptions, Enqueue, Nack, PurgeQueue, QueueSettings, Slots
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import small

QUEUE = "default/a"
#: Delay, number and group key of new messages, or another action, and the time that passes afterwards.
STEPS = st.lists(
    st.tuples(
        st.tuples(st.sampled_from([0, 0, 300, 900, 2_000]), st.integers(1, 3), st.sampled_from([b"", b"a", b"b"]))
        | st.sampled_from(["lease", "nack", "upgrade"]),
        st.sampled_from([0, 100, 400, 700]),
    ),
    min_size=4,
    max_size=10,
)


class AgeRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`, `lease` and what else `test_model` uses."""

    @rule(
        version=st.sampled_from([versions.MESSAGE_AGES - 1, versions.MESSAGE_AGES, versions.MESSAGE_AGES]),
        per_group=st.sampled_from([None, None, 1]),
        fair=st.sampled_from([None, 1]),
        limit=st.sampled_from([1, 2, 1_000]),
        steps=STEPS,
    )
    def delays_end_ahead_of_older_messages(
        self: Any, version: int, per_group: int | None, fair: int | None, limit: int, steps: list[tuple[Any, int]]
    ) -> None:
        self.do(SetVersion(version))
        self.do(PurgeQueue(QUEUE))
        settings = QueueSettings(retention_ms=1_000, dead_letter_queue="default/dead", max_leased_per_group=per_group)
        self.do(DefineQueueWithOptions(QUEUE, settings, options={"fair": fair}))
        for step, ms in steps:
            if step == "upgrade":
                self.do(SetVersion(versions.MESSAGE_AGES))
            elif isinstance(step, str):
                self.lease(QUEUE, 2, 500, None, 8 << 20, False)
                if step == "nack" and self.leases:
                    queue, number, lease_id, _ = self.leases[-1]
                    self.do(Nack(queue, number, [Slots(lease_id, [0])], ms // 2))
            else:
                delay_ms, count, group = step
                self.do(Enqueue(QUEUE, [replace(part, delay_ms=delay_ms) for part in small(b"ages", count, group)]))
            self.time_passes(ms, ms, limit)
