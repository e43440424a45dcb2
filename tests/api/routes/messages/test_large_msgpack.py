"""Large msgpack values are converted to JSON in steps, with the same result as msgspec's conversion in one call."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.api.routes.messages import large_msgpack
from raftq.api.routes.messages.large_msgpack import UnstorableValue
from raftq.api.state.loop_throttle import run_at_once
from tests.api.routes.messages.helpers import SCALARS, TEXTS, VALUES

KEYS = TEXTS | st.integers(-10, 10)


def converted(value: Any, step: int) -> bytes:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_msgpack, "STEP_BYTES", step)
        return run_at_once(large_msgpack.to_json(msgspec.msgpack.encode(value)))


@pytest.mark.slow
@given(VALUES | st.dictionaries(KEYS, SCALARS | st.binary(), min_size=1), st.integers(1, 50))
def test_steps_of_any_size_convert_a_value_like_one(value: Any, step: int) -> None:
    assert converted(value, step) == msgspec.json.encode(value)


@pytest.mark.sweep
@pytest.mark.parametrize("count", [15, 16, 65_535, 65_536])
def test_arrays_and_maps_of_all_sizes_are_entered(count: int) -> None:
    for value in (list(range(count)), {str(at): at for at in range(count)}):
        assert converted(value, 1000) == msgspec.json.encode(value)


@pytest.mark.parametrize("value", [float("nan"), msgspec.msgpack.Ext(1, b"x")])
def test_a_value_without_a_json_form_is_found_in_any_step(value: Any) -> None:
    for within in (value, [1] * 100 + [value], {"a": ["b" * 100, value], "c": 1}):
        with pytest.raises(UnstorableValue):
            converted(within, 20)
