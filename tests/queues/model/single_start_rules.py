"""A rule about jobs that must not start again."""

from random import Random
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.features.copy_records import IDENTITY_BYTES
from raftq.queues.features.replace_keys import FirstEnqueue
from raftq.queues.replies import Leased
from raftq.replication.commands import Incarnate, SetVersion, Void
from raftq.requests import NOT_STARTED, STARTED_ONCE

QUEUE = "default/a"
_ENDS = ("ack", "nack", "release", "pause", "reject", "transaction", "expiry", "restore", "lift", "move", "purge")


def _part(random: Random, index: int) -> c.EnqueuePart:
    body = b'"%b"' % (b"x" * random.choice([1, 1, 700]))
    messages = [message_format.pack_message(body, group=random.choice([b"", b"", b"a", b"b"]))]
    return c.EnqueuePart(0, 0, message_format.pack(messages), [index], None, [random.choice([None, None, None, "k"])])


class SingleStartRules(RuleBasedStateMachine):
    """The rules of a machine that has `do` and what else `test_model` uses."""

    @rule(seed=st.integers(0, 1_000), steps=st.just(2))
    def leases_of_started_jobs_end(self: Any, seed: int, steps: int) -> None:
        random = Random(seed)
        self.do(SetVersion(random.choice([versions.SINGLE_STARTS, versions.WITHDRAWN_STARTS])))
        limits = {"max_failures": random.choice([None, 1, 2]), "max_leased_per_group": random.choice([None, 1])}
        self.do(c.DefineQueue(QUEUE, c.QueueSettings(**limits)))

        for _ in range(steps):
            self._copy_started_jobs(random)
            self.do(c.Enqueue(QUEUE, [_part(random, index) for index in range(3)]))
            leased = self.do(c.Lease(QUEUE, 4, 500))
            if not isinstance(leased, Leased) or not leased.ranges:
                continue

            started = [c.Slots(leased.lease_id, random.sample(range(4), 3))]
            for reason in (STARTED_ONCE, "another reason"):
                self.do(c.ExtendWithReason(QUEUE, leased.queue_number, started, 500, reason=reason))
            for reason in random.choice([[], [NOT_STARTED], [NOT_STARTED], [NOT_STARTED, STARTED_ONCE]]):
                slots = [c.Slots(leased.lease_id, random.sample(range(4), 2))]
                self.do(c.ExtendWithReason(QUEUE, leased.queue_number, slots, 500, reason=reason))
            if random.random() < 0.3:
                self.do(c.CancelMessage(QUEUE, leased.queue_number, leased.ranges[0].priority, leased.ranges[0].first))
            self.do(c.Enqueue(QUEUE, [_part(random, 0)]))  # it may replace a started job
            self._end_lease(random.choice(_ENDS), leased)

    def _copy_started_jobs(self: Any, random: Random) -> None:
        first = FirstEnqueue(self.model.incarnation, self.clocks.wall_ms)
        origins = [c.Origin(bytes([random.randrange(30)]) * IDENTITY_BYTES, first) for _ in range(2)]
        command = c.EnqueueStartedRepair(QUEUE, [_part(random, 0), _part(random, 1)], origins=origins, source=QUEUE)
        command.originals = [c.Original(), c.Original()]
        command.started = random.choice([[0], [1], [0, 1]])
        self.do(command)

    def _end_lease(self: Any, end: str, leased: Leased) -> None:
        receipts = QUEUE, leased.queue_number, [c.Slots(leased.lease_id, [0, 1, 2, 3])]
        commands = {
            "ack": c.Ack(*receipts),
            "nack": c.NackWithReason(*receipts, reason="failed"),
            "release": c.ReleaseLater(*receipts, delay_ms=100),
            "pause": c.ReleaseAndPause(*receipts, pause_ms=100),
            "reject": c.Reject(*receipts),
            "transaction": c.Transact("default", [c.Release(*receipts)]),
            "restore": Incarnate(),
            "purge": c.PurgeQueue(QUEUE),
        }
        if end in commands:
            self.do(commands[end])
        elif end != "expiry":
            self._quarantine(is_moved=end == "move")
        self.time_passes(600, 600, 1_000)

    def _quarantine(self: Any, *, is_moved: bool) -> None:
        owner = self.model.owner_of_queue(QUEUE)
        self.do(Void(len(self.log), owner, "KeyError", "leases.py:1"))
        if is_moved:
            self.do(c.MoveMessages(QUEUE, "default/b"))
        while any(message.moved_to for queue in self.model.queues.values() for message in queue.messages):
            self.do(c.MoveMessages(QUEUE, "default/b"))
        self.do(c.LiftQuarantine(owner))
