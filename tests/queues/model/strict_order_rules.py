"""A rule about groups that stop at a failure."""

from random import Random
from typing import Any

import msgspec
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule
from msgspec.structs import replace

from raftq.queues import commands as c
from raftq.queues import message_format, records, versions
from raftq.queues.features.groups.group_pauses import Stop
from raftq.queues.features.message_ttl import Expires
from raftq.queues.replies import Leased
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import small

ACTIONS = {
    "send": 9,
    "work": 9,
    "redrive": 5,
    "edit": 2,
    "wait": 3,
    "skip": 1,
    "define": 2,
    "leave": 1,
    "purge": 0.3,
    "pause": 1,
}


class StrictOrderRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(seed=st.integers(0, 1_000), steps=st.just(12))
    def groups_stop_at_failures(self: Any, seed: int, steps: int) -> None:
        random = Random(seed)
        name = random.choice(["default/a", "default/a", "default/p"])
        settings = c.QueueSettings(max_failures=2, dead_letter_queue=random.choice([None, "default/b"]))
        self.do(SetVersion(versions.STRICT_ORDER))
        self.do(c.PurgeQueue(name))
        partitions = 2 if name == "default/p" else None
        self.do(c.DefineQueueWithOptions(name, settings, partitions=partitions, options={"strict_order": 1}))

        for action in random.choices([*ACTIONS], [*ACTIONS.values()], k=steps):
            if (command := self.strict_order_command(random, action, name)) is not None:
                self.do(command)
            self.end_entry()
            for key, queue in self.model.queues.items():
                found = self.leader.machine.view().paused_groups(key, 10)
                stops = {group: stop.failed for group, stop in found.items() if isinstance(stop, Stop)}
                expected = {group: all_stops[min(all_stops)].position for group, all_stops in queue.stops.items()}
                assert stops == (expected if queue.settings.max_leased_per_group else {})

    def strict_order_command(self: Any, random: Random, action: str, name: str) -> Any:
        group = random.choice([b"a", b"a", b"b", b""])
        waiting = [(queue.key, queue.id_of(one)) for queue in self.model.queues.values() for one in queue.messages]
        elsewhere = [(key, position) for key, position in waiting if not key.startswith(name) or "dead" in key]
        partition = name + random.choice([".0", ".1"]) if name in self.model.partitioned else name
        match action:
            case "send":
                return _enqueue(random, name, group)
            case "work":
                kind = random.choice([c.Lease, c.LeaseGroups])
                leased = self.do(kind(name, 3, 400, groups=random.choice([None, None, ["a", "b"]])))
                if isinstance(leased, Leased) and leased.ranges:
                    settlement = random.choice([c.Reject, c.Reject, c.Nack, c.Ack, c.Release])
                    return settlement(name, leased.queue_number, [c.Slots(leased.lease_id, [0, random.randrange(3)])])
            case "redrive" if elsewhere:
                key, position = random.choice(elsewhere)
                return random.choice([c.ManageMessages(key, "redrive", [position]), c.Redrive(key)])
            case "edit" if waiting:
                key, position = random.choice(elsewhere * 3 + waiting)
                content = message_format.pack_message(b"edited", group=group)
                return c.EditMessage(key, *position, name, content, random.choice([0, 0, 0, 4]))
            case "wait":
                self.time_passes(300, 300, 1_000)
            case "skip":
                stops = [stops for queue in self.model.queues.values() for stops in queue.stops.values()]
                failed = random.choice([None, *(stop.position for each in stops for stop in each.values())])
                return c.SkipFailed(random.choice([partition] * 4 + [name]), group.decode(), failed)
            case "pause":
                return c.PauseGroup(partition, "b", random.choice(["pause", "resume"]), random.choice([None, 400]))
            case "define":
                settings = c.QueueSettings(max_leased_per_group=random.choice([None, 1, 1, 2]))
                options = random.choice([{"strict_order": 1}] * 3 + [{"strict_order": None}, {"fair": 1}, {}])
                return c.DefineQueueWithOptions(name, settings, False, random.choice([None, []]), options=options)
            case "leave":
                return random.choice([c.MoveMessages(name, "default/c"), c.Redrive(partition, "default/b")])
            case "purge":
                return c.PurgeQueue(name)
        return None


def _enqueue(random: Random, name: str, group: bytes) -> c.Enqueue:
    [plain] = small(b"entry", 1, group)
    part = replace(plain, **random.choice([{}] * 9 + [{"priority": 4}, {"delay_ms": 200}, {"replace_keys": ["k"]}]))
    option = random.choice([None, None, None, Expires(250), c.InBatch(None, [c.FollowUp(name, part)])])
    if option is None or part.replace_keys:
        return c.Enqueue(name, [part])
    return c.EnqueueWithOptions(name, [plain], options=[c.AppliedOption(msgspec.Raw(records.encode(option)))])
