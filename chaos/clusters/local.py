"""A cluster under test whose nodes are `raftq node` processes on this machine.

All traffic goes through `tcp_proxy.py`.
"""

import asyncio
import os
import shutil
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import raftq
from raftq.chaos.clusters import faketime
from raftq.chaos.clusters.cluster import Capability, Cluster, DirectedLinks, LinkDegradation, NodeExit, Unsupported
from raftq.chaos.clusters.tcp_proxy import PortProxy, ProxyNetwork
from raftq.common.free_ports import free_port
from raftq.common.node_process import RAFTQ, last_line, spawn_node

_STOP_SECONDS = 20.0
_START_SECONDS = 60.0
#: Nodes verify their data this often instead of daily, so that verifications meet faults.
_VERIFY_SECONDS = 15


class LocalNode:
    def __init__(self, folder: Path, name: str, network: ProxyNetwork) -> None:
        self.name = name
        self.api_port = free_port()
        self.peer_port = free_port()
        self.api = PortProxy(network, name, self.api_port, peers=False)
        self.peers = PortProxy(network, name, self.peer_port, peers=True)
        self.data, self.log, self.clock = (folder / f"{name}{end}" for end in ("", ".log", ".clock"))
        self.process: subprocess.Popen[bytes] | None = None
        self.opening: asyncio.Task[None] | None = None
        self.joins = False
        self.cluster_id = "chaos"
        #: Number of calls that are killing or stopping the node.
        self.terminating_calls = 0


