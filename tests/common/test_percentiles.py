"""Nearest-rank percentiles."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.common.percentiles import percentile


@pytest.mark.sweep
@given(st.lists(st.integers(), min_size=1).map(sorted), st.floats(0.01, 1))
def test_percentile_is_the_least_value_that_covers_the_share(ordered: list[int], share: float) -> None:
    value = percentile(ordered, share)
    assert sum(other <= value for other in ordered) >= share * len(ordered) - 1e-9
    assert sum(other < value for other in ordered) < share * len(ordered) + 1e-9


def test_percentile_of_nothing_is_refused() -> None:
    with pytest.raises(ValueError, match="no values"):
        percentile([], 0.5)
