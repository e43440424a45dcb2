"""Records the batches that their first failed part cancels (`dead="cancel"`), and that failure.

A failure is a part, or a step before a part, that is dead-lettered or discarded. `Batches` stores it at once, and
cancels the batch at the end of the command, because a transaction has validated its later operations by then. The
cancellation takes constant time: `cancelled_parts` removes the other parts afterwards.

When such a batch completes, its failure also cancels each batch that fails fast and has a part among the dropped
follow-ups.

Owns the table FAIL_FAST. Invariants: each record belongs to a named batch that does not wait for dead letters. Between
commands, a batch with a failure is cancelled.
"""

from typing import Final

import msgspec

from raftq.queues import records
from raftq.queues.features.batches import cancellations
from raftq.queues.keys import table
from raftq.queues.records import MessagePosition
from raftq.queues.state import State

#: Table: batch number -> FailureRecord, or empty before a failure. A record is deleted with the batch's results.
FAIL_FAST = table(b"\xc2")

#: The reasons for which a message leaves its queue on request. Every other reason is a failure.
REMOVAL_REASONS: Final = ("cancelled", "deleted", "replaced")


class FailureRecord(msgspec.Struct, array_like=True, gc=False):
    #: Key of the queue in which the job has failed. For a partition, the key of the whole queue.
    queue: str
    position: MessagePosition
    reason: str
    #: The indexes of the batch's parts that the failure drops: later steps of the job's chain, or follow-ups of an
    #: inner batch. They count as lost and not as cancelled, even if `follow_up_backlog` drops them in a later command.
    lost_steps: list[int]


_decode = msgspec.msgpack.Decoder(FailureRecord).decode


def on_create(state: State, batch: int) -> None:
    state.txn.put(_key(batch), records.EMPTY)


def awaits_failure(state: State, batch: int) -> bool:
    """Return whether the batch fails fast, and neither a failure nor a request has cancelled it yet."""
    return state.txn.get(_key(batch)) == records.EMPTY and cancellations.cancelled_by(state, batch) is None


def store_failure(state: State, batch: int, failure: FailureRecord) -> None:
    state.txn.put(_key(batch), records.encode(failure))


def find_failure(state: State, batch: int) -> FailureRecord | None:
    value = state.txn.get(_key(batch))
    return _decode(value) if value else None


def is_lost_step(state: State, batch: int, part: int) -> bool:
    failure = find_failure(state, batch)
    return failure is not None and part in failure.lost_steps


def remove(state: State, batch: int) -> None:
    if state.txn.get(_key(batch)) is not None:
        state.txn.delete(_key(batch))


def _key(batch: int) -> bytes:
    return FAIL_FAST + batch.to_bytes(8, "big")
