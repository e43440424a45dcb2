"""Diagnostic rules for batch workflows: decide from a batch's state why it is stuck or has failed.

The rules are pure functions: they read no clock and no tables.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftq.api.diagnosis.cause_types import Finding, format_count, format_duration, format_time, make_finding
from raftq.api.http import identifiers
from raftq.queues.replies import BatchState


def find(batch: BatchState, dead_letter_queues: Sequence[str], now_ms: int) -> Iterator[Finding]:
    """Yield the reasons (causes) why the batch of jobs is stuck, has failed, or is about to fail.

    dead_letter_queues: keys of the queues that contain the batch's dead letters.
    """
    if batch.state == "failed":
        yield _failed_cause(batch, now_ms)
        return
    # This list can be empty although the batch still counts dead letters, if they were just purged.
    if dead_letter_queues:
        yield waiting_cause(batch, dead_letter_queues)
    if batch.fails_ms is not None and 2 * now_ms >= batch.created_ms + batch.fails_ms:
        yield _open_cause(batch, batch.fails_ms, now_ms)


def cancelled_cause(batch: BatchState, part_queue: str) -> Finding:
    """Return the cause for a cancelled batch that has a part to cancel in the queue with the key `part_queue`."""
    name = identifiers.queue_name(batch.key)
    queue = identifiers.queue_name(part_queue)
    return make_finding("cancelled-batch", batch.key, None, batch=name, part_queue=queue)


def waiting_cause(batch: BatchState, dead_letter_queues: Sequence[str]) -> Finding:
    queues = [identifiers.queue_name(key) for key in dead_letter_queues]
    return make_finding(
        "waiting-batch",
        batch.key,
        None,
        level="stuck" if batch.state == "closed" and batch.dead == batch.left else "look",
        batch=identifiers.queue_name(batch.key),
        waiting=batch.dead,
        letters=format_count(batch.dead, "dead letter", "dead letters"),
        queues=" and ".join(f"`{queue}`" for queue in queues),
        dead_letter_queue=queues[0],
    )


def _open_cause(batch: BatchState, fails_ms: int, now_ms: int) -> Finding:
    return make_finding(
        "open-batch",
        batch.key,
        batch.created_ms,
        batch=identifiers.queue_name(batch.key),
        parts=format_count(batch.parts, "part", "parts"),
        since=format_time(batch.created_ms, now_ms),
        length=format_duration(fails_ms - now_ms),
    )


def _failed_cause(batch: BatchState, now_ms: int) -> Finding:
    assert batch.ended_ms is not None, batch
    length = format_duration(batch.ended_ms - batch.created_ms)
    since = format_time(batch.ended_ms, now_ms)
    return make_finding(
        "failed-batch", batch.key, batch.ended_ms, batch=identifiers.queue_name(batch.key), length=length, since=since
    )
