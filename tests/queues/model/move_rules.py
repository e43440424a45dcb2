"""A rule about what follows a moved message: the pause of its group, and the signals of its former queues."""

from random import Random
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.features import signals
from raftq.replication.commands import SetVersion, Void
from tests.queues.model.batch_rules import raw
from tests.queues.model.strategies import small

_NAMES = ["default/a", "default/b", "default/c", "default/p"]
#: Action -> its weight.
_ACTIONS = {"send": 3, "wait": 4, "pause": 4, "move": 6, "quarantine": 1, "signal": 3, "time": 2, "ready": 2, "new": 2}


class MoveRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(seed=st.integers(0, 1_000), steps=st.just(10))
    def pauses_and_signals_follow_moves(self: Any, seed: int, steps: int) -> None:
        random = Random(seed)
        self.do(SetVersion(versions.MOVED_GROUP_PAUSES))
        for name in random.sample(_NAMES, 2):
            self.act_around_moves(random, "new", name)

        for action in random.choices([*_ACTIONS], [*_ACTIONS.values()], k=steps):
            self.act_around_moves(random, action, random.choice(_NAMES))
            self.end_entry()
            for key, queue in self.model.queues.items():
                pauses = queue.group_pauses if queue.settings.max_leased_per_group else {}
                held = {group for group, pause in pauses.items() if pause.until_ms is None}
                assert self.leader.machine.view().held_groups(key) == held

    def act_around_moves(self: Any, random: Random, action: str, name: str) -> None:
        group = random.choice([b"a", b"a", b"b"])
        target = random.choice(_NAMES)
        queues = self.model.queues.values()
        waiting = [(queue.key, queue.id_of(one)) for queue in queues for one in queue.messages if one.awaited_name]

        match action:
            case "new":
                self.do(c.DeleteQueue(name))
                settings = c.QueueSettings(max_leased_per_group=random.choice([None, 1, 1, 2]))
                self.do(c.DefineQueue(name, settings, partitions=2 if name == "default/p" else None))
            case "send":
                self.do(c.Enqueue(name, small(b"payout", 2, group)))
            case "wait" if len(waiting) < signals.WOKEN_MAX:
                extension = message_format.Extension(wait_for=random.choice("xy"))
                blob = message_format.pack([message_format.pack_message(b"1", group=group, extension=extension)])
                part = c.EnqueuePart(0, random.choice([500, 60_000]), blob)
                self.do(c.EnqueueWithOptions(name, [part], options=[c.AppliedOption(raw(c.Waits()))]))
            case "pause":
                partition = name + random.choice([".0", ".1"]) if name in self.model.partitioned else name
                kind = random.choice(["pause", "pause", "pause", "resume"])
                self.do(c.PauseGroup(partition, group.decode(), kind, random.choice([None, None, 400])))
            case "move":
                self.do(c.MoveSkippingSignals(name, target))
                self.do(c.SendSignal(name, random.choice("xyz"), name[-1].encode().hex().encode(), 900))
            case "quarantine" if name in self.model.queues:
                owner = self.model.owner_of_queue(name)
                self.do(Void(len(self.log), owner, "KeyError", "leases.py:1"))
                self.do(c.MoveSkippingSignals(name, target))
                self.do(c.PurgeQueue(name))
                self.do(c.LiftQuarantine(owner))
            case "signal":
                self.do(c.SendSignal(name, random.choice("xy"), b"%d" % random.randrange(9), 900))
            case "time":
                self.time_passes(500, 600, 1_000)
            case "ready" if waiting:
                key, position = random.choice(waiting)
                self.do(c.ManageMessages(key, "make_ready", [position]))
