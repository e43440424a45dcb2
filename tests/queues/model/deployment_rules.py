"""Rules about jobs that wait for another release, and about the limits that workers raise."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from msgspec.structs import replace

from raftq.queues import commands as c
from raftq.queues import versions
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES, REQUESTS, small

FAILURES = st.sampled_from([0, 3, 20, 21, 30])
RESULTS_MS = st.sampled_from([0, 500, 1_000, 5_000])
OPTIONS = st.sampled_from([{}, {}, {"fair": 1}, {"max_leased": 2}, {"rate": 4}])


class DeploymentRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`, `lease` and what else `test_model` uses."""

    @rule(key=QUEUES, count=st.sampled_from([1, 2, 10]), request=REQUESTS, data=st.data())
    def delayed_messages_are_offered(self: Any, key: str, count: int, request: Any, data: st.DataObject) -> None:
        """Offer messages in any state, some of them with outdated values, and repeat the command."""
        offers = [c.Offer((1, 0, 1 << 62), 1, 0)]
        for queue in self.model.queues.values():
            for message in queue.messages[:6]:
                offer = c.Offer(queue.id_of(message), message.deliveries, message.due_ms or 0)
                outdated = replace(offer, deliveries=offer.deliveries + 1), replace(offer, due_ms=offer.due_ms + 1)
                offers += [*outdated, offer, offer] if message.state == "delayed" else [offer]

        chosen = data.draw(st.lists(st.sampled_from(offers[::-1]), min_size=1, max_size=8))
        groups = data.draw(st.sampled_from([None, None, None, ["a"], ["b"]]))
        command = c.LeaseUnfit(key, count, 500, request, groups=groups, worker="new", offers=chosen)
        self.do(command)
        self.do(command)

    @rule(key=QUEUES, per_group=st.sampled_from([None, 1, 2]), options=OPTIONS, data=st.data())
    def released_messages_are_offered(
        self: Any, key: str, per_group: int | None, options: dict[str, int], data: st.DataObject
    ) -> None:
        self.do(SetVersion(versions.UNFIT_LEASES))
        self.do(c.PurgeQueue(key))
        self.do(c.DefineQueueWithOptions(key, c.QueueSettings(max_leased_per_group=per_group), options=options))
        self.do(c.Enqueue(key, small(b"new", 2, b"a")))
        self.do(c.Enqueue(key, small(b"new", 1, b"b")))
        self.do(c.Enqueue(key, [replace(part, delay_ms=5_000) for part in small(b"scheduled", 1, b"c")]))
        for count in 1, 10, 2:
            leased = self.do(c.Lease(key, 3, 500))
            if slots := list(range(sum(each.count for each in getattr(leased, "ranges", ())))):
                self.do(c.ReleaseLater(key, leased.queue_number, [c.Slots(leased.lease_id, slots)], delay_ms=5_000))
            self.delayed_messages_are_offered(key, count, None, data)

    @rule(key=QUEUES, failures=FAILURES, result_ms=RESULTS_MS)
    def worker_raises_limits(self: Any, key: str, failures: int, result_ms: int) -> None:
        self.do(c.RaiseLimits(key, failures, result_ms))

    @rule(key=QUEUES, steps=st.lists(st.tuples(FAILURES, RESULTS_MS), min_size=2, max_size=5), data=st.data())
    def workers_and_operators_take_turns(self: Any, key: str, steps: list[Any], data: st.DataObject) -> None:
        """An operator often names the value that a worker has just set."""
        self.do(SetVersion(versions.WORKER_RAISES))
        base = c.QueueSettings(dead_letter_queue="default/raised-dead")
        self.do(
            c.DefineQueueWithOptions(
                key, base, False, ["dead_letter_queue", "max_failures"], options={"result_ms": None}
            )
        )
        for failures, result_ms in steps:
            self.worker_raises_limits(key, failures, result_ms)
            settings = replace(base, max_failures=failures or None)
            options = {"result_ms": result_ms or None}
            definitions = [
                c.DefineQueue(key, settings, False, ["lease_ms"]),
                c.DefineQueue(key, settings, False, ["max_failures"]),
                c.DefineQueueWithMetadata(key, settings, False, ["max_failures"], metadata={"tag": "1"}),
                c.DefineQueueWithOptions(key, settings, False, [], options=options),
                c.DefineQueueWithOptions(key, settings, True, [], options=options),
            ]
            self.do(data.draw(st.sampled_from(definitions)))
