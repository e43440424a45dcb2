"""Real `raftq node` processes, each alone in its cluster unless a test says otherwise."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftq.common.free_ports import free_port_range
from raftq.common.node_process import spawn_node, wait_until_ready
from raftq.node.local.local_cluster import PEER_PORT_OFFSET


class Settings(dict[str, str]):
    """The flags of a node, by the setting's name."""

    def but(self, **others: str) -> Settings:
        """Return a copy with `others`, named like settings, changed."""
        return Settings(self | {name.replace("_", "-"): value for name, value in others.items()})

    @property
    def flags(self) -> list[str]:
        return [f"--{name}={value}" for name, value in self.items()]

    @property
    def url(self) -> str:
        return f"http://{self['api-listen']}"


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    port = free_port_range(1, PEER_PORT_OFFSET)
    return Settings(
        {
            "node-id": "n1",
            "cluster-id": "c1",
            "data": str(tmp_path / "n1"),
            "api-listen": f"127.0.0.1:{port}",
            "peer-listen": f"127.0.0.1:{port + PEER_PORT_OFFSET}",
        }
    )


class Node:
    """A started process and its log."""

    def __init__(self, flags: list[str], log: Path, **options: Any) -> None:
        self.log = log
        self.process = spawn_node(flags, log, **options)

    def end(self) -> tuple[int, list[str]]:
        """Wait until the process has ended by itself. Return its exit code and the lines of its log."""
        return self.process.wait(), self.log.read_text().splitlines()

    def wait_ready(self) -> None:
        wait_until_ready(self.process, self.log)


@pytest.fixture
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Node]]:
    """Start processes. Those still running at the end of the test are killed."""
    started: list[Node] = []
    logs = tmp_path_factory.mktemp("logs")

    def start_one(flags: list[str], **options: Any) -> Node:
        started.append(Node(flags, logs / f"{len(started)}.log", **options))
        return started[-1]

    yield start_one
    for node in started:
        node.process.kill()
        node.process.communicate()


@pytest.fixture
def environ() -> dict[str, str]:
    """Return this process's environment without settings of a node."""
    return {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
