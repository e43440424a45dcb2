"""Rules about queues whose timers are due together."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from msgspec.structs import replace

from raftq.queues import versions
from raftq.queues.commands import Enqueue
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import small

#: Queue, delay and number of new messages. Messages without a delay are leased.
TIMERS = st.tuples(
    st.sampled_from(["default/a", "default/b", "default/dead"]), st.sampled_from([0, 100, 200]), st.integers(2, 6)
)


class TimerTurnRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`, `lease` and what else `test_model` uses."""

    @rule(
        timers=st.lists(TIMERS, min_size=3, max_size=6),
        limits=st.lists(st.sampled_from([1, 2, 7]), min_size=3, max_size=6),
    )
    def several_queues_have_due_timers(self: Any, timers: list[tuple[str, int, int]], limits: list[int]) -> None:
        for queue, delay_ms, count in timers:
            self.do(Enqueue(queue, [replace(part, delay_ms=delay_ms) for part in small(b"turns", count, b"")]))
            if not delay_ms:
                self.lease(queue, count, 100, None, 8 << 20, False)
        self.do(SetVersion(versions.TIMER_TURNS))
        for limit in limits:
            self.time_passes(100, 100, limit)
