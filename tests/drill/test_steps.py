"""CI does not run the drill, so this test notices when the manual loses one of its blocks."""

from __future__ import annotations

import pytest

from tests.drill.steps import Step


@pytest.mark.parametrize("step", Step, ids=lambda step: step.name)
def test_the_manual_has_the_commands_that_the_drill_runs(step: Step) -> None:
    assert "raftq " in step.script or step.script.startswith("age")
