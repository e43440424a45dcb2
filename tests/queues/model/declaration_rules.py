"""A rule about the settings that workers declare, and about the backlogs that queues adopt."""

from random import Random
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import versions
from raftq.queues.replies import Leased
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import small

ACTIONS = {"declare": 8, "define": 5, "send": 5, "work": 3, "wait": 4, "delete": 1}
#: The times around a renewal, and around the end of a declaration.
WAITS_MS = [1, 9_999, 10_000, 20_000, 29_999, 30_000]
OPTIONS = {
    "strict_order": [None, None, 1],
    "fair": [None, None, 1],
    "max_leased": [None, 2, 5],
    "rate": [None, None, 3, 6],
    "rate_ms": [None, None, 1_000, 2_000],
    "group_rate": [None, None, None, 2],
}


class DeclarationRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(seed=st.integers(0, 1_000), steps=st.just(12))
    def workers_declare_settings(self: Any, seed: int, steps: int) -> None:
        random = Random(seed)
        name = random.choice(["default/a", "default/a", "default/p"])
        self.do(SetVersion(versions.DECLARED_SETTINGS))

        for action in random.choices([*ACTIONS], [*ACTIONS.values()], k=steps):
            if name not in self.model.queues and name not in self.model.partitioned:
                self.do(c.DefineQueue(name, c.QueueSettings(), partitions=2 if name == "default/p" else None))
                self._send_to_groups(random, name)

            match action:
                case "declare":
                    self.do(_declaration(random, name))
                case "define":
                    self.do(_definition(random, name))
                case "send":
                    self._send_to_groups(random, name)
                case "work":
                    self._settle_some(random, name)
                case "delete":
                    self.do(c.DeleteQueue(name))

            wait_ms = random.choice(WAITS_MS) if action == "wait" else 0
            self.end_entry(wait_ms, wait_ms)
            assert self.leader.machine.view().metadata(name) == self.model.metadata.get(name, {})

    def _send_to_groups(self: Any, random: Random, name: str) -> None:
        for group in random.choices([b"a", b"a", b"b", b""], k=3):
            self.do(c.Enqueue(name, small(b"entry", random.randint(1, 3), group)))

    def _settle_some(self: Any, random: Random, name: str) -> None:
        """Sometimes the lease stays open, which keeps the queue from getting its limit."""
        leased = self.do(c.Lease(name, 3, 5_000))
        count = sum(each.count for each in leased.ranges) if isinstance(leased, Leased) else 0
        if count and random.random() < 0.8:
            slots = [c.Slots(leased.lease_id, list(range(count)))]
            retry = c.Nack(name, leased.queue_number, slots, delay_ms=random.choice([0, 15_000]))
            self.do(random.choice([retry, retry, c.Ack(name, leased.queue_number, slots)]))


def _declaration(random: Random, name: str) -> c.DeclareSettings:
    return c.DeclareSettings(
        name,
        strict_order=random.random() < 0.15,
        fair=random.random() < 0.15,
        max_leased=random.choice([0, 2, 5]),
        max_leased_per_group=random.choice([0, 1, 2]),
        rate=random.choice([0, 0, 3, 6]),
        rate_ms=random.choice([1_000, 2_000]),
        only_protects=random.random() < 0.3,
    )


def _definition(random: Random, name: str) -> c.DefineQueue:
    """An operator replaces all settings, or changes some."""
    settings = c.QueueSettings(max_leased_per_group=random.choice([None, None, 1, 2]))
    options = {option: random.choice(values) for option, values in OPTIONS.items()}
    if random.random() < 0.3:
        return c.DefineQueueWithOptions(name, settings, options=options)

    only = random.choice([[], ["max_leased_per_group"]])
    some = dict(random.sample(sorted(options.items()), 2))
    return random.choice(
        [
            c.DefineQueue(name, settings, False, only),
            c.DefineQueueWithOptions(name, settings, False, only, options=some),
        ]
    )
