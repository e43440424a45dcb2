"""The retention that applies to a queue: its own, or else the one that it inherits.

Only implicit dead-letter queues inherit a retention, and `features/implicit_dead_letters.py` keeps it up to date. The
inherited value is no setting, so a program that writes the settings back does not make it the queue's own.

Owns the table INHERITANCE and caches all of it in memory.
"""

from typing import Final

import msgspec

from raftq.queues import keys, records
from raftq.queues.records import QueueKey, QueueRecord
from raftq.replication.state_machine import Tables

#: Table: key of an implicit dead-letter queue -> Inheritance.
INHERITANCE: Final = keys.table(b"\xa0")


class Inheritance(msgspec.Struct, array_like=True, gc=False, frozen=True):
    source: QueueKey
    #: The retention that applies to the source, or that applied when the source was deleted.
    retention_ms: int | None


decode_inheritance = msgspec.msgpack.Decoder(Inheritance).decode


class Retentions:
    def __init__(self, txn: Tables) -> None:
        self._txn = txn
        stored = txn.scan(INHERITANCE, INHERITANCE + b"\xff")
        self.inherited = {key[1:].decode(): decode_inheritance(value) for key, value in stored}

    def of(self, queue: QueueRecord) -> int | None:
        """Return the retention of the queue in milliseconds, or None if it keeps its messages forever."""
        own_ms = queue.settings.retention_ms
        if own_ms is not None or queue.key not in self.inherited:
            return own_ms
        return self.inherited[queue.key].retention_ms

    def inherited_ms(self, key: str) -> int | None:
        inheritance = self.inherited.get(key)
        return None if inheritance is None else inheritance.retention_ms

    def put(self, key: str, inheritance: Inheritance) -> None:
        self.inherited[key] = inheritance
        self._txn.put(INHERITANCE + key.encode(), records.encode(inheritance))

    def delete(self, key: str) -> None:
        del self.inherited[key]
        self._txn.delete(INHERITANCE + key.encode())
