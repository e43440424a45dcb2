"""CI does not run the drill, so this test notices when the manual loses one of its blocks."""

from __future__ import annotations

import subprocess

import pytest

from tests.drill.steps import Step


@pytest.mark.parametrize("step", Step, ids=lambda step: step.name)
def test_the_manual_has_the_commands_that_the_drill_runs(step: Step) -> None:
    assert "raftq " in step.script or step.script.startswith("age")


@pytest.mark.parametrize("failing", ["10.0.0.1", "10.0.0.3", "none"])
def test_the_pasted_restore_starts_the_cluster_only_if_every_node_has_the_data(failing: str) -> None:
    stand_ins = f'raftq() {{ echo "$@"; }}; cat() {{ :; }}; ssh() {{ test $1 != {failing}; }}\n'
    done = subprocess.run(["bash", "-c", stand_ins + Step.RESTORE.script], capture_output=True, text=True, check=False)
    assert ("setup deploy orders-2" in done.stdout.splitlines()) == (failing == "none")
