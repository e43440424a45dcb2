"""A state machine that fails says so at once, and shrinks its steps when it is asked to."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from tests import state_machines

pytestmark = pytest.mark.sweep


class Breaks(RuleBasedStateMachine):
    failures = 0

    @rule(body=st.sampled_from([bytes(100), bytes(200), b""]))
    def step(self, body: bytes) -> None:
        if body:
            Breaks.failures += 1
            raise ValueError


@pytest.mark.parametrize("shrink", [False, True])
def test_a_failure_is_shrunk_only_on_request(monkeypatch: pytest.MonkeyPatch, shrink: bool) -> None:
    monkeypatch.setattr(Breaks, "failures", 0)
    monkeypatch.setenv("RAFTQ_SHRINK", "1")
    if not shrink:
        monkeypatch.delenv("RAFTQ_SHRINK")
    with pytest.raises(ValueError) as raised:  # noqa: PT011
        state_machines.run(Breaks, examples=20, steps=9)
    steps = "\n".join(raised.value.__notes__)
    assert "00 times>" in steps
    assert (Breaks.failures > 2) == shrink
    assert ("RAFTQ_SHRINK=1 .venv/bin/pytest tests/test_state_machines.py" in steps) != shrink
