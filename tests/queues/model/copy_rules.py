"""A rule about the copies of undos, replays and restores."""

from random import Random
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.queues.features.copy_records import IDENTITY_BYTES
from raftq.queues.features.replace_keys import FirstEnqueue
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.replication.commands import SetVersion
from tests.queues.model.strategies import QUEUES, REQUESTS


def _part(random: Random, index: int) -> c.EnqueuePart:
    data = message_format.pack_message(b"1", group=random.choice([b"", b"", b"a"]))
    dedup_id = random.choice([None, None, "x", "y", *[prefix + "x" for prefix in PREFIXES.values()]])
    replace_key = random.choice([None, "k", "k", "l"]) if dedup_id in (None, "x") else None
    blob = message_format.pack([data])
    return c.EnqueuePart(random.choice([0, 4]), random.choice([0, 0, 900]), blob, [index], [dedup_id], [replace_key])


class CopyRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(queue=QUEUES, other=QUEUES, request=REQUESTS, seed=st.integers(0, 10_000))
    def copies_meet_other_messages(self: Any, queue: str, other: str, request: Any, seed: int) -> None:
        random = Random(seed)
        self.do(SetVersion(c.EnqueueRepair.since))
        for _ in range(4):
            self.do(c.Enqueue(random.choice([queue, queue, other]), [_part(random, 0)]))
            self.time_passes(0, random.choice([0, 2, 2, 2_000]), 1_000)
            event = random.choice([None, c.PurgeQueue(queue), c.MoveMessages(other, queue), c.Lease(queue, 2)])
            if event is not None:
                self.do(event)
            if (stored := self._stored()) and random.random() < 0.3:
                holder, message = random.choice(stored)
                self.do(c.CancelMessage(holder.key, holder.number, message.priority, message.number))
            indexes = random.sample(range(3), 3)
            origins = [self._origin(random) for _ in indexes]
            kind = random.choice([c.EnqueueCopies, c.EnqueuePlainCopies, *[c.EnqueueRepair] * 4])
            command = kind(queue, [_part(random, index) for index in indexes], request, origins=origins)
            if kind is c.EnqueueRepair:
                command.source = random.choice([queue, queue, queue, "default/source"])
                command.is_restore = random.random() < 0.6
                command.originals = [self._original(random) for _ in indexes]
            self.do(command)
            request = None

    def _stored(self: Any) -> list[tuple[Any, Any]]:
        return [(queue, message) for queue in self.model.queues.values() for message in queue.messages]

    def _original(self: Any, random: Random) -> c.Original:
        original = c.Original(self.clocks.wall_ms + random.choice([0, 500, 10**9, 10**9]))
        if (stored := self._stored()) and random.random() < 0.3:
            queue, message = random.choice(stored)
            original.position = queue.number, message.priority, message.number
            original.stored_ms = message.enqueued_at_ms + random.choice([0, 0, 1])
        return original

    def _origin(self: Any, random: Random) -> c.Origin:
        clock = random.choice([*[self.model.incarnation] * 4, "other", ""])
        at_ms = max(self.clocks.wall_ms - random.choice([-1, 0, 1, 2, 3, 400_000]), 0)
        identity = bytes([random.randrange(16)]) * IDENTITY_BYTES
        return c.Origin(identity, FirstEnqueue(clock, at_ms), random.random() < 0.05)
