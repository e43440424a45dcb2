"""Records which batches were cancelled. A cancelled batch takes no further parts, and neither the batch nor the chain
of any of its parts succeeds.

Owns the table CANCELLED. Invariant: a record exists only for a named batch that is closed or has failed.
"""

import msgspec

from raftq.queues import records
from raftq.queues.keys import table
from raftq.queues.state import State

#: Table: batch number -> CancellationRecord.
CANCELLED = table(b"\xc1")


class CancellationRecord(msgspec.Struct, array_like=True, gc=False):
    #: Name of the token that cancelled the batch first. "" if the node required no token, or after a failure.
    by: str


_decode = msgspec.msgpack.Decoder(CancellationRecord).decode


def add(state: State, batch: int, by: str) -> None:
    if cancelled_by(state, batch) is None:
        state.txn.put(_key(batch), records.encode(CancellationRecord(by)))


def cancelled_by(state: State, batch: int) -> str | None:
    """Return who cancelled the batch with this number, or None if the batch was not cancelled."""
    value = state.txn.get(_key(batch))
    return None if value is None else _decode(value).by


def on_forget(state: State, batch: int) -> None:
    if cancelled_by(state, batch) is not None:
        state.txn.delete(_key(batch))


def _key(batch: int) -> bytes:
    return CANCELLED + batch.to_bytes(8, "big")
