"""The rule by which a worker stands back, under any order of events."""

import pytest
from hypothesis import given, settings, strategies

from raftq.worker.failures.streak import UNREAD, Streak

#: An event, and the number of the job that it concerns.
EVENTS = strategies.lists(
    strategies.tuples(
        strategies.sampled_from(["arrives", "arrives", "fails elsewhere", "is lost", "is acked", "look", "wait"]),
        strategies.integers(0, 7),
    ),
    min_size=20,
    max_size=60,
)


def proven(now: float = 0.0) -> Streak:
    streak = Streak()
    for number in range(5):
        streak.on_failure(str(number), now, is_trial=False)
        streak.remember(str(number), 0)
    streak.on_look({"0": "acked"}, 0, 0, now)
    return streak


def admit(streak: Streak, job_id: str, now: float, failures: int = 0, *, is_last: bool = False) -> str:
    return streak.admit(job_id, failures, 0, now, is_last_attempt=is_last)


@pytest.mark.sweep
@settings(max_examples=60)
@given(EVENTS, strategies.booleans())
def test_a_worker_stands_back_only_after_an_ack_elsewhere_and_then_runs_no_last_attempt(events, keeps_results) -> None:
    streak, now = Streak(), 0.0
    states, failures = dict.fromkeys(map(str, range(8)), "ready"), dict.fromkeys(map(str, range(8)), 0)
    losses, known_losses, were_here, has_proof = 3, UNREAD, set(), False

    for event, number in events:
        job_id = str(number)
        if event == "wait":
            now += 2**number / 8
        elif event == "look":
            streak.on_look({each: states[each] for each in streak.sample(2)}, losses, losses, now)
            known_losses = losses
        elif states[job_id] != "ready":
            continue
        elif event == "fails elsewhere":
            failures[job_id] += 1
            streak.on_failures_elsewhere(number)
        elif event == "is lost":
            states[job_id] = "dead" if keeps_results else "unknown"
            losses += 1
        elif event == "is acked":
            states[job_id] = "acked" if keeps_results else "unknown"
            has_proof |= job_id in were_here
        else:
            were_here.add(job_id)
            is_last, stood_back = failures[job_id] >= 2, streak.stands_back(now)
            admission = streak.admit(job_id, failures[job_id], known_losses, now, is_last_attempt=is_last)
            assert (admission == "run") != stood_back
            assert admission != "trial" or not is_last
            if admission != "release":
                failures[job_id] += 1
                streak.on_failure(job_id, now, is_trial=admission == "trial")
                streak.remember(job_id, known_losses)

        assert has_proof or not streak.stands_back(now)


def test_trials_become_rare_but_never_stop() -> None:
    streak, trials = proven(), []
    for second in range(130):
        job_id = f"new {second}"
        if admit(streak, job_id, second) == "trial":
            trials.append(second)
            streak.on_failure(job_id, second, is_trial=True)
        else:
            streak.on_look({job_id: "acked"}, 0, 0, second)
    assert trials == [0, 1, 2, 4, 8, 16, 32, 62, 92, 122]


def test_a_worker_runs_its_jobs_and_reports_nothing_until_a_trial_has_failed() -> None:
    streak = proven()
    streak.on_look(dict.fromkeys("1234", "acked"), 0, 0, 0)
    assert [admit(streak, job_id, 0) for job_id in "abc"] == ["trial"] * 3
    streak.on_failure("began earlier", 0, is_trial=False)
    assert not streak.is_reported(0)
    streak.on_failure("trial", 0, is_trial=True)
    assert streak.is_reported(0)


def test_one_success_elsewhere_is_too_little_for_a_report() -> None:
    streak = proven()
    streak.on_failure("trial", 0, is_trial=True)
    assert streak.stands_back(0)
    assert not streak.is_reported(0)


def test_only_a_release_that_nobody_takes_up_ends_a_proof_early() -> None:
    streak = proven()
    assert admit(streak, "a", 200, is_last=True) == "release"
    assert admit(streak, "a", 219, is_last=True) == "release"
    assert admit(streak, "a", 220, is_last=True) == "run"
    assert not proven().stands_back(300)


