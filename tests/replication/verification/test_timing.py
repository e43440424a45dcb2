"""When the leader starts a verification by itself."""

from collections.abc import Callable

from raftq.replication.verification.timing import VerificationTiming
from raftq.replication.verification_results import Verification

DAY = 86_400
STARTS = {"n1": "1", "n2": "1", "n3": "1"}
PASSED = Verification(1, 0, dict.fromkeys(STARTS, "equal"), STARTS)


def begins(starts_at: Callable[[int], dict[str, str]], seconds: range, interval: float = DAY) -> list[int]:
    """Return the times at which verifications begin after one has passed at 0, for a leader that runs in `seconds`."""
    timing, last, times = VerificationTiming(interval, 30, seconds.start), PASSED, []
    for now in seconds:
        starts = starts_at(now)
        timing.observe(now, starts)
        if timing.reason(now, 1000 * now, last, is_steady=True):
            timing.on_begin(now)
            last = Verification(1, 1000 * now, {n: "equal" if n in starts else "unfinished" for n in STARTS}, starts)
            times.append(now)
    return times


def test_a_leader_that_started_later_keeps_the_daily_rhythm() -> None:
    assert begins(lambda _now: STARTS, range(DAY - 600, 3 * DAY, 10)) == [DAY, 2 * DAY]


def test_a_rolling_restart_is_verified_once_at_its_end() -> None:
    def starts(now: int) -> dict[str, str]:
        return {node: str(1 + (now >= 100 + 20 * at)) for at, node in enumerate(STARTS)}

    assert begins(starts, range(1000)) == [170]


def test_a_crash_loop_is_verified_about_once_an_hour() -> None:
    times = begins(lambda now: STARTS | {"n3": str(now // 60)}, range(0, DAY, 10))
    assert 20 < len(times) < 40


def test_a_fast_crash_loop_does_not_prevent_the_daily_verification() -> None:
    assert begins(lambda now: STARTS | {"n3": str(now)}, range(0, DAY + 100, 10)) == [DAY]


def test_a_verification_that_did_not_finish_is_repeated_after_an_hour() -> None:
    assert begins(lambda _now: {"n1": "1", "n2": "1"}, range(0, DAY + 4000, 10)) == [DAY, DAY + 3600]


def test_differing_replies_start_a_verification_at_once_and_then_ever_less_often() -> None:
    timing, times = VerificationTiming(DAY, 30, 0), []
    for now in range(500):
        timing.mismatch = "n2"
        if timing.reason(now, 0, PASSED, is_steady=False):
            timing.on_begin(now)
            times.append(now)
    assert times == [0, 30, 90, 210, 450]


def test_an_interval_of_zero_turns_automatic_verifications_off() -> None:
    assert begins(lambda now: STARTS | {"n3": str(now // 600)}, range(0, 2 * DAY, 60), interval=0) == []
