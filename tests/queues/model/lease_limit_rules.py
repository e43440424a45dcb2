"""Rules about `max_leased` for the comparison with the model."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues.commands import (
    Ack,
    DefineQueueWithOptions,
    DeleteQueue,
    Enqueue,
    ExtendLate,
    Lease,
    LeaseGroups,
    Nack,
    PurgeQueue,
    QueueSettings,
    Reject,
    Release,
    Slots,
    Transact,
)
from raftq.queues.features.queue_options import OPTIONS
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import small

QUEUE = "default/a"
#: What happens after a lease: a command that settles its first message, a new limit, or an event.
STEPS = [Ack, Ack, Nack, Release, Reject, 1, 5, None, "transaction", "expiry", "late extension", "purge", "auto-ack"]
#: (partitions, max_leased_per_group, other options)
QUEUE_KINDS = [(None, None, {}), (3, None, {}), (3, 1, {}), (None, 1, {}), (None, 2, {"fair": 1, "rate": 5})]


class LeaseLimitRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`, `lease` and what else `test_model` uses."""

    @rule(
        queue_kind=st.sampled_from(QUEUE_KINDS),
        limit=st.integers(1, 4),
        kind=st.sampled_from([Lease, LeaseGroups]),
        steps=st.lists(st.sampled_from(STEPS), min_size=2, max_size=6),
    )
    def leases_are_limited(self: Any, queue_kind: Any, limit: int, kind: type[Lease], steps: list[Any]) -> None:
        partitions, per_group, options = queue_kind
        self.do(SetVersion(OPTIONS["max_leased"].since))
        self.do(DeleteQueue(QUEUE))
        settings = QueueSettings(max_leased_per_group=per_group)
        self.do(DefineQueueWithOptions(QUEUE, settings, partitions=partitions, options=options | {"max_leased": limit}))
        for group in (b"a", b"b", b"", b"cc", b""):
            self.do(Enqueue(QUEUE, small(b"of %b" % group, 2, group)))
        for step in steps:
            self.lease(QUEUE, 3, 1_000, None, 8 << 20, step == "auto-ack", None, kind)
            if self.leases:
                self._after_lease(step, kind)
        if partitions:  # other rules expect a queue without partitions under this name
            self.do(DeleteQueue(QUEUE))

    def _after_lease(self: Any, step: Any, kind: type[Lease]) -> None:
        queue, number, lease_id, _ = self.leases[-1]
        receipts = [Slots(lease_id, [0])]
        match step:
            case int() | None:
                self.do(DefineQueueWithOptions(QUEUE, QueueSettings(), False, [], options={"max_leased": step}))
            case "transaction":
                self.do(Transact("default", [Ack(queue, number, receipts)]))
            case "expiry":
                self.time_passes(1_001, 1_001, 1_000)
            case "late extension":
                self.time_passes(1_001, 1_001, 1_000)
                self.lease(QUEUE, 3, 1_000, None, 8 << 20, False, None, kind)
                self.do(ExtendLate(queue, number, receipts, messages=[self.delivered.get(lease_id, [])[:1]]))
            case "purge":
                self.do(PurgeQueue(f"{QUEUE}.0" if QUEUE in self.model.partitioned else QUEUE))
            case type():
                self.do(step(queue, number, receipts))
