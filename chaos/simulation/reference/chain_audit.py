"""Audits the tables that link the steps of a chain to each other, and to the batches that wait for them."""

from collections.abc import Container

from raftq.queues import keys
from raftq.queues.features.batches.follow_up_backlog import BACKLOG, BACKLOG_STEP
from raftq.queues.features.batches.sent_steps import SENT, decode_sent
from raftq.queues.features.results import OUTCOME, decode_outcome
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.ready_messages import floor_key
from raftq.replication.state_machine import Tables

_END = b"\xff" * 16


def check(txn: Tables, queues: Container[int]) -> None:
    """`queues` has the numbers of the queues that exist. Raises InvariantBroken."""
    for key, _ in txn.scan(BACKLOG_STEP, BACKLOG_STEP + _END):
        if txn.get(BACKLOG + key[1:]) is None:
            raise_invariant_broken(f"the step {key.hex()} is not in the backlog")

    for key, value in txn.scan(SENT, SENT + _END):
        queue = keys.queue_of(key)
        if queue not in queues:
            continue
        priority, number = keys.position_of(key)
        outcome_key = floor_key(txn, OUTCOME, queue, priority, number)
        end = 0 if outcome_key is None else _end_of(txn, outcome_key)
        if number >= end:
            raise_invariant_broken(f"{decode_sent(value)} at {priority}-{number} of queue {queue} has no outcome")


def _end_of(txn: Tables, outcome_key: bytes) -> int:
    return keys.position_of(outcome_key)[1] + decode_outcome(txn.get(outcome_key) or b"").count
