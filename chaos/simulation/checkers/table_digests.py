"""Checks that all nodes have equal tables, by comparing their digests with each other and with an in-memory replay of
the log.
"""

from typing import Final

from xxhash import xxh3_128

from raftq.chaos.simulation.history import History, NodeView, Violation, decode_entry
from raftq.chaos.simulation.reference import table_audit
from raftq.queues import commands
from raftq.queues.invariants import InvariantBroken
from raftq.queues.machine import Machine
from raftq.queues.views.view import View
from raftq.replication.state_machine import Meta, Tables
from raftq.storage.digest import SIZES
from raftq.storage.memory_transaction import MemoryTxn

_AFTER_ALL: Final = b"\xff"


class InMemoryReplica:
    """Replays the committed log through the real state machine, with tables in memory."""

    def __init__(self) -> None:
        self.tables = MemoryTxn()
        self._machine = Machine(self.tables)

    def apply(self, index: int, term: int, entry: bytes) -> None:
        payload = decode_entry(entry)
        if payload is None:
            return
        meta = Meta(index, 0, term, *payload[0])
        for position, data in enumerate(payload[1]):
            meta.position = position
            self._machine.run(meta, commands.decode(data))
        self._machine.end_entry(meta)

    def view(self) -> View:
        return self._machine.view()


def digest(tables: Tables) -> str:
    """Return the digest that `storage.digest` would compute for these tables."""
    hashed = xxh3_128()
    for key, value in tables.scan(b"", _AFTER_ALL):
        hashed.update(SIZES.pack(len(key), len(value)) + key + value)
    return hashed.hexdigest()


class Digests:
    """Checks that table digests at the same applied index are equal: on all nodes, at any time, and in the in-memory
    replica.
    """

    def __init__(self) -> None:
        #: Applied index -> (digest, the node that reported it first).
        self.by_index: dict[int, tuple[str, str]] = {}

    def record(self, node: str, index: int, digest: str) -> None:
        first = self.by_index.setdefault(index, (digest, node))
        if first[0] != digest:
            raise Violation(
                "equal digests", f"at index {index} the digest of {node} is {digest}, that of {first[1]} is {first[0]}"
            )


def check_final_tables(history: History, digests: Digests, nodes: list[NodeView]) -> View:
    """Check the internal consistency of every node's state machine tables, and compare them with a replay of the whole
    committed log.

    Return a read-only view of the state after that replay.
    """
    for node in nodes:
        _audit(node.id, node.tables())
        digests.record(node.id, node.applied_index, digest(node.tables()))
    replica = InMemoryReplica()
    for index in range(1, history.known + 1):
        entry = history.log.get(index)
        if entry is not None and not history.is_skipped(index):
            replica.apply(index, entry.term, entry.command)
        if index in digests.by_index:
            digests.record("the canonical log", index, digest(replica.tables))
    _audit("the canonical log", replica.tables)
    return replica.view()


def _audit(name: str, tables: Tables) -> None:
    try:
        table_audit.check(tables)
    except InvariantBroken as error:
        raise Violation("one holder a message", f"tables of {name}: {error}") from error
