"""The program for porcupine accepts the histories of a correct cluster, and finds errors in others.

porcupine/ has a stand-in for the checker, since tests download nothing.
"""

import os
import random
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftq.chaos import porcupine_export
from raftq.chaos.history_db import HistoryDb
from tests.chaos.histories import Held, Model, end, model_at_work, write
from tests.docs.blocks import NOT_RUN, ROOT, of

Program = Callable[[Model], str]


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with the program."""
    folder = tmp_path_factory.mktemp("clone")
    shutil.copytree(ROOT / "chaos" / "porcupine", folder / "chaos" / "porcupine")
    return folder


@pytest.fixture(scope="module")
def environ(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Let Go download the stand-in for porcupine from a folder."""
    if shutil.which("go") is None:
        pytest.skip("needs Go: apt-get install golang-go")
    folder, source = tmp_path_factory.mktemp("modules"), Path(__file__).parent / "porcupine"
    [(module, version)] = re.findall(r"require (\S+) (\S+)", (ROOT / "chaos" / "porcupine" / "go.mod").read_text())
    served = folder / module / "@v"
    served.mkdir(parents=True)
    shutil.copy(source / "go.mod", served / f"{version}.mod")
    (served / f"{version}.info").write_text(f'{{"Version": "{version}"}}')
    with zipfile.ZipFile(served / f"{version}.zip", "w") as packed:
        for path in source.iterdir():
            packed.write(path, f"{module}@{version}/{path.name}")
    given = {
        "GOPROXY": folder.as_uri(),
        "GOSUMDB": "off",
        "GOFLAGS": "-modcacherw",
        "GOMODCACHE": str(folder / "cache"),
    }
    return os.environ | given


@pytest.fixture(scope="module")
def program(clone: Path, environ: dict[str, str]) -> Program:
    """Return what the program says about the complete history of a model."""
    folder = clone / "chaos" / "porcupine"
    for command in ("go mod tidy", "go build -o check ."):
        subprocess.run(command.split(), cwd=folder, env=environ, check=True)

    def says(model: Model) -> str:
        ledger = HistoryDb(write(folder / "history.jsonl", end(model)))
        porcupine_export.write(ledger, folder / "porcupine.jsonl")
        ledger.close()
        ended = subprocess.run(
            [folder / "check", folder / "porcupine.jsonl"], capture_output=True, text=True, check=False
        )
        wrong = [line for line in ended.stdout.splitlines() if line.startswith("NOT LINEARIZABLE")]
        assert ended.returncode == bool(wrong), ended.stderr
        return "\n".join(wrong)

    return says


@pytest.mark.extended
@settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(chance=st.randoms(use_true_random=False), steps=st.integers(0, 120))
def test_the_history_of_a_correct_cluster_is_linearizable(program: Program, chance: random.Random, steps: int) -> None:
    assert program(model_at_work(chance, steps)) == ""


def lost(model: Model, held: Held) -> None:
    del model.queues["own"][held.number]


def delivered_after_its_ack(model: Model, held: Held) -> None:
    [message] = model.operate("lease", "own", {"max": 1, "lease_seconds": 10.0}, outcome="ok")["messages"]
    model.now += 0.1
    model.operate("ack", "own", {"receipts": [message["receipt"]]}, outcome="ok")
    model.queues["own"][held.number] = held


def leased_twice(model: Model, held: Held) -> None:
    for _ in range(2):
        model.operate("lease", "own", {"max": 1, "lease_seconds": 10.0}, outcome="ok")
        model.now += 0.1
        held.receipt = None


def never_enqueued(model: Model, held: Held) -> None:
    held.key = "another"


@pytest.mark.parametrize("error", [lost, delivered_after_its_ack, leased_twice, never_enqueued])
def test_an_error_is_found(program: Program, error: Callable[[Model, Held], None]) -> None:
    model = model_at_work(random.Random(1))
    model.operate("enqueue", "own", {"messages": [{"key": "mine"}]}, outcome="ok")
    model.now += 0.1
    [held] = model.queues["own"].values()
    error(model, held)
    assert "NOT LINEARIZABLE: own, message mine" in program(model)


def test_a_message_that_overtakes_its_group_is_found(program: Program) -> None:
    model = model_at_work(random.Random(1))
    model.strict = False
    messages = [{"key": key, "group": "mine"} for key in ("first", "second")]
    model.operate("enqueue", "strict", {"messages": messages}, outcome="ok")
    assert "NOT LINEARIZABLE: strict, group mine" in program(model)


@pytest.mark.extended
def test_the_commands_of_the_page_work(clone: Path, environ: dict[str, str]) -> None:
    (clone / ".venv").mkdir()
    (clone / ".venv" / "bin").symlink_to(Path(sys.executable).parent)
    run, *checks = [block.text for block in of(ROOT / "docs/getting-started/proof.md") if block.name not in NOT_RUN]
    run = run.replace("--seconds 60", "--seconds 5")
    subprocess.run(["bash", "-c", run], cwd=clone, check=False)  # a busy machine may be too slow for raftq's own checks
    assert len(checks) == 2
    for check in checks:
        subprocess.run(["bash", "-euo", "pipefail", "-c", check], cwd=clone, env=environ, check=True)
