"""The services in deploy/workers/ are valid, and give running jobs the time that the worker gives them."""

import shlex
import shutil
import subprocess
from configparser import RawConfigParser
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftq.cli.workers.worker import worker
from raftq.common import units
from raftq.worker.processes.child_process import CLOSE_SECONDS
from tests.docs.blocks import ROOT
from tests.release.helpers import COMPOSE

UNIT = (ROOT / "deploy" / "workers" / "worker.service").read_text()


def grace_seconds(command: str) -> float:
    """Return how long jobs may finish. Raises click's errors for a command that `raftq worker` does not take."""
    program, name, *arguments = shlex.split(command)
    assert (Path(program).name, name) == ("raftq", "worker")
    grace: float = worker.make_context("worker", arguments).params["grace"]
    return grace


@pytest.fixture(scope="module")
def unit() -> Any:
    parser = RawConfigParser()
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read_string(UNIT)
    return parser["Service"]


def test_systemd_waits_until_running_jobs_are_done(unit: Any) -> None:
    assert units.seconds(unit["TimeoutStopSec"]) > grace_seconds(unit["ExecStart"]) + 2 * CLOSE_SECONDS
    assert unit["KillMode"] == "mixed"  # else it would also end the programs that jobs have started


def test_systemd_keeps_the_worker_when_a_job_runs_out_of_memory(unit: Any) -> None:
    assert unit["OOMPolicy"] == "continue"


def test_keda_leaves_a_relay_for_the_outbox() -> None:
    folder = ROOT / "deploy" / "keda"
    _, scaled = yaml.safe_load_all((folder / "scaledobject.yaml").read_text())
    assert scaled["spec"]["minReplicaCount"] >= 1
    [container] = yaml.safe_load((folder / "relay.yaml").read_text())["spec"]["template"]["spec"]["containers"]
    assert container["command"] == ["raftq", "outbox", "relay"]
    assert {"RAFTQ_URL", "RAFTQ_OUTBOX"} <= {variable["name"] for variable in container["env"]}


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_takes_the_unit(tmp_path: Path, unit: Any) -> None:
    program = tmp_path / "raftq"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    file = tmp_path / "worker.service"
    file.write_text(UNIT.replace(shlex.split(unit["ExecStart"])[0], str(program)).replace("User=shop", "User=root"))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(file)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, [line for line in done.stderr.splitlines() if "worker.service" in line]) == (0, [])


def test_docker_gives_the_worker_an_init_process() -> None:
    assert yaml.safe_load(COMPOSE)["services"]["worker"]["init"] is True


def test_docker_waits_until_running_jobs_are_done() -> None:
    service = yaml.safe_load(COMPOSE)["services"]["worker"]
    assert units.seconds(service["stop_grace_period"]) > grace_seconds(service["command"]) + 2 * CLOSE_SECONDS
