"""Large JSON values are converted to msgpack in steps, with the same result as msgspec's conversion in one call."""

import json
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.api.routes.messages import large_json
from raftq.api.state.loop_throttle import run_at_once
from raftq.queues import message_format
from tests.api.routes.messages.helpers import SCALARS, VALUES

pytestmark = pytest.mark.sweep


def converted(text: bytes) -> bytes:
    return run_at_once(large_json.convert(text))


@pytest.mark.slow
@given(VALUES, st.integers(2, 50), st.sampled_from([None, 1]), st.booleans())
def test_steps_of_any_size_convert_a_value_like_one(value: Any, step: int, indent: int | None, escaped: bool) -> None:
    text = json.dumps(value, indent=indent, ensure_ascii=escaped).encode()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_json, "STEP_BYTES", step)
        assert converted(text) == msgspec.msgpack.encode(msgspec.json.decode(text))


@given(
    st.lists(st.tuples(st.sampled_from("abc"), SCALARS | st.lists(SCALARS, max_size=3)), max_size=9), st.integers(2, 50)
)
def test_the_last_value_of_a_repeated_key_counts(pairs: list[tuple[str, Any]], step: int) -> None:
    text = b"{%b}" % b",".join(b'"%b":%b' % (key.encode(), msgspec.json.encode(value)) for key, value in pairs)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_json, "STEP_BYTES", step)
        data = converted(b"[%b]" % text)
        assert msgspec.msgpack.decode(data) == [dict(pairs)]
        assert len(data) == len(msgspec.msgpack.encode([dict(pairs)]))  # no duplicate key remains


@pytest.mark.parametrize("count", [15, 16, 65_535, 65_536])
def test_a_large_value_has_the_shortest_header(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_json, "STEP_BYTES", 20)
    for value in (list(range(count)), {str(at): at for at in range(count)}):
        assert converted(msgspec.json.encode(value)) == msgspec.msgpack.encode(value)


async def test_a_large_value_that_msgpack_cannot_hold_is_shown_as_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_json, "STEP_BYTES", 20)
    text = b"[1,%d]" % (1 << 70)
    assert await large_json.msgpack_body_fields(message_format.pack_message(text)) == {
        "body": text.decode(),
        "encoding": "json",
    }


@pytest.mark.parametrize("value", [list(range(40_000)), {"rows": [0.25] * 40_000, "total": 5102}], ids=["list", "dict"])
def test_the_last_number_of_a_large_value_keeps_its_last_digit(value: Any) -> None:
    assert msgspec.msgpack.decode(converted(msgspec.json.encode(value))) == value
