"""Records the queues that have held parts of a batch. Consumers of these queues may add parts without a grant on the
batch.

A queue stays listed until the batch is deleted, so a worker's retry is authorized like its first attempt, even after
its own part has finished.

Owns the table PART_QUEUES. Invariant: a record exists only for a named batch that was created at machine version
versions.PART_QUEUES or later. Older batches have no record, since the queues of their earlier parts are not known.
"""

from typing import Final

from raftq.queues import versions
from raftq.queues.keys import table
from raftq.queues.state import State

#: Table: batch number -> a line feed, then the key of each queue followed by a line feed.
PART_QUEUES = table(b"\x98")
#: Maximum size of a record. Queues that do not fit are not listed, so their consumers need a grant on the batch.
RECORD_BYTES_MAX: Final = 16 * 1024
#: More than the longest queue key with its line feed.
_LINE_BYTES: Final = 512


def on_create(state: State, batch: int) -> None:
    if state.cluster.version >= versions.PART_QUEUES:
        state.txn.put(_key(batch), b"\n")


def on_part(state: State, batch: int, queue_number: int) -> None:
    """Add the queue to the batch's list.

    Called when a job of the batch is enqueued, dead-lettered or redriven there.
    """
    listed = state.txn.get(_key(batch))
    queue = None if listed is None else state.queues.by_number(queue_number)
    if listed is not None and queue is not None:
        line = b"%b\n" % queue.key.encode()
        if b"\n" + line not in listed and len(listed) + len(line) <= RECORD_BYTES_MAX:
            state.txn.put(_key(batch), listed + line)


def on_forget(state: State, batch: int) -> None:
    if state.txn.get(_key(batch)) is not None:
        state.txn.delete(_key(batch))


def read(state: State, batch: int) -> list[str] | None:
    """Return the keys of the queues that have contained jobs of the batch.

    Return None if the batch was created under an older machine version, which did not record them.
    """
    listed = state.txn.get(_key(batch))
    return None if listed is None else decode(listed)


def read_if_complete(state: State, batch: int) -> list[str] | None:
    """Like `read`, but also return None if the record is so full that a queue may have been left out."""
    listed = state.txn.get(_key(batch))
    return None if listed is None or len(listed) + _LINE_BYTES > RECORD_BYTES_MAX else decode(listed)


def decode(listed: bytes) -> list[str]:
    return listed.decode().split()


def _key(batch: int) -> bytes:
    return PART_QUEUES + batch.to_bytes(8, "big")
