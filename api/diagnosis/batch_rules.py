"""Diagnostic rules for batch workflows: decide from a batch's state why it is stuck or has failed.

The rules are pure functions: they read no clock and no tables. Their texts name no queue, since a token for the batch
may have no scope on it.
"""

from collections.abc import Iterator

from raftq.api.diagnosis.cause_types import Finding, format_count, format_duration, format_time, make_finding
from raftq.api.http import identifiers
from raftq.queues.replies import BatchState


def find(batch: BatchState, now_ms: int, *, has_dead_letters: bool) -> Iterator[Finding]:
    """Yield the reasons (causes) why the batch of jobs is stuck, has failed, or is about to fail.

    has_dead_letters: False if the dead letters were just purged, although the batch still counts them.
    """
    if batch.state == "failed":
        yield _failed_cause(batch, now_ms)
    if has_dead_letters and batch.ended_ms is None:
        yield waiting_cause(batch)
    if batch.fails_ms is not None and 2 * now_ms >= batch.created_ms + batch.fails_ms:
        yield _open_cause(batch, batch.fails_ms, now_ms)


def cancelled_cause(batch: BatchState) -> Finding:
    """Return the cause for a cancelled batch that still has a part to cancel."""
    return make_finding("cancelled-batch", batch.key, None, batch=identifiers.queue_name(batch.key))


def waiting_cause(batch: BatchState) -> Finding:
    return make_finding(
        "waiting-batch",
        batch.key,
        None,
        level="stuck" if batch.state == "closed" and batch.dead == batch.left else "look",
        batch=identifiers.queue_name(batch.key),
        waiting=batch.dead,
        letters=format_count(batch.dead, "dead letter", "dead letters"),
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
    callbacks = "It sends no follow-up messages other than error callbacks"
    if batch.ended_ms is None:
        callbacks = f"Its error callbacks wait for {format_count(batch.left, 'part', 'parts')}"

    return make_finding(
        "failed-batch",
        batch.key,
        batch.ended_ms,
        batch=identifiers.queue_name(batch.key),
        opened=format_time(batch.created_ms, now_ms),
        callbacks=callbacks,
    )
