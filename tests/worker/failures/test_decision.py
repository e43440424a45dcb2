"""The rules for the end of a job, without a worker."""

from types import SimpleNamespace

import pytest

from raftq import PauseQueue, Rejected
from raftq.worker.failures import poison
from raftq.worker.failures.decision import Decision, Retries, decide
from raftq.worker.job_state import JobState, job_of

DEAD = {"dead_letter_queue": "dead"}


@pytest.mark.parametrize(
    ("error", "failures", "settings", "is_outage", "expected"),
    [
        (None, 2, DEAD, True, Decision("ack")),
        (OSError(), 1, DEAD, False, Decision("retry", 2)),
        (OSError(), 1, {"backoff": {"initial_seconds": 9}}, False, Decision("retry", None)),
        (OSError(), 2, DEAD, False, Decision("dead letter")),
        (OSError(), 2, {}, False, Decision("dead letter")),
        (OSError(), 2, DEAD, True, Decision("release", 8)),
        (Rejected(), 0, DEAD, True, Decision("dead letter")),
        (Rejected(), 0, {}, False, Decision("dead letter")),
        (PauseQueue(7, group=True), 2, DEAD, True, Decision("release", None, 7, True)),
    ],
)
def test_each_outcome_has_its_settlement(error, failures, settings, is_outage, expected):
    attempt = SimpleNamespace(_job_state=JobState(), deliveries=4, failures=failures)
    job_of(attempt).release_seconds_max = 30
    assert decide(error, attempt, Retries(2), settings, is_outage=is_outage) == expected


def delay(retries, failures, settings=None, **options):
    attempt = SimpleNamespace(_job_state=JobState(), deliveries=failures + 1, failures=failures)
    return decide(OSError(), attempt, retries, settings, **options).delay_seconds


@pytest.mark.parametrize(("backoff_seconds", "is_outage"), [(None, False), (3, False), (None, True)])
def test_a_delay_doubles_up_to_a_limit_after_any_number_of_failures(backoff_seconds, is_outage):
    first, second, late, last = (
        delay(Retries(None, backoff_seconds), each, is_outage=is_outage) for each in (0, 1, 30, 5000)
    )
    assert 2 * first == second < late == last


def test_jitter_only_shortens_the_default_backoff_and_a_handlers_backoff_overrides_the_queues():
    longest, middle, shortest = (delay(Retries(), 3, jitter=jitter) for jitter in (0, 0.5, 1))
    assert Retries().delay_seconds(3) == longest > middle > shortest > longest / 2
    assert delay(Retries(None, 3), 1, {"backoff": {"initial_seconds": 9}}, jitter=1) == 6


@pytest.mark.parametrize(
    ("settings", "retries", "expected"),
    [
        ({"max_failures": 4}, None, ["none", "none", "none", "lease again"]),
        ({"max_failures": 4}, 1, ["none", "none", "alone", "lease again"]),
        ({"max_failures": 1}, None, ["none", "lease again"]),
        ({"dead_letter_queue": None}, 0, ["none", "alone"]),
        (DEAD, 0, ["none", "alone"]),
        ({}, 0, ["none", "alone"]),
    ],
)
def test_a_suspect_is_given_up_only_after_it_has_crashed_alone_in_this_queue(settings, retries, expected):
    for failures, treatment in enumerate(expected):
        message = SimpleNamespace(failures=failures, nack_reason=poison.expiry_reason("jobs"))
        assert poison.treatment(message, "dead", settings, retries) == treatment
        assert poison.treatment(message, "jobs", settings, retries) == ("none" if treatment == "none" else "give up")
