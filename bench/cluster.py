"""Starts and controls the systems under test: raftq clusters, and other programs.

A cluster is started with `raftq up`, whose `cluster.json` lists the nodes.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

from raftq.bench import load_generator, system_stats
from raftq.bench.connection import Access, BenchmarkError, Connection, Request, request_all
from raftq.bench.load_result import LoadResult
from raftq.bench.request_scripts import Script
from raftq.common.free_ports import free_port_range
from raftq.common.tls_trust import create_context

START_SECONDS_MAX = 120.0
STOP_SECONDS_MAX = 30.0
#: `raftq up` adds this to a node's API port to get its peer port.
PEER_PORT_OFFSET = 1000
#: Name of the file, in a program's folder, that receives the program's output.
LOG_FILE = "log.txt"


@dataclass(frozen=True)
class Node:
    id: str
    api_url: str
    pid: int
    data: Path

    def metric(self, name: str, default: float | None = None) -> float:
        with Connection(self.api_url) as connection:
            return system_stats.metric(connection.request("GET", "/metrics").decode(), name, default)


@dataclass(frozen=True)
class Measurement:
    """The result of a load run, and the resources that all nodes together used for it."""

    load: LoadResult
    #: CPU time and number of fsyncs per message.
    cpu_us: float
    fsyncs: float
    commit_ms: float
    elections: int
    #: Peak anonymous memory (not backed by a file) of all nodes together.
    anonymous_bytes: int


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        #: TLS context and token for requests. None for a cluster without tokens.
        self.access: Access | None = None

    def nodes(self) -> list[Node]:
        """Return the nodes listed in `cluster.json`.

        Raises OSError or ValueError while the file does not exist yet, and BenchmarkError while a node has no process.
        """
        nodes = self._read_nodes()
        if None in nodes.values():
            raise BenchmarkError(f"no process: {', '.join(name for name, node in nodes.items() if node is None)}")
        return [node for node in nodes.values() if node]

    def node(self, node_id: str) -> Node | None:
        """Return the node with this id, or None while it has no process."""
        return self._read_nodes().get(node_id)

    def _read_nodes(self) -> dict[str, Node | None]:
        nodes = json.loads((self.folder / "cluster.json").read_text())["nodes"]
        return {
            node["id"]: Node(node["id"], node["api_url"], node["pid"], Path(node["data"])) if node["pid"] else None
            for node in nodes
        }

    def leader(self) -> Node:
        """Return the leader. Raises BenchmarkError if the nodes do not agree on one."""
        leaders = {self.view(node)["leader"] for node in self.nodes()}
        for node in self.nodes():
            if leaders == {node.id}:
                return node
        raise BenchmarkError(f"the nodes name as leader: {leaders}")

    def followers(self) -> list[Node]:
        leader = self.leader()
        return [node for node in self.nodes() if node.id != leader.id]

    def view(self, node: Node) -> dict[str, Any]:
        return self.request("GET", "/v1/cluster", node=node)  # type: ignore[no-any-return]

    def term(self) -> int:
        return max(int(self.view(node)["term"]) for node in self.nodes())

    def start(self, node: Node) -> None:
        """Start a node that was killed, as soon as `raftq up` has noticed its death."""
        wait_until(lambda: self.node(node.id) is None, f"raftq up sees that {node.id} died")
        subprocess.run(
            [find_command("raftq"), "start", node.id, "--data", self.folder], stdout=subprocess.DEVNULL, check=True
        )

    def request(self, method: str, path: str, content: object = None, *, node: Node | None = None) -> Any:
        """Send a request to `node`, by default the leader, on a new connection. Return the decoded JSON response."""
        with Connection((node or self.leader()).api_url, self.access) as connection:
            return connection.json(method, path, content)

    def request_all(self, calls: Sequence[Request]) -> None:
        """Send the leader many requests, and wait until all nodes have applied them."""
        request_all(self.leader().api_url, calls)
        wait_until(self.is_converged, "all nodes have applied it")

    def stats(self, queue: str) -> dict[str, Any]:
        return self.request("GET", f"/v1/queues/{queue}/stats")  # type: ignore[no-any-return]

    def is_converged(self) -> bool:
        """Return whether the leader reaches every node and all have applied the same index."""
        views = self.view(self.leader())["nodes"]
        reached = len(views) == len(self.nodes()) and all(view["reachable"] for view in views)
        return reached and len({view["applied_index"] for view in views}) == 1

    def run_load(self, script: Script, *, connections: int, seconds: float, rate: float = 0.0) -> Measurement:
        """Run a load against the leader, and measure the nodes' resource use.

        Rates and latencies exclude the warm-up, as in `load_generator.run_load`.
        """
        url = wait_until(self.leader, "a node leads").api_url
        term = self.term()
        before = self._usage()
        pids = [node.pid for node in self.nodes()]
        with system_stats.sampled(lambda: system_stats.anonymous_bytes(pids)) as samples:
            result = load_generator.run_load(url, script, connections=connections, seconds=seconds, rate=rate)
        cpu, commits, commit_seconds = (now - then for now, then in zip(self._usage(), before, strict=True))
        messages = max(result.messages, 1)
        return Measurement(
            result,
            cpu_us=cpu / messages * 1e6,
            fsyncs=commits / messages,
            commit_ms=commit_seconds / max(commits, 1) * 1e3,
            elections=self.term() - term,
            anonymous_bytes=max(samples),
        )

    def _usage(self) -> tuple[float, float, float]:
        """Return the totals of all nodes since they started: CPU seconds, number of commits, and seconds spent in
        commits.
        """
        nodes = self.nodes()
        commits, seconds = (
            sum(node.metric(name) for node in nodes)
            for name in (system_stats.COMMITS_METRIC, system_stats.COMMIT_SECONDS_METRIC)
        )
        return sum(system_stats.cpu_seconds(node.pid) for node in nodes), commits, seconds

    def memory(self) -> system_stats.Memory:
        return system_stats.memory(node.pid for node in self.nodes())

    def allocated_bytes(self) -> int:
        return sum(system_stats.allocated_bytes(node.data) for node in self.nodes())


@contextmanager
def running(
    parent: Path,
    nodes: int = 3,
    *,
    secure: bool = False,
    raftq: Sequence[str] = (),
    environment: Mapping[str, str] = MappingProxyType({}),
) -> Iterator[Cluster]:
    """Start a new cluster in a new folder under `parent`, and remove it afterwards. A node that dies stays down.
    secure: use certificates and tokens. environment: variables with settings of the nodes.
    raftq: the command of another installation."""
    folder = Path(tempfile.mkdtemp(prefix="bench-", dir=parent.absolute()))
    size = str(nodes)
    port = str(free_port_range(nodes, PEER_PORT_OFFSET))
    raftq = raftq or [find_command("raftq")]
    command = [*raftq, "up", "--no-restart", "--nodes", size, "--data", str(folder), "--port", port]
    try:
        with running_process([*command, *["--secure"] * secure], folder, environment, stop=signal.SIGTERM) as up:
            cluster = Cluster(folder)
            if secure:
                cluster.access = wait_until(lambda: _read_access(folder), "the first token is told")
            wait_until(lambda: _check_alive(up, folder) and cluster.is_converged(), "all nodes are ready")
            yield cluster
    finally:
        shutil.rmtree(folder)


def _check_alive(up: subprocess.Popen[bytes], folder: Path) -> bool:
    if up.poll() is not None:
        raise SystemExit(f"raftq up ended with {up.returncode}:\n{(folder / LOG_FILE).read_text()}")
    return True


def _read_access(folder: Path) -> Access | None:
    token = re.search(r"RAFTQ_TOKEN=(rq_\S+)", (folder / LOG_FILE).read_text())
    return token and Access(create_context(folder / "secure" / "ca.crt"), token[1])


@contextmanager
def running_process(
    command: Sequence[str],
    folder: Path,
    environment: Mapping[str, str] = MappingProxyType({}),
    *,
    stop: signal.Signals = signal.SIGKILL,
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in `folder` until the `with` block exits, then stop it and its children.

    Its output goes to LOG_FILE.
    """
    with (folder / LOG_FILE).open("ab") as log:
        started = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=folder,
            env=os.environ | environment,
            start_new_session=True,
        )
    try:
        yield started
    finally:
        started.send_signal(stop)
        with suppress(subprocess.TimeoutExpired):
            started.wait(STOP_SECONDS_MAX)
        with suppress(ProcessLookupError):
            os.killpg(started.pid, signal.SIGKILL)
        started.wait()


def is_listening(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port), 1):
        return True


def wait_until[T](
    condition: Callable[[], T], what: str, *, timeout_seconds: float = START_SECONDS_MAX, pause_seconds: float = 0.05
) -> T:
    """Poll `condition` and return its first true value. An exception from `condition` counts as "not yet"."""
    end = time.monotonic() + timeout_seconds
    last: Exception | None = None
    while time.monotonic() < end:
        try:
            if value := condition():
                return value
        except (OSError, ValueError, KeyError, BenchmarkError) as error:
            last = error
        time.sleep(pause_seconds)
    raise BenchmarkError(f"waited {timeout_seconds:.0f} s in vain until {what}") from last


def find_command(name: str) -> str:
    """Return the path of a command: next to this Python interpreter, or else in PATH."""
    path = Path(sys.executable).with_name(name)
    command = str(path) if path.exists() else shutil.which(name)
    if command is None:
        raise SystemExit(f"the command {name} is not installed: make setup")
    return command
