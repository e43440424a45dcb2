"""A rule about queues whose own dead letters are full."""

from random import Random
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.replies import Leased
from raftq.replication.commands import SetVersion

TOPIC = "default/limited-news"
SCHEDULE = "default/limited-ticks"


class DeadLetterLimitRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(seed=st.integers(0, 1_000), steps=st.just(6))
    def dead_letters_fill_up(self: Any, seed: int, steps: int) -> None:
        random = Random(seed)
        partitions = random.choice([None, 2])
        queue = f"default/limited{partitions}"
        self.do(SetVersion(versions.FULL_DEAD_LETTERS))
        self.do(c.DefineQueue(queue, c.QueueSettings(max_bytes=1_000), partitions=partitions))
        self.do(c.DefineTopic(TOPIC))
        self.do(c.Subscribe(TOPIC, queue))

        for _ in range(steps):
            self._change_dead_letters(random, queue)
            self._send_to_limited(random, queue)
            if (reject := self._settlement(c.Reject, queue)) is not None:
                self.do(reject)

    def _change_dead_letters(self: Any, random: Random, queue: str) -> None:
        dead = f"{queue}.dead"
        match random.randrange(8):
            case 0:
                self.do(c.DefineQueue(dead, c.QueueSettings(max_bytes=random.choice([None, 1, 2_000]))))
            case 1:
                settings = c.QueueSettings(dead_letter_queue=random.choice([None, dead, dead, "default/shared"]))
                self.do(c.DefineQueue(queue, settings, only=["dead_letter_queue"]))
            case 2 if (ack := self._settlement(c.Ack, dead)) is not None:
                self.do(ack)

    def _send_to_limited(self: Any, random: Random, queue: str) -> None:
        blob = message_format.pack([message_format.pack_message(b'"%b"' % (b"x" * random.choice([300, 700])))])
        parts = [c.EnqueuePart(0, 0, blob, None, random.choice([None, None, None, ["order"]]))]
        request = random.choice([None, c.RequestKey(str(random.randrange(4)), 60_000)])
        enqueue = random.choice([c.Enqueue, c.EnqueueWithOptions])(queue, parts)
        enqueue = random.choice([enqueue, enqueue, c.as_accepted(enqueue)])

        match random.choice(["enqueue", "enqueue", "transaction", "settling transaction", "publish", "tick"]):
            case "enqueue":
                enqueue.request = request
                self.do(enqueue)
            case "transaction":
                self.do(c.Transact("default", [enqueue], request))
            case "settling transaction":
                self.do(c.as_accepted(c.Enqueue(queue, parts)))
                self.do(c.Transact("default", [*filter(None, [self._settlement(c.Ack, queue)]), enqueue]))
            case "publish":
                self.do(c.Publish(TOPIC, parts))
            case "tick":
                due_ms = self.clocks.wall_ms + 1
                target = random.choice([(queue, None), (None, TOPIC)])
                self.do(c.DefineSchedule(SCHEDULE, c.Schedule(None, "UTC", 1_000, *target, parts[0]), due_ms))
                self.do(c.Tick(SCHEDULE, due_ms, None, due_ms))
                self.do(c.DeleteSchedule(SCHEDULE))

    def _settlement(self: Any, kind: Any, queue: str) -> Any:
        leased = self.do(c.Lease(queue, 1, 500))
        if not isinstance(leased, Leased) or not leased.ranges:
            return None
        return kind(queue, leased.queue_number, [c.Slots(leased.lease_id, [0])])
