"""The image works with the usual options of `docker run`, and its health check fits the command."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftq.node.exit_codes import Exit
from raftq.node.local.polling import wait_until
from tests.docker.composed import IMAGE
from tests.docker.helpers import docker

pytestmark = [pytest.mark.docker, pytest.mark.usefixtures("built")]

HTTPS_NODE = """cd /tmp && raftq tls dev . --node n1=n1 && exec raftq node --node-id n1 --cluster-id one --insecure \
  --peer-address n1:8701 --api-listen 0.0.0.0:8443 --api-url https://n1:8443 --api-tls-cert n1.crt --api-tls-key n1.key
"""


@contextmanager
def container(*arguments: str) -> Iterator[str]:
    started = docker("run", "--detach", "--health-interval=1s", *arguments)
    try:
        yield started
    finally:
        docker("rm", "--force", "--volumes", started)


def wait_for(name: str, health: str) -> None:
    wait_until(lambda: docker("inspect", "--format", "{{.State.Health.Status}}", name) == health, 120, health)


@pytest.mark.parametrize("options", ["--read-only", "--user=1000", "--user=1000:1000 --group-add=0 --read-only --init"])
def test_a_trial_on_another_port_is_healthy(options: str) -> None:
    with container("--network=none", *options.split(), IMAGE, "trial", "--port", "9324", "--data", "/data") as trial:
        wait_for(trial, "healthy")
        docker("exec", trial, "raftq", "enqueue", "jobs", "hello", "--url=http://127.0.0.1:9324")


def test_a_trial_that_can_write_nowhere_says_what_to_do() -> None:
    command = ["docker", "run", "--rm", "--read-only", "--user=1000:1000", IMAGE, "trial"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr.count("\n"), "set TMPDIR" in ended.stderr) == (Exit.CONFIG, 1, True)


def test_a_node_with_https_is_healthy_until_it_hangs() -> None:
    with container("--network=none", "--env=RAFTQ_NODE_ID=n1", "--entrypoint=sh", IMAGE, "-c", HTTPS_NODE) as node:
        wait_for(node, "healthy")
        docker("kill", "--signal=STOP", node)
        wait_for(node, "unhealthy")


@pytest.mark.parametrize("flags", ["", "--health-port=8080"])
def test_a_worker_is_healthy(tmp_path: Path, flags: str) -> None:
    tasks = tmp_path / "tasks.py"
    tasks.write_text("import raftq\nworker = raftq.Worker()\n@worker.handler('jobs')\ndef run(body: str): ...\n")
    tasks.chmod(0o644)
    with container("--network=none", IMAGE, "trial", "--port=9324") as trial:
        options = f"--network=container:{trial}", f"--volume={tasks}:/tasks.py", "--env=RAFTQ_URL=http://127.0.0.1:9324"
        with container(*options, IMAGE, "worker", "tasks:worker", *flags.split()) as worker:
            wait_for(worker, "healthy")


def test_the_user_is_a_number_which_kubernetes_can_verify() -> None:
    assert docker("inspect", "--format", "{{.Config.User}}", IMAGE) == "7700"