class LocalCluster(Cluster):
    kind = "local"

    def __init__(
        self,
        folder: Path,
        size: int,
        *,
        with_clocks: bool = False,
        with_defects: bool = False,
        with_standby: bool = False,
        older: str | None = None,
        command: tuple[str, ...] = RAFTQ,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        """Prepare `size` nodes, without starting them.

        `with_clocks` allows setting the nodes' clocks, and `with_defects` planting defects. `with_standby` prepares one
        more node, for `start_empty`. `older` is the Python interpreter of an older raftq installation, in which the
        nodes run until they are upgraded. Raises Unsupported if that installation cannot run a node. `command`
        runs in place of `raftq`, and `settings` are added to each node's flags, or replace them.
        """
        if older is not None:
            _check_installation(older)
        self.network = ProxyNetwork()
        self._nodes = {
            name: LocalNode(folder, name, self.network) for name in (f"n{number + 1}" for number in range(size))
        }
        self.nodes = list(self._nodes)
        self.old_version_nodes = set(self.nodes if older else ())
        self._older = older
        self._founders = list(self._nodes)
        self.standbys = ["dr1"] if with_standby else []
        self._nodes |= {name: LocalNode(folder, name, self.network) for name in self.standbys}
        self._with_clocks = with_clocks
        self._defect_file = folder / "defect"
        self._raftq = command
        self._own_settings = settings or {}
        if with_defects:
            self._raftq = (*RAFTQ[:-1], "raftq.chaos.clusters.defective_node", str(self._defect_file))
            self.set_defect("")

    def why_unsupported(self, capability: Capability) -> str | None:
        if capability == "clocks":
            return faketime.why_unavailable()
        if capability in ("disks", "squeeze", "unplug"):
            return "processes share this machine's disk, CPU and network: use --cluster docker"
        if capability == "defects" and self._older is not None:
            return "an older version cannot contain a defect: leave out --upgrade-from"
        if capability == "older" and self._older is None:
            return "its nodes begin in this version: name the Python of an older installation with --upgrade-from"
        return None

    def url(self, node: str) -> str:
        return f"http://127.0.0.1:{self._nodes[node].api.port}"

    def direct_url(self, node: str) -> str:
        return f"http://127.0.0.1:{self._nodes[node].api_port}"

    def log(self, node: str) -> Path:
        return self._nodes[node].log

    def data(self, node: str) -> Path:
        return self._nodes[node].data

    def is_up(self, node: str) -> bool:
        process = self._nodes[node].process
        return process is not None and process.poll() is None

    async def poll_exits(self) -> list[NodeExit]:
        candidates = [node for node in self._nodes.values() if node.process is not None and not node.terminating_calls]
        dead = [node for node in candidates if node.process is not None and node.process.poll() is not None]
        return [NodeExit(node.name, self._reap(node), last_line(node.log)) for node in dead]

    async def set_up(self) -> None:
        for name in self.nodes:
            await self.start(name)

    async def close(self) -> None:
        for name in self._nodes:
            await self.kill(name)
        await self.network.close()

    async def start(self, node: str) -> None:
        state = self._nodes[node]
        if state.process is None:
            self._spawn(state)
            state.opening = asyncio.create_task(_open_proxies(state))

    def _spawn(self, state: LocalNode) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
        if self._with_clocks:
            environment |= faketime.environment(state.clock)
        raftq = self._raftq
        if self._older and state.name in self.old_version_nodes:
            raftq = (self._older, *RAFTQ[1:])
        else:
            environment["RAFTQ_VERIFY_INTERVAL_SECONDS"] = str(_VERIFY_SECONDS)
        state.process = spawn_node(self._settings(state), state.log, raftq=raftq, env=environment)

    async def kill(self, node: str) -> None:
        await self._terminate(node, signal.SIGKILL)

    async def stop(self, node: str) -> NodeExit | None:
        return await self._terminate(node, signal.SIGTERM)

    async def pause(self, node: str) -> None:
        self._signal(node, signal.SIGSTOP)

    async def resume(self, node: str) -> None:
        self._signal(node, signal.SIGCONT)

    async def cut(self, links: DirectedLinks) -> None:
        for link in links:
            self.network.links[link].cut()

    async def reconnect(self, links: DirectedLinks) -> None:
        for link in links:
            self.network.links[link].reconnect()

    async def degrade(self, links: DirectedLinks, degradation: LinkDegradation) -> None:
        for link in links:
            self.network.links[link].degradation = degradation

    async def heal(self) -> None:
        self.network.heal()

    async def set_clock(self, node: str, ahead_seconds: float, speed: float = 1.0) -> None:
        faketime.write_clock(self._nodes[node].clock, ahead_seconds, speed)

    def set_defect(self, defect: str) -> None:
        self._defect_file.write_text(defect)

    async def start_empty(self, node: str) -> str:
        state = self._nodes[node]
        assert state.process is None, f"{node} runs"
        shutil.rmtree(state.data, ignore_errors=True)
        state.joins = True
        await self.start(node)
        return self._peer_address(node)

    async def start_recovered(self, node: str, cluster_id: str) -> None:
        """Start a node after `raftq recover`. From now on, the cluster consists of this node."""
        self._nodes[node].cluster_id = cluster_id
        self.nodes = [node]
        self.standbys = []
        await self.start(node)

    def _peer_address(self, node: str) -> str:
        return f"127.0.0.1:{self._nodes[node].peers.port}"

    def _listen_host(self) -> str:
        return "127.0.0.1"

    def _settings(self, node: LocalNode) -> list[str]:
        settings = {
            "node-id": node.name,
            "cluster-id": node.cluster_id,
            "data": node.data,
            "members": ",".join(f"{name}={self._peer_address(name)}" for name in self._founders),
            "api-listen": f"{self._listen_host()}:{node.api_port}",
            "api-url": self.url(node.name),
            "peer-listen": f"{self._listen_host()}:{node.peer_port}",
            "peer-address": self._peer_address(node.name),
            "log-format": "logfmt",
            **self._own_settings,
        }
        return [*(["--join"] if node.joins else []), *(f"--{name}={value}" for name, value in settings.items())]

    def _signal(self, node: str, number: signal.Signals) -> None:
        if self.is_up(node):
            process = self._nodes[node].process
            assert process is not None
            process.send_signal(number)

    async def _terminate(self, node: str, number: signal.Signals) -> NodeExit | None:
        state = self._nodes[node]
        if (process := state.process) is None:
            return None
        state.terminating_calls += 1
        self._signal(node, number)
        self._signal(node, signal.SIGCONT)  # a paused process cannot exit
        try:
            await asyncio.to_thread(process.wait, _STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
        if state.process is not process:
            return None
        alone = state.terminating_calls == 1
        code = self._reap(state)
        return NodeExit(node, code, last_line(state.log)) if alone else None

    def _reap(self, node: LocalNode) -> int:
        process = node.process
        node.process = None
        node.terminating_calls = 0
        assert process is not None
        assert process.stdin is not None
        if node.opening is not None:
            node.opening.cancel()
        node.api.close()
        node.peers.close()
        code = process.wait()
        process.stdin.close()
        return code


def _check_installation(python: str) -> None:
    """Raise Unsupported unless `python` belongs to another installation of raftq that can run a node."""
    try:
        imported = "import lmdb, raftq.node; print(raftq.__file__)"
        found = subprocess.run([python, "-P", "-c", imported], capture_output=True, check=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        output = (getattr(error, "stderr", None) or str(error)).strip().splitlines()
        raise Unsupported(
            f"{python} runs no node of raftq ({output[-1]}): --upgrade-from takes the Python of an installation of "
            "raftq with the extra [server]"
        ) from error
    if Path(found.stdout.strip()).samefile(raftq.__file__):
        raise Unsupported(f"{python} runs this very version: name that of an older one, and look at PYTHONPATH")


async def _open_proxies(node: LocalNode) -> None:
    """Open the proxies as soon as the node listens."""
    async with asyncio.timeout(_START_SECONDS):
        while not await _is_listening(f"http://127.0.0.1:{node.api_port}"):
            await asyncio.sleep(0.02)
        await node.api.open()
        await node.peers.open()


async def _is_listening(url: str) -> bool:
    address = urlsplit(url)
    with suppress(OSError):
        _, writer = await asyncio.open_connection(address.hostname, address.port)
        writer.close()
        return True
    return False
