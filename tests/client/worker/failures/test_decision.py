"""The rules for the end of a job, without a worker."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftq import PauseQueue, Rejected
from raftq.client.worker.failures.decision import Decision, Retries, decide

DEAD = {"dead_letter_queue": "dead"}


@pytest.mark.parametrize(
    ("error", "failures", "settings", "is_outage", "expected"),
    [
        (None, 2, DEAD, True, Decision("ack")),
        (OSError(), 1, DEAD, False, Decision("retry", 2)),
        (OSError(), 1, {"backoff": {"initial_seconds": 9}}, False, Decision("retry", None)),
        (OSError(), 2, DEAD, False, Decision("dead letter")),
        (OSError(), 2, {}, False, Decision("retry", 4)),
        (OSError(), 2, DEAD, True, Decision("release", 8)),
        (Rejected(), 0, DEAD, True, Decision("dead letter")),
        (Rejected(), 0, {}, False, Decision("retry", 1)),
        (PauseQueue(7, group=True), 2, DEAD, True, Decision("release", None, 7, True)),
    ],
)
def test_each_outcome_has_its_settlement(error, failures, settings, is_outage, expected):
    attempt = SimpleNamespace(_release_seconds_max=30, deliveries=4, failures=failures)
    assert decide(error, attempt, Retries(2), settings, is_outage=is_outage) == expected
