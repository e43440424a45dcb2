"""CI does not run the drill, so this test notices when the manual loses one of its blocks."""

import os
import subprocess
from pathlib import Path

import pytest

from raftq.node.local.polling import wait_until
from tests.docs.blocks import ROOT
from tests.drill import shell
from tests.drill.steps import ComposeStep, KubernetesStep, ManualBlock, NodeStep, Step

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize("step", Step, ids=lambda step: step.name)
def test_the_manual_has_the_commands_that_the_drill_runs(step: Step) -> None:
    assert "raftq " in step.script or step.script.startswith("age")


@pytest.mark.parametrize("failing", ["10.0.0.1", "10.0.0.3", "none"])
def test_the_pasted_restore_starts_the_cluster_only_if_every_node_has_the_data(failing: str) -> None:
    stand_ins = f'raftq() {{ echo "$@"; }}; cat() {{ :; }}; ssh() {{ test $1 != {failing}; }}\n'
    done = subprocess.run(["bash", "-c", stand_ins + Step.RESTORE.script], capture_output=True, text=True, check=False)
    assert ("setup deploy orders-2" in done.stdout.splitlines()) == (failing == "none")


@pytest.mark.parametrize("revoked", ["", "3f9c0a71be42,c81d5e60a9f7"])
@pytest.mark.parametrize(
    ("step", "count"), [(Step.RESTORE, 3), (ComposeStep.RESTORE, 4), (KubernetesStep.RESTORE, 4)], ids=str
)
def test_a_pasted_restore_passes_the_revoked_tokens_to_its_trial_and_to_each_node(
    tmp_path: Path, step: ManualBlock, count: int, revoked: str
) -> None:
    """An empty list must pass no option, because a rollback runs the block with an older release."""
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    (tmp_path / "backup.raftq").touch()
    names = "raftq", "ssh", "kubectl", "compose", "offline", "sh"
    stand_ins = "".join(f'{name}() {{ echo "$*" >&2; }}\n' for name in names)

    script = f"set -u; {stand_ins}backup=backup.raftq revoked={revoked}\n{step.script}"
    environment = os.environ | {"HOME": str(tmp_path)}
    done = subprocess.run(["bash", "-c", script], cwd=tmp_path, env=environment, capture_output=True, text=True)

    restores = [words for words in map(str.split, done.stderr.splitlines()) if "restore" in words]
    options = [[word for word in words if word.startswith("--revoke")] for words in restores]
    assert options == [[f"--revoke={revoked}"] if revoked else []] * count


@pytest.mark.parametrize("step", [*KubernetesStep, *ComposeStep, *NodeStep], ids=str)
def test_the_manual_has_valid_commands_for_containers(step: ManualBlock) -> None:
    subprocess.run(["bash", "-n"], input=step.script, text=True, check=True)


@pytest.mark.parametrize(
    ("step", "check", "dangerous"),
    [
        (KubernetesStep.REPLACE_VOLUME, "can-restart", "delete pvc"),
        (KubernetesStep.REPLACE_VOLUME, "Retain", "delete pvc"),
        (KubernetesStep.REMOVE_NODES, "remove raftq-3", "delete pvc"),
        (KubernetesStep.REMOVE_NODES, "verify", "delete pvc"),
        (KubernetesStep.RESTORE, "raftq-1 -- env", "apply"),
        (KubernetesStep.RECOVER, "recover", "-- sh"),
        (ComposeStep.REPLACE_VOLUME, "can-restart", "stop"),
        (ComposeStep.RESTORE, "n2 restore", "up -d"),
        (ComposeStep.RECOVER, "recover", "--entrypoint sh"),
    ],
    ids=str,
)
def test_a_pasted_block_stops_before_its_dangerous_command_if_a_step_fails(
    tmp_path: Path, step: ManualBlock, check: str, dangerous: str
) -> None:
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")

    def commands(failing: str) -> str:
        body = f'{{ echo "$*"; [[ $* != *"{failing}"* ]]; }}'
        script = "".join(f"{name}() {body}\n" for name in ("raftq", "kubectl", "compose", "offline", "sh"))
        command = ["bash", "-c", f"{script}backup=/dev/null\n{step.script}"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout

    assert dangerous in commands("nothing")
    assert dangerous not in commands(check)


def test_a_block_that_hangs_prints_its_command_its_output_and_the_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "raftq").mkdir()
    operator = shell.Shell(tmp_path, {"PATH": os.environ["PATH"]})
    operator.status_command = "echo three pods"
    communicate = subprocess.Popen.communicate

    def time_out_once_it_hangs(process: subprocess.Popen[str], *_: object, **__: object) -> None:
        monkeypatch.setattr(subprocess.Popen, "communicate", communicate)
        wait_until((tmp_path / "raftq/hangs").exists, 60, "the hang")
        raise subprocess.TimeoutExpired(process.args, 1)

    monkeypatch.setattr(subprocess.Popen, "communicate", time_out_once_it_hangs)
    with pytest.raises(subprocess.TimeoutExpired):
        operator.run("echo $((6 * 7)) deleted; sh -c 'touch hangs; sleep 1000' waits-$((6 * 7))")

    printed = capfd.readouterr().out
    assert "waits-42" in printed
    assert "42 deleted" in printed
    assert "three pods" in printed
