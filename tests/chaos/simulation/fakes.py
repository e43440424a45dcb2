"""Fake nodes and operations for tests of the checkers."""

from collections.abc import Sequence
from typing import Any

import msgspec

from raftq.chaos.simulation.history import Op, ReadResult
from raftq.queues import commands, message_format
from raftq.queues.commands import Command, Enqueue, EnqueuePart
from raftq.replication import entries
from raftq.replication.entries import Clocks
from raftq.replication.raft import membership
from raftq.replication.raft.journal import NO_OP, REGULAR
from raftq.storage.memory_transaction import MemoryTxn

WALL_MS = 1_700_000_000_000


def entry(*given: Command, lease_ms: int = 0, wall_ms: int = 0) -> bytes:
    """Return an entry of the log, with clocks in milliseconds after the first one."""
    clocks = Clocks(1_000 + lease_ms, WALL_MS + wall_ms)
    return entries.encode(clocks, [commands.encode(command) for command in given], REGULAR)


def put(body: str, *, priority: int = 0, queue: str = "default/q", count: int = 1) -> Enqueue:
    """Return messages that are ready at once."""
    messages = [message_format.pack_message(f'"{body}{at}"'.encode()) for at in range(count)]
    return Enqueue(queue, [EnqueuePart(priority, 0, message_format.pack(messages))])


class FakeNode:
    """Implements `history.NodeView`. The log is (term, command) from index 1 on, the first a no-op."""

    def __init__(self, name: str, log: Sequence[tuple[int, bytes]] = ()) -> None:
        self.id = name
        self.incarnation = self.disk = 1
        self.role = "follower"
        self.term = 0
        self.vote: str | None = None
        self.first_index = 1
        self.log: list[tuple[int, bytes]] = [(0, NO_OP), *log]
        self.commit_index = self.applied_index = 1
        self.received_bytes = self.synced_commit = 0
        self.digested: tuple[int, str] | None = None
        self.txn = MemoryTxn()
        self.members: tuple[str, ...] = ("n1", "n2", "n3")
        self.configuration = membership.bootstrap({name: name for name in self.members})

    @property
    def last_index(self) -> int:
        return len(self.log)

    @property
    def durable_index(self) -> int:
        return len(self.log)

    def term_at(self, index: int) -> int | None:
        return self.log[index - 1][0] if self.first_index <= index <= len(self.log) else None

    def entries(self, first: int, last: int) -> list[tuple[int, bytes]]:
        return self.log[first - 1 : last] if self.first_index <= first else []

    def match(self, node: str) -> int:
        return 0

    def voters(self) -> tuple[str, ...]:
        return self.members

    def digest(self) -> tuple[int, str]:
        return self.digested or (self.applied_index, "same")

    def tables(self) -> MemoryTxn:
        return self.txn

    def restarted(self) -> None:
        self.incarnation += 1
        self.role = "follower"


class Attempts:
    """Makes operations of clients with different ids and increasing times."""

    def __init__(self, checkers: Any) -> None:
        self._checkers = checkers
        self._now = 0.0
        self._count = 0

    def begin(self, command: Command | None, query: Any = None) -> Op:
        self._count += 1
        self._now += 1
        data = commands.encode(command) if command is not None else msgspec.msgpack.encode(query)
        op = Op(self._count, "c1", "read" if command is None else "write", data, "n1", self._now)
        self._checkers.invoked(op)
        return op

    def end(self, op: Op, outcome: Any, index: int = 0, position: int = 0, reply: Any = None, **more: Any) -> Op:
        self._now += 1
        op.returned_at, op.outcome = self._now, outcome
        if outcome == "ok" and op.kind == "write":
            op.index, op.position, op.reply = index, position, reply
            op.messages = more.get("messages")
        elif outcome == "ok":
            op.view = ReadResult(index, reply)
        self._checkers.returned(op)
        return op
