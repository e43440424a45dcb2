"""Rules about rescheduled messages."""

from typing import Any

import msgspec
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from msgspec.structs import replace

from raftq.queues import commands as c
from raftq.queues import versions
from raftq.queues.features.message_ttl import Expires
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES, REQUESTS, small

QUEUE = "default/a"
DELAYS = st.sampled_from([0, 1, 400, 999, 1_000, 2_000, 60_000])


class RescheduleRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`, `lease` and what else `test_model` uses."""

    @rule(named=st.none() | QUEUES, delay_ms=DELAYS, request=REQUESTS, data=st.data())
    def message_is_rescheduled(self: Any, named: str | None, delay_ms: int, request: Any, data: st.DataObject) -> None:
        """Reschedule a message in any state, and repeat the command."""
        candidates = [(QUEUE, (1, 0, 1 << 62))]
        for queue in self.model.queues.values():
            for message in queue.messages:
                candidates += [(queue.key, queue.id_of(message))] * (8 if message.state == "delayed" else 1)
        key, position = data.draw(st.sampled_from(candidates[::-1]))

        command = c.RescheduleMessage(named or key, position, key, position, delay_ms, request)
        self.do(command)
        self.do(command)

    @rule(
        per_group=st.sampled_from([None, 1]),
        fair=st.sampled_from([None, 1]),
        ttl_ms=st.sampled_from([2_000, 100_000]),
        steps=st.lists(st.tuples(DELAYS, st.sampled_from([0, 0, 400])), min_size=2, max_size=5),
        data=st.data(),
    )
    def delays_and_retries_move_around_their_expiry(
        self: Any, per_group: int | None, fair: int | None, ttl_ms: int, steps: list[Any], data: st.DataObject
    ) -> None:
        self.do(SetVersion(versions.RESCHEDULING))
        self.do(c.PurgeQueue(QUEUE))
        settings = c.QueueSettings(retention_ms=1_000, max_leased_per_group=per_group)
        self.do(c.DefineQueueWithOptions(QUEUE, settings, options={"fair": fair}))
        options = [c.AppliedOption(msgspec.Raw(c.encode(Expires(ttl_ms))))]
        for delay_ms in 0, 500:
            parts = [replace(part, delay_ms=delay_ms) for part in small(b"moved", 3, b"a")]
            self.do(c.EnqueueWithOptions(QUEUE, parts, options=options))

        for delay_ms, passed_ms in steps:
            self.lease(QUEUE, 1, 500, None, 8 << 20, False)
            if self.leases:
                queue, number, lease_id, _ = self.leases[-1]
                self.do(c.Nack(queue, number, [c.Slots(lease_id, [0])], 500))
            self.message_is_rescheduled(None, delay_ms, None, data)
            self.time_passes(passed_ms, passed_ms, 1_000)
