"""Records the purges and deletions that drop the chains of their steps, instead of failing them.

An undo or a restore can return a step with its chain, but cannot take back an error callback. The cleanup of a purge
may outlast an upgrade, and an undo knows only the machine version of the purge itself. So that version decides.

Owns the table PURGED_STEPS. Invariant: each record belongs to a queue number whose leftovers are being removed.
"""

from raftq.queues import keys, records
from raftq.queues.state import State

#: Table: queue number -> empty. The cleanup removes the record after those of the queue's steps.
PURGED_STEPS = keys.table(b"\xf8", cleanup_order=248)


def add(state: State, queue: int) -> None:
    state.txn.put(keys.queue_prefix(PURGED_STEPS, queue), records.EMPTY)


def drops_chains(state: State, queue: int) -> bool:
    return state.txn.get(keys.queue_prefix(PURGED_STEPS, queue)) is not None
