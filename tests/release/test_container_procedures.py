"""The manual's procedures for containers stop before they do harm. Functions stand for Compose and `kubectl`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.drill.steps import ComposeStep, KubernetesStep, ManualBlock
from tests.release.lock import ROOT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the blocks use GNU tools")

STAND_INS = """
compose() { echo compose "$@"; }
offline() { echo offline "$@"; }
kubectl() { if test "$1" = get; then echo "$partition"; else echo kubectl "$@"; fi; }
"""


def run(home: Path, setup: str, step: ManualBlock) -> subprocess.CompletedProcess[str]:
    (home / "deploy").symlink_to(ROOT / "deploy")
    script = f"{STAND_INS}{setup}\n{step.script.replace('/tmp/', '~/')}"
    environment = {"HOME": str(home), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    return subprocess.run(["bash", "-c", script], cwd=home, env=environment, capture_output=True, text=True)


@pytest.mark.sweep
@pytest.mark.parametrize("step", [ComposeStep.RESTORE, KubernetesStep.RESTORE])
def test_a_damaged_backup_stops_no_node_and_moves_no_data(tmp_path: Path, step: ManualBlock) -> None:
    done = run(tmp_path, "backup=1.raftq; touch $backup", step)
    assert "is damaged" in done.stderr
    assert done.returncode != 0
    assert set(done.stdout.splitlines()) <= {"compose up secrets"}


def test_a_restore_keeps_its_backup_from_the_nightly_job(tmp_path: Path) -> None:
    setup = "backup=1.raftq; echo full > $backup; compose() { echo empty > new; mv new 1.raftq; }; raftq() { :; }"
    done = run(tmp_path, setup + '; offline() { test "$2" != restore || cat; }', ComposeStep.RESTORE)
    assert done.stdout.split() == ["full"] * 3


@pytest.mark.parametrize("step", [ComposeStep.COPY_VOLUME, KubernetesStep.COPY_VOLUME])
@pytest.mark.parametrize("code", [0, 2])
def test_only_a_complete_copy_of_a_volume_is_reported(tmp_path: Path, step: ManualBlock, code: int) -> None:
    setup = f"offline() {{ tar -c -T /dev/null; return {code}; }}; kubectl() {{ offline; }}"
    done = run(tmp_path, setup + "; raftq() { echo is complete; }", step)
    assert ("is complete" in done.stdout) == (code == 0)


@pytest.mark.parametrize("partition", ["", "0", "2"])
def test_enlarging_volumes_keeps_the_statefulset_of_a_partial_upgrade(tmp_path: Path, partition: str) -> None:
    done = run(tmp_path, f"partition={partition}", KubernetesStep.ENLARGE)
    assert "kubectl patch" in done.stdout
    assert ("delete statefulset" in done.stdout) == (done.returncode == 0) == (partition != "2")
