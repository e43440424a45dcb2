"""`docker run -p 7701:7701 raftq trial`, as the first lines of the manual have it."""

import subprocess
import time

import pytest

from raftq import Client
from raftq.common import defects
from raftq.node.exit_codes import Exit
from tests.docker.composed import IMAGE, ROOT, Composed
from tests.docker.helpers import docker

pytestmark = pytest.mark.docker


@pytest.mark.usefixtures("built")
def test_a_trial_serves_published_ports_and_other_containers() -> None:
    trial = docker("run", "--detach", "--publish", "127.0.0.1::7701", IMAGE, "trial")
    try:
        while "Try it" not in docker("logs", trial):
            assert docker("inspect", "--format", "{{.State.Running}}", trial) == "true", docker("logs", trial)
            time.sleep(0.1)
        with Client(f"http://{docker('port', trial, '7701')}") as client:
            client.queue("jobs").enqueue("hello")
        host = docker("inspect", "--format", "{{.NetworkSettings.IPAddress}}", trial)
        assert "hello" in docker("run", "--rm", "--env", f"RAFTQ_URL=http://{host}:7701", IMAGE, "lease", "jobs")
        assert defects.in_log(docker("logs", trial)) == []
        docker("stop", trial)
        assert docker("inspect", "--format", "{{.State.ExitCode}}", trial) == str(int(Exit.STOPPED))
    finally:
        docker("rm", "--force", trial)


def test_a_container_without_settings_does_not_start_a_trial(built: Composed) -> None:
    ended = subprocess.run(["docker", "run", "--rm", IMAGE], capture_output=True, text=True, check=False)
    assert (ended.returncode, "node_id is not set" in ended.stderr) == (Exit.CONFIG, True), ended.stderr


def test_the_quick_tests_run_on_the_python_of_the_image(built: Composed) -> None:
    version = docker("run", "--rm", "--entrypoint", "python", IMAGE, "--version").split()[1].rpartition(".")[0]
    assert f"IMAGE_PYTHON := {version}\n" in (ROOT / "Makefile").read_text()
