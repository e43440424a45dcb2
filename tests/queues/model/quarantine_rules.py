"""A rule about quarantined queues."""

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.replication.commands import SetVersion, Void
from tests.queues.model.strategies import QUEUES, small

ACTIONS = st.sampled_from(["enqueue", "lease", "reject", "publish", "transact", "wait", "wait", "purge", "delete"])
_TOPIC = "default/quarantine-news"


class QuarantineRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(queue=QUEUES, steps=st.lists(st.tuples(ACTIONS, QUEUES), min_size=1, max_size=6))
    def queue_is_quarantined_and_lifted(self: Any, queue: str, steps: list[tuple[str, str]]) -> None:
        """The quarantine ends within the rule, because the model does not know which timers are parked yet."""
        self.do(SetVersion(c.LiftQuarantine.since))
        self.do(c.DefineTopic(_TOPIC))
        self.do(c.Subscribe(_TOPIC, queue))
        self.do(c.Enqueue(queue, small(b"before", 2)))
        self.lease(queue, 1, 500, None, 8 << 20, False)
        owner = self.model.owner_of_queue(queue)
        self.do(Void(len(self.log), owner, "KeyError", "leases.py:1"))
        for action, other in steps:
            self.act_during_quarantine(action, other)
        self.do(c.LiftQuarantine(owner))
        self.do(c.DeleteTopic(_TOPIC))

    @rule(queue=QUEUES, to=QUEUES, is_quarantined=st.booleans(), wait=st.booleans())
    def queue_is_moved(self: Any, queue: str, to: str, is_quarantined: bool, wait: bool) -> None:
        self.do(SetVersion(c.MoveMessages.since))
        self.do(c.Enqueue(queue, small(b"to move", 2)))
        owner = self.model.owner_of_queue(queue)
        if is_quarantined:
            self.do(Void(len(self.log), owner, "KeyError", "leases.py:1"))
        if wait:
            self.act_during_quarantine("wait", queue)
        self.do(c.MoveMessages(queue, to))
        while any(message.moved_to for moving in self.model.queues.values() for message in moving.messages):
            self.do(c.MoveMessages(queue, to))
        self.do(c.LiftQuarantine(owner))

    def act_during_quarantine(self: Any, action: str, queue: str) -> None:
        if action == "enqueue":
            self.do(c.Enqueue(queue, small(b"during")))
        elif action in ("lease", "reject"):
            self.lease(queue, 1, 500, None, 8 << 20, False)
            if action == "reject" and self.leases:
                key, number, lease_id, _ = self.leases[-1]
                self.do(c.Reject(key, number, [c.Slots(lease_id, [0])]))
        elif action == "publish":
            self.do(c.Publish(_TOPIC, small(b"news")))
        elif action == "transact":
            self.do(c.Transact(queue.partition("/")[0], [c.Enqueue(queue, small(b"atomic"))]))
        elif action == "wait":
            self.end_entry()
            self.clocks = self.clocks._replace(lease_ms=self.clocks.lease_ms + 600, wall_ms=self.clocks.wall_ms + 600)
            self.do(c.Expire(1_000_000))
        else:
            self.do(c.PurgeQueue(queue) if action == "purge" else c.DeleteQueue(queue))
