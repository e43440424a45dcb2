"""The holds of waiting messages, compared with what leases deliver."""

from random import Random
from typing import get_args

import msgspec
import pytest

from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features.groups import group_limits
from raftq.queues.replies import Leased, Refused
from raftq.queues.views.holds import HoldType
from raftq.replication.commands import Void
from tests.queues.conftest import QUEUE, Driver
from tests.queues.model.strategies import small


class Run:
    """Applies random commands to one queue."""

    def __init__(self, seed):
        self.driver, self.choice = Driver(), Random(seed).choice
        self.is_grouped, self.partitions = seed % 4 > 0, 2 if seed % 3 == 0 else None
        self.keys = [f"{QUEUE}.0", f"{QUEUE}.1"] if self.partitions else [QUEUE]
        self.leases, self.seen = [], set()
        self.define()

    def define(self):
        choice, limits = self.choice, [None, None, 1, 2, 5]
        settings = c.QueueSettings(
            max_leased_per_group=choice([1, 2, 3]) if self.is_grouped else None, paused=choice(range(6)) == 0
        )
        options = {"max_leased": choice(limits)}
        if not self.partitions:
            options |= {"fair": choice([None, 1]), "rate": choice(limits)}
            options["group_rate"] = choice(limits) if self.is_grouped else None
        reply = self.driver.do(c.DefineQueueWithOptions(QUEUE, settings, partitions=self.partitions, options=options))
        assert not isinstance(reply, Refused)

    def enqueue(self):
        groups = [self.choice([b"", b"a", b"a", b"b"]) for _ in range(3)]
        bodies = [b"%d.%d" % (self.driver.index, index) for index in range(3)]
        packed = [message_format.pack_message(body, group=group) for body, group in zip(bodies, groups, strict=True)]
        part = EnqueuePart(self.choice([0, 0, 5]), self.choice([0, 0, 500]), message_format.pack(packed))
        self.driver.do(c.Enqueue(QUEUE, [part]))

    def enqueue_waiter(self):
        extension, group = message_format.Extension(wait_for=self.choice("xy")), self.choice([b"", b"a", b"b"])
        packed = message_format.pack_message(b"%d" % self.driver.index, group=group, extension=extension)
        part = EnqueuePart(0, self.choice([500, 90_000]), message_format.pack([packed]))
        waits = c.AppliedOption(msgspec.Raw(c.encode(c.Waits())))
        assert not isinstance(self.driver.do(c.EnqueueWithOptions(QUEUE, [part], options=[waits])), Refused)

    def signal(self):
        assert not isinstance(self.driver.do(c.SendSignal(QUEUE, self.choice("xy"), b"true", 500)), Refused)

    def pause_group(self):
        choice = self.choice
        self.driver.do(c.PauseGroup(choice(self.keys), choice("ab"), choice(["pause", "resume"]), choice([None, 500])))

    def settle(self):
        if self.leases:
            leased, count = self.leases.pop(0)
            options = self.choice([{}, {"kind": c.Release}, {"kind": c.Nack, "delay_ms": 500}])
            self.driver.settle(leased, *range(count), **options)

    def wait(self):
        ms = self.choice([300, 1_100, 60_000])
        self.driver.wall_ms += ms
        self.driver.lease_ms += ms
        self.driver.do(c.Expire())

    def holds(self, key):
        view, before = self.driver.machine.view(), dict(self.driver.txn.values)
        found = {
            message_format.unpack_message(message.data).body: {hold.type for hold in view.holds(key, message)}
            for state in ("ready", "delayed")
            for message in view.peek(key, state, 1_000)[0]
        }
        assert self.driver.txn.values == before
        self.seen.update(*found.values())
        return found

    def compare(self):
        key = self.choice(self.keys)
        free = {body for body, holds in self.holds(key).items() if not holds}
        reply = self.driver.do(c.Lease(key, 1_000))
        delivered = set(self.driver.bodies(reply)) if isinstance(reply, Leased) else set()
        assert delivered <= free
        assert bool(delivered) == bool(free)
        after = self.holds(key)
        assert all(after[body] & {"rate-limit", "lease-limit"} for body in free - delivered)
        if delivered:
            self.leases.append((reply, len(delivered)))


@pytest.mark.sweep
@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 60), marks=pytest.mark.slow)], ids=["few", "many"])
def test_a_lease_delivers_exactly_the_messages_without_holds(seeds, monkeypatch):
    monkeypatch.setattr(group_limits, "REGROUPED_MAX", 1)  # so that leases meet groups that still have an old limit
    seen = set()
    for seed in seeds:
        run = Run(seed)
        rare_steps = [run.define, run.pause_group, run.wait, run.enqueue_waiter, run.signal]
        for _ in range(60):
            run.choice([*rare_steps, *[run.enqueue, run.settle, run.compare] * 2])()
        run.enqueue()
        run.driver.do(Void(run.driver.index, f"queue {QUEUE}", "KeyError", "leases.py:1"))
        run.compare()
        seen |= run.seen
    assert seen == set(get_args(HoldType))


def test_the_cost_does_not_grow_with_the_backlog(monkeypatch):
    def count_reads(backlog):
        driver, reads = Driver(), []
        driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_leased_per_group=3)))
        driver.do(c.Enqueue(QUEUE, small(b"x", backlog, b"a")))
        view, get = driver.machine.view(), driver.txn.get
        last = view.message(QUEUE, 0, backlog)

        def counted(scan):
            return lambda *args, **options: (reads.append(item) or item for item in scan(*args, **options))

        monkeypatch.setattr(driver.txn, "get", lambda key: reads.append(key) or get(key))
        for name in "scan", "keys":
            monkeypatch.setattr(driver.txn, name, counted(getattr(driver.txn, name)))
        assert [hold.type for hold in view.holds(QUEUE, last)] == ["group-limit"]
        return len(reads)

    assert 0 < count_reads(10) == count_reads(1_000) < 20


def test_a_fifo_message_that_returns_ahead_of_its_leased_group_is_not_held():
    driver = Driver()
    driver.do(c.DefineQueue(QUEUE, c.QueueSettings(max_leased_per_group=1)))
    driver.do(c.Enqueue(QUEUE, small(b"x", 3, b"a")))
    driver.settle(driver.do(c.LeaseGroups(QUEUE, 3)), 0, 2, kind=c.Release)
    view = driver.machine.view()
    holds = [[hold.type for hold in view.holds(QUEUE, message)] for message in view.peek(QUEUE, "ready", 9)[0]]
    assert len(driver.bodies(driver.do(c.LeaseGroups(QUEUE, 3)))) == 1
    assert holds == [[], ["group-limit"]]
