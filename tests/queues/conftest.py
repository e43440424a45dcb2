"""Shared by the unit tests of the state machine: a machine in memory, and short calls to use it."""

from copy import deepcopy
from typing import Any

import msgspec
import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.queues import keys, message_format
from raftq.queues.commands import Ack, Command, Enqueue, EnqueuePart, Lease, Slots
from raftq.queues.machine import Machine
from raftq.queues.replies import Effect, Leased, Reply
from raftq.replication.state_machine import Meta
from raftq.storage.memory_transaction import MemoryTxn
from tests import machine_version

QUEUE = "default/jobs"


def blob(*bodies: bytes) -> bytes:
    return message_format.pack([message_format.pack_message(body) for body in bodies])


def clear(value: Any) -> None:
    """Empty all lists and dictionaries in a command. The state must keep none of them: others may change them."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.astuple(value)
    if isinstance(value, list | tuple | dict):
        for one in value.values() if isinstance(value, dict) else value:
            clear(one)
        if not isinstance(value, tuple):
            value.clear()


class Driver:
    """Applies commands, each in an entry of its own unless they are passed to `together`.

    Audits the tables after each entry.
    """

    def __init__(self, version: int | None = None) -> None:
        self.txn = MemoryTxn()
        self.machine = Machine(self.txn)
        self.lease_ms = 1_000
        self.wall_ms = 1_700_000_000_000
        self.index = machine_version.start(self.machine, version, self.lease_ms, self.wall_ms)
        self.effects: list[Effect] = []

    def do(self, command: Command) -> Any:
        machine_version.refuse_downgrade(self.machine, command)
        return self.together(command)[0]

    def next_meta(self) -> Meta:
        self.index += 1
        return Meta(self.index, 0, 1, self.lease_ms, self.wall_ms)

    def together(self, *commands: Command) -> list[Reply]:
        self.index += 1
        commands = deepcopy(commands)
        replies, given = [], repr(commands)
        for position, command in enumerate(commands):
            meta = Meta(self.index, position, 1, self.lease_ms, self.wall_ms)
            reply, self.effects = self.machine.run(meta, command)
            replies.append(reply)
        self.machine.end_entry(Meta(self.index, 0, 1, self.lease_ms, self.wall_ms))
        assert repr(commands) == given, "a command was changed while it was applied"
        clear(commands)
        table_audit.check(self.txn)
        return replies

    def next_work(self) -> tuple[int | None, int | None]:
        """Return `Machine.next_due` without the sweep, which every removal of a message schedules."""
        txn = deepcopy(self.txn)
        for key in self.keys(keys.CLEANUP_TIMER):
            if keys.timer_record(key) == keys.REMOVED:
                txn.delete(key)
        return Machine(txn).next_due()

    def restart(self) -> None:
        self.machine = Machine(self.txn)

    def enqueue(self, *bodies: bytes, priority: int = 0, delay_ms: int | None = None) -> Any:
        return self.do(Enqueue(QUEUE, [EnqueuePart(priority, delay_ms, blob(*bodies))]))

    def lease(self, count: int = 1_000, lease_ms: int | None = None, **options: Any) -> Leased:
        reply = self.do(Lease(QUEUE, count, lease_ms, **options))
        assert isinstance(reply, Leased)
        return reply

    def settle(self, leased: Leased, *slots: int, kind: type = Ack, **options: Any) -> list[int]:
        reply = self.do(kind(QUEUE, leased.queue_number, [Slots(leased.lease_id, list(slots))], **options))
        return list(reply.results[0])

    def bodies(self, leased: Leased) -> list[bytes]:
        return [
            message_format.unpack_message(got.data).body for got in self.machine.deliveries(leased) if got is not None
        ]

    def info(self, key: str = QUEUE) -> Any:
        return self.machine.view().queue(key)

    def keys(self, table: bytes) -> list[bytes]:
        return [key for key in self.txn.values if key[:1] == table]


@pytest.fixture
def driver() -> Driver:
    return Driver()
