"""Clusters of real processes on free ports, each in its own folder, and programs that use them.

A test also fails if a node's log reports a failure.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO

import pytest

from raftq.bench import temporary_postgres
from raftq.common.free_ports import free_port_range
from raftq.node.local.local_cluster import PEER_PORT_OFFSET, LocalCluster
from raftq.testing import Server
from tests.cluster.programs import Start
from tests.cluster.up import Up
from tests.support.clusters import cluster_on_free_ports
from tests.support.missing import skip_or_fail

ROOT = Path(__file__).parents[2]
NewCluster = Callable[..., LocalCluster]
#: Flags of nodes that keep their leader when the machine stops for 2 seconds.
LASTING_LEADER = ("--election-ms-min=3000", "--election-ms-max=4000")


@pytest.fixture
def lasting_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start nodes with LASTING_LEADER."""
    for flag in LASTING_LEADER:
        name, _, value = flag.removeprefix("--").partition("=")
        monkeypatch.setenv(f"RAFTQ_{name.replace('-', '_').upper()}", value)


@pytest.fixture
def new_cluster(tmp_path: Path) -> Iterator[NewCluster]:
    """Start a cluster and wait until it is ready: `new_cluster(size=3, flags=["--log-level=debug"])`."""
    made: list[LocalCluster] = []

    def make(size: int = 3, flags: list[str] | None = None) -> LocalCluster:
        folder = tmp_path / f"cluster{len(made) + 1}"
        made.append(cluster_on_free_ports(folder, size=size, flags=flags or []))
        made[-1].start_all()
        made[-1].wait_ready()
        return made[-1]

    yield make
    for cluster in made:
        cluster.close(seconds=5)
    assert [line for cluster in made for line in failures(cluster)] == []


@pytest.fixture
def cluster(new_cluster: NewCluster) -> LocalCluster:
    """Three nodes that agree on a leader."""
    return new_cluster()


def failures(cluster: LocalCluster) -> list[str]:
    """Return log lines that report a defect."""
    lines = [line for node in cluster.nodes for line in Path(node.log).read_text().splitlines()]
    return [line for line in lines if "level=critical" in line or "exception=" in line or "Traceback" in line]


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Callable[..., Up]]:
    started: list[Up] = []

    def start(
        *flags: str, data: Path = tmp_path / "data", new: bool = True, environ: Mapping[str, str] | None = None
    ) -> Up:
        # Nodes that a test adds take the next ports, which no other test process may have.
        port = (f"--port={free_port_range(7, PEER_PORT_OFFSET)}",) if new else ()
        started.append(Up(data, *port, *flags, environ=environ))
        return started[-1]

    yield start
    for each in started:
        if each.process.poll() is None:
            each.process.kill()
        each.end()


@pytest.fixture
def environ(raftq_server: Server, tmp_path: Path) -> dict[str, str]:
    path = os.pathsep.join([str(ROOT), str(ROOT / "src")])
    files = {"ORDERS": str(tmp_path / "orders.db"), "SHOP": str(tmp_path / "shop")}
    return os.environ | files | {"RAFTQ_URL": raftq_server.url, "PYTHONPATH": path}


@pytest.fixture
def start(environ: dict[str, str]) -> Iterator[Start]:
    """Start `python -m ...`. Processes that still run at the end are killed."""
    started: list[subprocess.Popen[str]] = []

    def start_one(*arguments: str, stderr: IO[bytes] | None = None) -> subprocess.Popen[str]:
        command = [sys.executable, "-P", "-m", *arguments]
        piped = {"stdout": subprocess.PIPE, "stderr": stderr}
        started.append(subprocess.Popen(command, env=environ, cwd=ROOT, text=True, **piped))
        return started[-1]

    yield start_one
    for process in started:
        with process:
            process.kill()


@pytest.fixture
def database(environ: dict[str, str]) -> Iterator[temporary_postgres.Database]:
    if why := temporary_postgres.why_unavailable():
        skip_or_fail(why)
    with temporary_postgres.running() as database:
        environ["DATABASE_URL"] = database.url
        yield database
