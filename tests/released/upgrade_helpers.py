import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

from raftq.chaos.alarms import find_alarms
from raftq.common.node_process import spawn_node, wait_until_ready
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask
from tests.support.clusters import Layout
from tests.support.network import host_network

ROOT = Path(__file__).parents[2]
RELEASES = {
    "0.1.0": "5886490",
    "0.2.0": "cd1f3f7",
    "0.3.0": "5a19e73e",
    "0.4.0": "5049dd95",
    "0.5.0": "47d5a581",
    "0.6.0": "61d5ba06",
    "0.7.0": "f6dcb25c",
    "0.8.0": "92a8715e",
    "0.9.0": "2fc4513c",
    "0.10.0": "17fbdf51",
    "0.11.0": "bc48ed93",
    "0.12.0": "f9304399",
    "0.13.0": "acbdaa10",
    "0.14.0": "a0e6bd93",
    "0.15.0": "c766963f",
    "0.16.0": "df1b2c84",
    "0.17.0": "82e15c5c",
    "0.18.0": "f057ff1c",
}
NEWEST = max(RELEASES, key=Version)
#: The version of Python on which the releases without a file `.python-version` ran.
FIRST_PYTHON = "3.11"
NODES = ("n1", "n2", "n3")


class Installation:
    """A version of raftq, as a command in a folder of its own."""

    def __init__(self, source: Path, folder: Path, python: str = sys.executable) -> None:
        folder.mkdir()
        command = folder / "raftq"
        command.write_text(f'#!/bin/sh\nexec {shlex.quote(python)} -P -m raftq.cli "$@"\n')
        command.chmod(0o700)
        self.folder = folder
        self._python = python
        self.command = str(command)
        self.environ = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
        self.environ |= {"PYTHONPATH": str(source / "src"), "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}
        # Without cached bytecode, each of the many processes would spend most of its time compiling.
        self.environ |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(folder.parent / "bytecode")}

    def start(self, program: str, url: str) -> subprocess.Popen[bytes]:
        command = [self._python, "-P", "-c", program, url]
        return subprocess.Popen(command, env=self.environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def run(self, line: str, url: str, code: int = 0) -> str:
        environ = self.environ | {"RAFTQ_URL": url}
        ended = subprocess.run(
            ["sh", "-c", line], env=environ, cwd=self.folder, capture_output=True, text=True, timeout=600, check=False
        )
        assert ended.returncode == code, (line, ended.stdout, ended.stderr)
        return ended.stdout + ended.stderr


class Nodes:
    def __init__(self, folder: Path, flags: Sequence[str] = ()) -> None:
        self._folder, self._flags, self._starts = folder, flags, 0
        self._layout = Layout(folder)
        self.urls = self._layout.urls
        self._running: dict[str, tuple[subprocess.Popen[bytes], Path]] = {}

    def start(self, node: str, installation: Installation) -> None:
        self._starts += 1
        flags = [*self._layout.flags[node], *self._flags, "--log-format=json"]
        log = self._folder / f"{node}-{self._starts}.log"
        self._running[node] = spawn_node(flags, log, raftq=[installation.command], env=installation.environ), log

    def wait_until_ready(self, seconds: float = 120) -> None:
        for process, log in self._running.values():
            wait_until_ready(process, log, seconds)

    def wait_until_missed(self, node: str, by: str) -> None:
        def is_missed() -> bool:
            seen = ask("GET", f"{self.urls[by]}/v1/cluster").json()["nodes"]
            return any(one["id"] == node and not one["reachable"] for one in seen)

        wait_until(is_missed, 120, f"{by} to miss {node}")

    def stop(self, node: str) -> None:
        process, log = self._running.pop(node)
        process.communicate()  # closes its input, which stops it as SIGTERM does
        assert process.returncode == 0, log.read_text()

    def kill(self, node: str) -> None:
        process, _ = self._running.pop(node)
        process.kill()
        process.communicate()

    def close(self) -> None:
        for process, _ in self._running.values():
            process.kill()
            process.communicate()

    def alarms(self) -> list[str]:
        """Return the alarms of all processes that have run."""
        return [alarm for log in self._folder.glob("n?-*.log") for alarm in find_alarms(log.read_bytes())]

    def wait_for_machine_version(self, version: int, node: str = "n1") -> None:
        def has_version() -> bool:
            return bool(ask("GET", f"{self.urls[node]}/v1/cluster").json()["machine_version"] == version)

        wait_until(has_version, 120, f"machine version {version}")

    def log(self, node: str) -> str:
        return self._running[node][1].read_text()

    def leader(self) -> str:
        """Wait until all running nodes name the same one of them."""
        named: set[Any] = set()

        def agree() -> bool:
            named.clear()
            named.update(ask("GET", f"{self.urls[node]}/v1/cluster").json()["leader"] for node in self._running)
            return len(named) == 1 and named <= self._running.keys()

        wait_until(agree, 120, "a leader")
        return str(named.pop())


def export_release(version: str, source: Path) -> Path:
    """Write the files of a release from the history into the new folder `source`, and return that folder."""
    archive = source.with_suffix(".tar")
    command = ["git", "archive", f"--output={archive}", RELEASES[version]]
    if subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"needs the commit {RELEASES[version]}: run `git fetch --unshallow`")
    source.mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", source], check=True)
    return source


@host_network()
def locked_python(source: Path) -> str:
    """Create an environment with the Python and the locked dependencies of a release, and return its interpreter."""
    version_file = source / ".python-version"
    version = version_file.read_text().strip() if version_file.exists() else FIRST_PYTHON
    base = subprocess.check_output([ROOT / ".ci/toolchain", "python", version], text=True).strip()

    uv = [sys.executable, "-m", "uv", "--quiet"]
    python = str(source / ".venv/bin/python")
    lock = source / "deploy/requirements.lock"
    subprocess.run([*uv, "venv", "--no-project", "--python", base, source / ".venv"], check=True)
    subprocess.run([*uv, "pip", "install", "--python", python, "--require-hashes", "-r", lock], check=True)
    return python


def install(version: str, folder: Path) -> Installation:
    """The previous release runs beside new nodes, so it gets the environment that its users have."""
    source = export_release(version, folder / f"source-{version}")
    python = locked_python(source) if version == NEWEST else sys.executable
    installation = Installation(source, folder / f"raftq-{version}", python)
    assert version in installation.run("raftq --version", "")
    return installation


@pytest.fixture
def old(request: pytest.FixtureRequest, tmp_path: Path) -> Installation:
    """The previous release, unless the test names another one as an indirect parameter."""
    return install(getattr(request, "param", NEWEST), tmp_path)


@pytest.fixture
def nodes(old: Installation, tmp_path: Path) -> Iterator[Nodes]:
    with closing(Nodes(tmp_path)) as started:
        for node in NODES:
            started.start(node, old)
        started.wait_until_ready()
        yield started
