"""Audits the tables of message histories, and builds history records for the reference model."""

from collections.abc import Collection, Mapping
from typing import Any

from raftq.queues import keys
from raftq.queues.features import message_history
from raftq.queues.features.message_history import (
    FINISHED_HISTORY,
    HISTORY,
    MOVED,
    DeliveryAttempt,
    Entry,
    HistoryRecord,
    Move,
    decode_finished_history,
    decode_history,
)
from raftq.queues.features.results import OUTCOME, decode_outcome
from raftq.queues.invariants import raise_invariant_broken
from raftq.replication.state_machine import Tables


def make_attempt(outcome: str, now_ms: int, worker: Any, error: str = "") -> DeliveryAttempt:
    """Build the history record of one delivery attempt.

    `worker` is a `queue_state.Worker`, or None if the lease named no worker.
    """
    return DeliveryAttempt(outcome, now_ms, worker and worker.name, worker and worker.since_ms, error)


def visible_history(entries: list[Entry]) -> HistoryRecord:
    """Truncate a message's history as the state machine does.

    Keep the latest delivery attempts, the first and the latest moves between queues, and all other events.
    """
    attempts = [event for event in entries if isinstance(event, DeliveryAttempt)]
    moves = [event for event in entries if isinstance(event, Move)]
    earlier = max(len(attempts) - message_history.ATTEMPTS_MAX, 0)
    dropped = [*attempts[:earlier], *moves[1 : max(len(moves) - message_history.MOVES_MAX + 1, 1)]]
    return HistoryRecord([event for event in entries if not any(event is other for other in dropped)], earlier)


def check(txn: Tables, live: Mapping[int, Collection[tuple[int, int]]]) -> None:
    """Check the history tables. `live` maps each queue number to the positions of the queue's live messages."""
    histories = {key[1:]: decode_history(value) for key, value in txn.scan(HISTORY, HISTORY + b"\xff" * 16)}
    for message_key, record in histories.items():
        queue = keys.queue_of(HISTORY + message_key)
        at = keys.position_of(HISTORY + message_key)
        if queue in live and (at not in live[queue] or not record.entries):
            raise_invariant_broken(f"{record} at {at} of queue {queue}")
    for key, message_key in txn.scan(MOVED, MOVED + b"\xff" * 16):
        old = keys.queue_of(key), *keys.position_of(key)
        moves = [
            event.origin for event in histories.get(message_key, HistoryRecord()).entries if isinstance(event, Move)
        ]
        if old[0] in live and old not in [(left.queue_number, left.priority, left.number) for left in moves]:
            raise_invariant_broken(f"{old} leads to {message_key.hex()}, which was never there")
    with_outcome = set()
    for key, value in txn.scan(OUTCOME, OUTCOME + b"\xff" * 16):
        priority, number = keys.position_of(key)
        with_outcome |= {(keys.queue_of(key), priority, number + at) for at in range(decode_outcome(value).count)}
    for key, value in txn.scan(FINISHED_HISTORY, FINISHED_HISTORY + b"\xff" * 16):
        queue = keys.queue_of(key)
        priority, number = keys.position_of(key)
        if queue in live and not with_outcome.issuperset(
            (queue, priority, number + at) for at in range(decode_finished_history(value).count)
        ):
            raise_invariant_broken(
                f"{decode_finished_history(value)} at {priority}-{number} of queue {queue}, whose end is not kept"
            )
