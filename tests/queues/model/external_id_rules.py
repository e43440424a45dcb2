"""A rule about external ids."""

from random import Random
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.chaos.simulation.reference.queue_model import external_ids
from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.queues.views.view import View
from raftq.replication.commands import SetVersion

_NAMES = [("0", ""), ("0", "export"), ("1", "export")]
_QUEUES = ["default/named", "default/renamed"]
_DEAD = "default/named-dead"


def _named(random: Random) -> bytes:
    external_id, kind = random.choice([*_NAMES, *_NAMES[2:] * 3])
    attributes = f'{{"kind":"{kind}","raftq_id":"{external_id}"}}'.encode()
    return message_format.pack_message(b"1", group=random.choice([b"", b"a", b"b"]), attributes=attributes)


def _part(random: Random) -> c.EnqueuePart:
    dedup_id = random.choice([None, None, None, "x", "y", PREFIXES["done"] + "x"])
    return c.EnqueuePart(0, 0, message_format.pack([_named(random)]), None, dedup_id and [dedup_id])


class ExternalIdRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(seed=st.integers(0, 10_000))
    def names_are_reused(self: Any, seed: int, steps: int = 8) -> None:
        random = Random(seed)
        self.do(SetVersion(versions.EXTERNAL_IDS))
        for key in _QUEUES:
            options = random.choice([{}, {"result_ms": 3_000}, {"result_ms": 600_000}])
            settings = c.QueueSettings(dead_letter_queue=_DEAD)
            self.do(c.DefineQueueWithOptions(key, settings, partitions=random.choice([None, None, 2]), options=options))

        for _ in range(steps):
            self._named_step(random, random.choice([*_QUEUES, _QUEUES[0]]))
            self.time_passes(0, random.choice([0, 0, 2, 2, 2_000, 70_000]), 1_000)
            self.end_entry()

    def _named_step(self: Any, random: Random, key: str) -> None:
        stored = [(q, m) for q in self.model.queues.values() if "named" in q.key for m in q.messages]
        action = random.choice(["enqueue"] * 3 + ["settle"] * 3 + ["copy", "redrive", "move", "edit"])
        if action == "enqueue" or not stored:
            self.do(c.Enqueue(key, [_part(random)]))
            return

        queue, message = random.choice(stored)
        if action == "settle" and getattr(leased := self.do(c.Lease(queue.key, 1)), "ranges", None):
            kind = random.choice([c.Ack, c.Reject, c.Reject])
            self.do(kind(queue.key, leased.queue_number, [c.Slots(leased.lease_id, [0])]))
        elif action == "copy":
            self.do(c.EnqueueCopies(key, [_part(random)], origins=[self._origin(random)]))
        elif action == "redrive":
            self.do(c.Redrive(_DEAD, limit=random.choice([1, None])))
        elif action == "move":
            self.do(c.MoveMessages(key, next(other for other in _QUEUES if other != key)))
        elif action == "edit":
            self.do(c.EditMessage(queue.key, *queue.id_of(message), key, _named(random), 0))

    def same_names(self: Any, view: View, wall_ms: int) -> None:
        for owner, external_id, kind in self.model.names:
            found = view.named_jobs(owner.removeprefix("queue "), external_id, kind)
            expected = external_ids.named_job(self.model, owner, (external_id, kind), wall_ms)
            assert [job.position for job in found] == ([] if expected is None else [expected])
