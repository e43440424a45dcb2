"""Records which batches wait for a step of a chain, because a later step is one of their parts.

While such a step is a dead letter, it counts as a dead letter of each of these parts. A step from before
`versions.DEAD_STEPS` has no record: it may have become a dead letter without being counted.

Owns the table PARTS_AHEAD. Invariant: each record belongs to an unnamed batch.
"""

import msgspec

from raftq.queues import records, versions
from raftq.queues.keys import table
from raftq.queues.state import State

#: Table: number of a step's unnamed batch -> a batch number for each part among the later steps.
PARTS_AHEAD = table(b"\xf6")

decode = msgspec.msgpack.Decoder(list[int]).decode


def on_create(state: State, step: int, batches: list[int]) -> None:
    if batches and state.cluster.version >= versions.DEAD_STEPS:
        state.txn.put(_key(step), records.encode(batches))


def on_complete(state: State, step: int) -> None:
    if state.txn.get(_key(step)) is not None:
        state.txn.delete(_key(step))


def read(state: State, step: int) -> list[int]:
    value = state.txn.get(_key(step))
    return [] if value is None else decode(value)


def _key(step: int) -> bytes:
    return PARTS_AHEAD + step.to_bytes(8, "big")
