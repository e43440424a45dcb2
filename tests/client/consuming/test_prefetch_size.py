"""How many messages a consumer leases ahead and in one request, from given times and counts."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.client.consuming.prefetch_size import PREFETCH_SECONDS_MAX, PrefetchSize, is_late, next_request_size_max


def count_after(request_seconds, *, is_full=True, prefetch=None):
    """Return the adaptive size after lease requests of these durations, if the tasks take 1,000 messages a second."""
    size = PrefetchSize(prefetch)
    size.is_adaptive = True
    for seconds in request_seconds:
        size.on_response(seconds, is_full=is_full)
    size.before_request(2.0, 2000)
    return size.count


@pytest.mark.parametrize(
    ("request_seconds", "count"),
    [([], 100), ([0.01, 0.01], 100), ([0.25, 0.25], 750), ([5, 5], 1000), ([0.01, 5], 100), ([5, 5, 0.01], 100)],
    ids=["no request", "quick", "slow", "very slow", "one delay", "quick again"],
)
def test_the_buffer_lasts_a_tenth_of_a_second_or_three_requests_up_to_a_second(request_seconds, count):
    assert count_after(request_seconds) == count


def test_a_request_that_may_have_waited_for_messages_is_not_slow():
    assert count_after([5, 5], is_full=False) == 100


def test_a_fixed_prefetch_bounds_an_adaptive_size():
    assert count_after([], prefetch=7) == 7


def test_the_rate_is_measured_since_the_last_measurement_and_not_over_a_moment():
    size = PrefetchSize(None)
    counts = []
    for now, taken in (1.0, 1000), (1.01, 1500), (2.0, 3000), (12.0, 3001):
        size.before_request(now, taken)
        counts.append(size.count)
    assert counts == [100, 100, 200, 0]


def test_a_fixed_prefetch_begins_once_the_queue_is_known_to_have_no_limit():
    size = PrefetchSize(5)
    size.before_request(1.0, 1000)
    assert size.count == 0

    size.on_messages(is_limited=False)
    assert (size.count, size.fixed_count) == (5, 5)


@pytest.mark.parametrize(("prefetch", "count"), [(None, 100), (5, 5)])
def test_prefetching_goes_on_after_a_suspension(prefetch, count):
    size = PrefetchSize(prefetch)
    size.suspend()
    size.resume()
    size.before_request(1.0, 1000)
    size.on_messages(is_limited=False)
    assert size.count == count


EVENTS = st.one_of(
    st.tuples(st.just("take"), st.integers(0, 1000)),
    st.tuples(st.just("response"), st.floats(0, 60)),
    st.tuples(st.just("messages"), st.booleans()),
    st.tuples(st.just("suspension"), st.booleans()),
)


@pytest.mark.sweep
@settings(max_examples=100)
@given(st.none() | st.integers(0, 200), st.booleans(), st.lists(EVENTS, max_size=20))
def test_the_size_respects_the_prefetch_the_limits_and_the_rate(prefetch, is_shared, events):
    size = PrefetchSize(prefetch)
    size.is_adaptive |= is_shared
    now = taken = rate_max = 0
    is_limited = is_suspended = False
    for event, value in events:
        match event:
            case "take":  # in one second
                now += 1
                taken += value
                rate_max = max(rate_max, value)
                size.before_request(now, taken)
            case "response":
                size.on_response(value, is_full=True)
            case "messages":
                is_limited = value
                size.on_messages(is_limited=value)
            case "suspension":
                is_suspended = value
                (size.suspend if value else size.resume)()

        assert size.count >= 0
        assert prefetch is None or size.count <= prefetch
        if is_limited or is_suspended:
            assert size.count == 0
        if size.is_adaptive:
            assert size.count <= rate_max * PREFETCH_SECONDS_MAX
            assert size.fixed_count == 0


def test_a_response_is_late_after_half_of_the_lease():
    assert [is_late(seconds, 30) for seconds in (0, 15, 15.1)] == [False, False, True]


@settings(max_examples=100)
@given(st.integers(1, 1000), st.integers(1, 1000), st.floats(0, 600))
def test_only_a_late_response_lowers_the_limit_of_requests_and_never_to_zero(size_max, count, seconds):
    limit = next_request_size_max(size_max, count, seconds, 30)
    if is_late(seconds, 30):
        assert 1 <= limit <= count
    else:
        assert limit >= size_max


def test_a_quick_response_lifts_the_limit_of_requests():
    assert next_request_size_max(1, 1, 0.01, 30) > 100
