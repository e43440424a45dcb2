"""Rules about implicit dead-letter queues."""

from random import Random
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import versions
from raftq.queues.replies import Leased
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import small

QUEUES = ("default/a", "default/a", "default/a.dead", "default/a.dead", "default/a.dead.dead", "default/p")


class DeadLetterRules(RuleBasedStateMachine):
    """The rules of a machine that has `do`, `lease` and what else `test_model` uses."""

    @rule(seed=st.integers(0, 1_000), steps=st.just(10))
    def sources_of_dead_letters_change(self: Any, seed: int, steps: int) -> None:
        random = Random(seed)
        self.do(SetVersion(versions.IMPLICIT_DEAD_LETTERS))
        for _ in range(steps):
            key = random.choice(QUEUES)
            [action] = random.choices(["reject", "retention", "name", "delete", "purge", "wait"], [8, 6, 1, 1, 1, 4])
            settings = c.QueueSettings(
                retention_ms=random.choice([None, 900, 5_000]),
                dead_letter_queue=random.choice(["default/a.dead", "default/p.dead"]) if action == "name" else None,
            )
            match action:
                case "reject":
                    self.do(c.Enqueue(key, small(b"failed")))
                    if isinstance(leased := self.do(c.Lease(key, 1)), Leased) and leased.ranges:
                        self.do(c.Reject(key, leased.queue_number, [c.Slots(leased.lease_id, [0])]))
                case "retention" | "name":
                    self.do(c.DefineQueue(key, settings, partitions=2 if key == "default/p" else None))
                case "delete":
                    self.do(c.DeleteQueue(key))
                case "purge":
                    self.do(c.PurgeQueue(key))
                case _:
                    ms = random.choice([1, 500, 3_000])
                    self.time_passes(ms, ms, 1_000)
