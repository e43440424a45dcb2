"""Start the cluster of cluster.yml from a copy of this repository."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from raftq.common import defects
from tests.docker.engine import Missing

ROOT = Path(__file__).parents[2]
IMAGE = "raftq-test"
_UP_SECONDS = 60.0


class Composed:
    def __init__(self, context: Path, image: str) -> None:
        self._compose = [*compose(), "-p", "raftq-test", "-f", "cluster.yml"]
        self.context = context
        self.base_image = image
        self._environment = {**os.environ, "BASE_IMAGE": image, "RAFTQ_IMAGE": IMAGE}

    def do(self, *arguments: str, **variables: str) -> str:
        """Run Compose with `variables` in its environment, and return its output."""
        command = [*self._compose, *arguments]
        done = subprocess.run(
            command,
            cwd=self.context,
            env={**self._environment, **variables},
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            raise AssertionError(f"{' '.join(command)}: {done.stdout[-2000:]}{done.stderr[-2000:]}")
        return done.stdout

    def raftq(self, node: str, *arguments: str) -> str:
        """Run `raftq` in the container of `node`, and return its output."""
        urls = ",".join(f"http://n{number}:770{number}" for number in (1, 2, 3))
        command = f'RAFTQ_TOKEN=$(cat /cluster/token) RAFTQ_URL={urls} exec raftq "$@"'
        return self.do("exec", "-T", node, "sh", "-c", command, "raftq", *arguments)

    def token(self) -> str:
        return self.do("exec", "-T", "n1", "cat", "/cluster/token").strip()

    def container(self, service: str) -> str:
        return self.do("ps", "-q", service).strip()

    def state(self, service: str) -> dict[str, Any]:
        shown = subprocess.run(["docker", "inspect", self.container(service)], capture_output=True, check=True).stdout
        state: dict[str, Any] = json.loads(shown)[0]["State"]
        return state

    def wait_down(self, service: str, times: int = 1) -> str:
        """Wait until a container has logged `times` times that its node stays down. Return the log."""
        deadline = time.monotonic() + _UP_SECONDS
        while (log := self.do("logs", service)).count("stays down with exit code") < times:
            assert time.monotonic() < deadline, log[-2000:]
            time.sleep(0.2)
        return log

    def wait_unhealthy(self, service: str) -> None:
        deadline = time.monotonic() + _UP_SECONDS
        while (state := self.state(service))["Health"]["Status"] != "unhealthy":
            assert time.monotonic() < deadline, state
            time.sleep(0.2)

    def wait_healthy(self, *services: str) -> None:
        deadline = time.monotonic() + _UP_SECONDS
        while unwell := [name for name in services if self.state(name).get("Health", {}).get("Status") != "healthy"]:
            assert time.monotonic() < deadline, (unwell, self.do("logs", "--tail", "20", *unwell))
            time.sleep(0.2)


@contextmanager
def up(composed: Composed) -> Iterator[Composed]:
    try:
        composed.do("up", "-d")
        composed.wait_healthy("n1", "n2", "n3")
        yield composed
        assert defects.in_log(composed.do("--profile", "five", "logs")) == []
    finally:
        composed.do("--profile", "five", "down", "--volumes", "--timeout", "5")


def compose() -> list[str]:
    """Return the command of Compose 2, or else of Compose 1.29. Raises Missing."""
    if subprocess.run(["docker", "compose", "version"], capture_output=True, check=False).returncode == 0:
        return ["docker", "compose"]
    if shutil.which("docker-compose") is None:
        raise Missing("Compose is not installed (Debian: apt-get install docker-compose)")
    return ["docker-compose"]
