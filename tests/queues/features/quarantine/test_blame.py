"""Each planted defect is blamed on the right owner, and one quarantine is enough for the other work to continue."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import commands as c
from raftq.queues import expiry, keys, message_format
from raftq.queues.features.batches.batches import BATCH
from raftq.queues.features.external_ids import NAMED_JOB
from raftq.queues.features.quarantine import blame
from raftq.queues.features.schedules.schedules import SCHEDULE
from raftq.queues.features.topics.topics import TOPIC
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.commands import SetVersion, Void
from raftq.replication.replica import Quarantined
from raftq.replication.state_machine import Meta
from raftq.storage.memory_transaction import MemoryTxn
from tests.queues.conftest import blob

GOOD, BAD, NEWS = "default/good", "default/bad", "default/news"
GOOD_NUMBER, BAD_NUMBER = 1, 2
PART = c.EnqueuePart(0, None, blob(b"1"))
FIRST_LEASE = [c.Slots(1, [0])]


class DefectiveTxn(MemoryTxn):
    """Tables in which each change of certain keys raises."""

    is_defective: Callable[[bytes], bool] = staticmethod(lambda _key: False)

    def put(self, key: bytes, value: bytes) -> None:
        self._check(key)
        super().put(key, value)

    def delete(self, key: bytes) -> None:
        self._check(key)
        super().delete(key)

    def _check(self, key: bytes) -> None:
        if self.is_defective(key):
            raise KeyError(key)


class Node:
    def __init__(self) -> None:
        self.txn, self.index, self.now_ms = DefectiveTxn(), 0, 1_000
        self.machine = QueueMachine(self.txn)

    def apply(self, command: Any) -> str | None:
        """Apply an entry. If it fails, roll it back and return its owner."""
        self.index += 1
        meta, before, failed = Meta(self.index, 0, 1, self.now_ms, self.now_ms), dict(self.txn.values), command
        try:
            self.machine.apply(meta, command, asked=True)
            failed = None
            self.machine.end_entry(meta)
        except KeyError:
            owner = self.machine.owner_of_failure(failed)
            is_defective, self.txn = self.txn.is_defective, DefectiveTxn()
            for key, value in before.items():
                self.txn.put(key, value)
            self.txn.is_defective, self.machine, broken = is_defective, QueueMachine(self.txn), self.machine
            self.machine.take_over_views(broken)
            return owner or "unknown"
        return None


@pytest.fixture
def node() -> Node:
    node = Node()
    for command in (
        SetVersion(c.VERSION_MAX),
        c.DefineQueue(GOOD, c.QueueSettings(dead_letter_queue=BAD, max_failures=1)),
        c.DefineQueue(BAD, c.QueueSettings()),
        c.DefineTopic(NEWS),
        c.Subscribe(NEWS, GOOD),
        c.Subscribe(NEWS, BAD),
    ):
        assert node.apply(command) is None
    return node


def in_bad_queue(key: bytes) -> bool:
    return key[:1] in (*keys.per_queue_tables(), keys.QUEUE) and keys.queue_of(key) == BAD_NUMBER


def in_table(table: bytes) -> Callable[[bytes], bool]:
    return lambda key: key[:1] == table


def schedule(queue: str) -> c.DefineSchedule:
    return c.DefineSchedule("default/often", c.Schedule(None, "UTC", 100, queue, None, PART), 1_100)


LEASED = [c.Enqueue(GOOD, [PART]), c.Lease(GOOD, 1, 100)]
THEN = [c.AppliedOption(msgspec.Raw(c.encode(c.InBatch(then=[c.FollowUp(BAD, PART)]))))]
TICK = c.Tick("default/often", 1_100, 1_200, 1_100)
CREATE_BATCH = c.CreateBatch("default/import", [], 100, 0)
#: Name -> (commands before the defect, the command that fails).
IN_BAD_QUEUE: dict[str, tuple[list[Any], Any]] = {
    "end of the entry": ([], c.Enqueue(BAD, [PART])),
    "lease": ([c.Enqueue(BAD, [PART])], c.Lease(BAD, 1)),
    "transaction": ([], c.Transact("default", [c.Enqueue(GOOD, [PART]), c.Enqueue(BAD, [PART])])),
    "publish": ([], c.Publish(NEWS, [PART])),
    "dead letter": (LEASED, c.Reject(GOOD, GOOD_NUMBER, FIRST_LEASE)),
    "dead letter of an expired lease": (LEASED, c.Expire()),
    "then": ([c.EnqueueWithOptions(GOOD, [PART], options=THEN), LEASED[1]], c.Ack(GOOD, GOOD_NUMBER, FIRST_LEASE)),
    "redrive": ([c.Enqueue(GOOD, [PART]), c.Redrive(GOOD, BAD)], c.Expire()),
    "tick": ([schedule(BAD)], TICK),
    "expired lease": ([c.Enqueue(BAD, [PART]), c.Lease(BAD, 1, 100)], c.Expire()),
    "delay": ([c.Enqueue(BAD, [c.EnqueuePart(0, 100, PART.blob)])], c.Expire()),
}
CASES = {name: (*case, in_bad_queue, f"queue {BAD}") for name, case in IN_BAD_QUEUE.items()} | {
    "cleanup": ([c.Enqueue(BAD, [PART]), c.DeleteQueue(BAD)], c.Expire(), in_bad_queue, "task 7a00000002"),
    "topic": ([], c.Publish(NEWS, [PART]), in_table(TOPIC), f"topic {NEWS}"),
    "schedule": ([schedule(GOOD)], TICK, in_table(SCHEDULE), "schedule default/often"),
    "batch": ([CREATE_BATCH], c.CloseBatch("default/import"), in_table(BATCH), "batch default/import"),
    "timer of a batch": ([CREATE_BATCH], c.Expire(), in_table(BATCH), "batch default/import"),
}

NAMED = c.EnqueuePart(0, None, message_format.pack([message_format.pack_message(b"1", attributes=b'{"raftq_id":"7"}')]))
NAMED_THEN = [c.AppliedOption(msgspec.Raw(c.encode(c.InBatch(then=[c.FollowUp(BAD, NAMED)]))))]
OF_NAMES: dict[str, tuple[list[Any], Any]] = {
    "transaction": ([], c.Transact("default", [c.Enqueue(GOOD, [NAMED]), c.Enqueue(BAD, [NAMED])])),
    "publish": ([], c.Publish(NEWS, [NAMED])),
    "then": (
        [c.EnqueueWithOptions(GOOD, [NAMED], options=NAMED_THEN), LEASED[1]],
        c.Ack(GOOD, GOOD_NUMBER, FIRST_LEASE),
    ),
    "redrive": ([c.Enqueue(GOOD, [NAMED]), c.Redrive(GOOD, BAD)], c.Expire()),
    "move": ([c.Enqueue(GOOD, [NAMED])], c.MoveMessages(GOOD, BAD)),
}


def in_names_of_bad_queue(key: bytes) -> bool:
    return key[:1] == NAMED_JOB and keys.queue_of(key) == BAD_NUMBER


CASES |= {f"name in a {name}": (*case, in_names_of_bad_queue, f"queue {BAD}") for name, case in OF_NAMES.items()}


@pytest.mark.sweep
@pytest.mark.parametrize("name", CASES)
def test_one_quarantine_contains_the_defect(node: Node, name: str) -> None:
    before, command, is_defective, owner = CASES[name]
    assert [node.apply(item) for item in before] == [None] * len(before)
    node.txn.is_defective = is_defective
    node.now_ms += 500
    assert node.apply(command) == owner
    assert node.apply(Void(node.index, owner, "KeyError", "")) is None
    assert node.machine.is_quarantined(owner)
    assert [node.apply(item) for item in (command, c.Expire(), c.Enqueue(GOOD, [PART]))] == [None] * 3
    table_audit.check(node.txn)
    node.txn.is_defective = lambda _key: False
    assert [node.apply(item) for item in (c.LiftQuarantine(owner), c.Expire())] == [None] * 2
    table_audit.check(node.txn)


def test_a_defect_in_the_check_of_a_name_is_blamed_on_its_queue(node: Node) -> None:
    node.apply(c.Enqueue(BAD, [NAMED]))
    node.txn.is_defective = in_names_of_bad_queue
    node.now_ms += 120_000  # the name's turn is within the next whole minute
    assert node.apply(c.Expire()) == f"queue {BAD}"
    assert node.apply(Void(node.index, f"queue {BAD}", "KeyError", "")) is None
    assert node.apply(c.Expire()) is None


def test_a_failure_in_reading_the_leased_messages_is_blamed_on_their_queue(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.apply(c.Enqueue(BAD, [PART]))
    monkeypatch.setattr("raftq.queues.machine.deliveries_of_range", lambda *_: {}[0])
    assert node.apply(c.Lease(BAD, 1)) == f"queue {BAD}"


def test_a_view_from_before_a_failed_entry_shows_none_of_its_changes(node: Node) -> None:
    view = node.machine.view()
    node.txn.is_defective = in_bad_queue
    for _attempt in range(2):
        assert node.apply(c.Transact("default", [c.Enqueue(GOOD, [PART]), c.Enqueue(BAD, [PART])]))
        assert view.message_count(GOOD) == 0


def test_a_defect_in_one_partition_is_blamed_on_the_whole_queue(node: Node) -> None:
    node.apply(c.DefineQueue("default/wide", c.QueueSettings(), partitions=2))
    node.txn.is_defective = in_table(keys.BLOCK)
    assert node.apply(c.Enqueue("default/wide", [PART])) == "queue default/wide"


def test_the_loops_over_timers_have_the_variables_that_are_read(node: Node) -> None:
    for name, variable in blame.TIMER_LOOPS.items():
        function = getattr(expiry, name, None) or getattr(node.machine._state.blocks, name)
        assert variable in function.__code__.co_varnames


@pytest.mark.parametrize(
    ("failing", "other"), [(c.PurgeQueue(BAD), c.DeleteQueue(BAD)), (c.DeleteQueue(BAD), c.PurgeQueue(BAD))]
)
def test_the_retry_of_a_failed_purge_or_deletion_is_refused_until_the_lift(
    node: Node, failing: Any, other: Any
) -> None:
    owner = f"queue {BAD}"
    node.apply(c.Enqueue(BAD, [PART]))
    node.txn.is_defective = in_table(keys.DELETED)
    assert node.apply(failing) == owner
    node.apply(Void(node.index, owner, "KeyError", "purges.py:7", "0.5.0"))
    with pytest.raises(Quarantined):
        node.machine.admit(failing, None, None)
    node.machine.admit(other, None, None)
    node.apply(c.LiftQuarantine(owner))
    node.apply(Void(node.index, owner, "KeyError", "leases.py:7", "0.5.0"))
    node.machine.admit(failing, None, None)
