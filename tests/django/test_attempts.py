"""The record from which a task's result gets its times and workers."""

from raftq.django.attempts import UNKNOWN_WORKER, Attempts

RETRIED = Attempts().with_attempt(1, 100, "a").with_attempt(3, 300, "c")


def test_a_retry_keeps_the_start_and_the_earlier_workers():
    assert (RETRIED.started_at_ms, RETRIED.last_attempted_at_ms) == (100, 300)
    assert RETRIED.worker_ids(3) == ["a", UNKNOWN_WORKER, "c"]


def test_a_redriven_task_starts_anew():
    redriven = RETRIED.with_attempt(1, 400, "d")
    assert (redriven.started_at_ms, redriven.worker_ids(1)) == (400, ["d"])