def test_a_long_job_in_another_worker_keeps_a_proof_alive() -> None:
    streak = proven()
    for second in range(0, 600, 5):
        assert admit(streak, "a", second, is_last=True) == "release"
        streak.on_look({"1": "leased"}, 0, 0, second)


def with_five_locks() -> Streak:
    streak = Streak()
    for number in range(5):
        assert admit(streak, str(number), 0) == "run"
        streak.on_failure(str(number), 0, is_trial=False)
        streak.on_lock(0)
    assert [admit(streak, job_id, 1) for job_id in "ab"] == ["release", "release"]
    return streak


def test_five_locks_begin_a_probation_without_trials_which_only_a_proof_extends() -> None:
    streak = with_five_locks()
    for second in 2, 3:  # the other worker may hang too, and both would then wait for each other
        streak.on_look({"a": "leased"}, 0, 0, second)
    assert not streak.is_reported(3)
    assert not streak.stands_back(5)

    streak.on_look({"a": "acked"}, 0, 0, 4)
    assert admit(streak, "c", 4) == "release"
    assert streak.stands_back(6)


def test_with_five_locks_trials_are_rare_even_for_jobs_that_have_failed_elsewhere() -> None:
    streak, trials = with_five_locks(), []
    streak.on_look({"a": "acked"}, 0, 0, 1)
    for second in range(2, 100):
        job_id = f"new {second}"
        if "trial" in [admit(streak, job_id, second, failures) for failures in (0, 1)]:
            trials.append(second)
        streak.on_look({job_id: "acked"}, 0, 0, second)
    assert trials == [5, 35, 65, 95]


def test_without_retries_a_worker_with_fewer_locks_risks_one_job_in_five_minutes() -> None:
    streak = with_five_locks()
    streak.on_look({"a": "acked"}, 0, 0, 2)
    assert admit(streak, "early", 3, is_last=True) == "release"
    streak.on_lock_end()

    trials = []
    for second in range(4, 700):
        if admit(streak, f"new {second}", second, is_last=True) != "release":
            trials.append(second)
        streak.on_look({f"new {second}": "acked"}, 0, 0, second)
    assert trials == [4, 304, 604]


def test_a_worker_that_keeps_releasing_last_attempts_is_reported() -> None:
    streak = proven()
    for second in range(40):
        assert admit(streak, f"new {second}", second, is_last=True) == "release"
        streak.on_look({f"new {second}": "acked"}, 0, 0, second)
        assert streak.is_reported(second) == (second >= 30)


def test_one_release_of_a_last_attempt_is_not_reported() -> None:
    streak = proven()
    assert admit(streak, "a", 0, is_last=True) == "release"
    streak.on_look({"a": "acked"}, 0, 0, 1)
    assert streak.stands_back(100)
    assert not streak.is_reported(100)


def test_a_run_that_may_be_chance_releases_only_last_attempts_and_is_not_reported() -> None:
    streak = proven()
    streak.on_failure("5", 0, is_trial=True)
    streak.on_failures_elsewhere(20)

    assert [admit(streak, str(number), 1) for number in range(10, 15)] == ["trial"] * 5
    assert admit(streak, "15", 1, failures=3, is_last=True) == "release"
    assert not streak.is_reported(1)


def test_a_run_that_outlasts_chance_makes_the_worker_release_jobs() -> None:
    streak = proven()
    streak.on_failures_elsewhere(20)
    for number in range(100):
        streak.on_failure(str(number), 0, is_trial=True)

    assert [admit(streak, str(number), 1) for number in range(200, 203)] == ["trial", "release", "release"]
    assert streak.is_reported(1)


def test_failures_before_the_first_proof_excuse_no_run() -> None:
    streak = Streak()
    for number in range(5):
        streak.on_failure(str(number), 0, is_trial=True)
        streak.remember(str(number), 0)
    streak.on_failures_elsewhere(1000)
    streak.on_look(dict.fromkeys("01234", "acked"), 0, 0, 0)

    assert streak.is_reported(0)
