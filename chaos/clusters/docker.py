"""A cluster under test whose nodes are Docker containers. Each has its own packet filter and a small disk.

All containers and networks that it creates have the label `raftq.chaos`, and are removed by `close`.
"""

import asyncio
import contextlib
import os
import secrets
import shutil
import sys
from collections import Counter
from pathlib import Path
from typing import Any, Final

import docker
from docker.errors import APIError, DockerException, ImageNotFound, NotFound

from raftq.chaos.clusters import faketime
from raftq.chaos.clusters.cluster import (
    CLIENTS,
    Capability,
    Cluster,
    DirectedLinks,
    LinkDegradation,
    NodeExit,
    Unsupported,
)
from raftq.chaos.clusters.loopback_disk import LoopbackDisk, run_command
from raftq.common.free_ports import free_port

#: Id of the user that runs raftq in the Docker image.
_USER: Final = 7700
_PEER_PORT: Final = 8701
_STOP_SECONDS: Final = 20
_CPU_PERIOD: Final = 100_000
_MEMORY_BYTES: Final = 2 << 30
#: Headroom above a container's current memory use, for when the kernel refuses a lower limit.
_PAGES_BYTES: Final = 256 << 10
_LABELS: Final = {"raftq.chaos": ""}


class _Node:
    def __init__(self, folder: Path, name: str, host: str) -> None:
        self.name = name
        self.host = host
        self.port = free_port()
        self.disk = LoopbackDisk(folder / f"{name}.disk", folder / name)
        self.log = folder / f"{name}.log"
        self.clock = folder / f"{name}.clock" / "now"
        self.container: Any = None
        self.address = ""
        self.joins = False
        self.up = False
        self.earlier_logs = b""
        #: Held while the node starts or stops, so that no call starts a node that is being killed.
        self.lock = asyncio.Lock()


class DockerCluster(Cluster):
    kind = "docker"

    def __init__(self, folder: Path, size: int, *, with_clocks: bool = False, older: str | None = None) -> None:
        """older: image that the nodes start with. Raises Unsupported if there is no Docker engine or no image."""
        self._image = os.environ.get("RAFTQ_IMAGE", "raftq")
        try:
            self._engine = docker.from_env()
            images = [self._engine.images.get(name).id for name in (self._image, older) if name]
        except ImageNotFound as error:
            raise Unsupported(f"{error.explanation}: docker compose -f cluster.yml build") from error
        except DockerException as error:
            raise Unsupported(f"no Docker engine answers ({error}): start one, or use --cluster local") from error
        if len(images) > len(set(images)):
            raise Unsupported(f"{older} is {self._image} itself: --upgrade-from takes an older image")
        self._label = f"raftq-chaos-{secrets.token_hex(3)}"
        names = [f"n{number + 1}" for number in range(size)]
        self._nodes = {name: _Node(folder, name, f"{self._label}-{name}") for name in names}
        self.nodes = names
        self.old_version_nodes = set(names if older else ())
        self._older = older
        self._network: Any = None
        self._gateway = ""
        self._with_clocks = with_clocks
        self._cuts: Counter[tuple[str, str]] = Counter()
        self._losses: dict[tuple[str, str], float] = {}
        self._filter_lock = asyncio.Lock()

    def why_unsupported(self, capability: Capability) -> str | None:
        if capability in ("delay", "throttle"):
            return "packets are only dropped here: use --cluster local"
        if capability in ("live-data", "defects"):
            return "the code and the files of a running container are not changed: use --cluster local"
        if capability == "clocks":
            return faketime.why_unavailable()
        if capability == "older":
            return None if self._older else "its nodes begin in this version: name an older image with --upgrade-from"
        if capability not in ("links", "loss", "disks", "data") or (sys.platform == "linux" and os.geteuid() == 0):
            return None
        return "the network and the disk of a container can be reached by root alone, on Linux"

    def url(self, node: str) -> str:
        return f"http://127.0.0.1:{self._nodes[node].port}"

    def data(self, node: str) -> Path:
        return self._nodes[node].disk.mount_point / "data"

    def log(self, node: str) -> Path:
        state = self._nodes[node]
        state.log.write_bytes(state.earlier_logs + _logs(state.container))
        return state.log

    def is_up(self, node: str) -> bool:
        return self._nodes[node].up

    async def poll_exits(self) -> list[NodeExit]:
        return [
            ended for node in self._nodes.values() if node.up and (ended := await asyncio.to_thread(_poll_exit, node))
        ]

    async def set_up(self) -> None:
        self._network = await asyncio.to_thread(self._engine.networks.create, self._label, labels=_LABELS)
        await asyncio.to_thread(self._network.reload)
        self._gateway = self._network.attrs["IPAM"]["Config"][0]["Gateway"]
        for node in self._nodes.values():
            await node.disk.mount(_USER)
            await asyncio.to_thread(self._create, node)
        await asyncio.gather(*map(self.start, self.nodes))

    async def close(self) -> None:
        for node in self._nodes.values():
            await node.disk.hang(False)
            if node.container is not None:
                self.log(node.name)
                await asyncio.to_thread(_remove, node)
            await node.disk.close()
        if self._network is not None:
            await asyncio.to_thread(self._network.remove)
        self._engine.close()

    async def start(self, node: str) -> None:
        state = self._nodes[node]
        async with state.lock:
            if state.up:
                return
            if state.container.attrs["Config"]["Image"] != self._image_of(node):
                await self._recreate(state)
            await asyncio.to_thread(_chown_to_user, state.disk.mount_point)
            await asyncio.to_thread(state.container.start)
            state.up = True
            await self.plug_in(node)

    async def kill(self, node: str) -> None:
        await self._terminate(node, lambda container: container.kill())

    async def stop(self, node: str) -> NodeExit | None:
        return await self._terminate(node, lambda container: container.stop(timeout=_STOP_SECONDS))

    async def pause(self, node: str) -> None:
        with contextlib.suppress(DockerException):  # the container is down, or already paused
            await asyncio.to_thread(self._nodes[node].container.pause)

    async def resume(self, node: str) -> None:
        with contextlib.suppress(DockerException):
            await asyncio.to_thread(self._nodes[node].container.unpause)

    async def cut(self, links: DirectedLinks) -> None:
        self._cuts.update(links)
        await self._update_filters({end for link in links for end in link})

    async def reconnect(self, links: DirectedLinks) -> None:
        self._cuts -= Counter(links)
        await self._update_filters({end for link in links for end in link})

    async def degrade(self, links: DirectedLinks, degradation: LinkDegradation) -> None:
        for link in links:
            self._losses[link] = degradation.loss
        await self._update_filters({target for _, target in links})

    async def heal(self) -> None:
        self._cuts.clear()
        self._losses.clear()
        await self._update_filters(self.nodes)

    async def set_clock(self, node: str, ahead_seconds: float, speed: float = 1.0) -> None:
        faketime.write_clock(self._nodes[node].clock, ahead_seconds, speed)

    async def fill_disk(self, node: str, *, leave_bytes: int) -> None:
        await asyncio.to_thread(self._nodes[node].disk.fill, leave_bytes)

    async def free_disk(self, node: str) -> None:
        await asyncio.to_thread(self._nodes[node].disk.free)  # blocks while the disk is frozen

    async def hang_disk(self, node: str, *, hangs: bool) -> None:
        await self._nodes[node].disk.hang(hangs)

    async def unplug(self, node: str) -> None:
        with contextlib.suppress(DockerException):  # the container is already disconnected
            await asyncio.to_thread(self._network.disconnect, self._nodes[node].container, force=True)

    async def plug_in(self, node: str) -> None:
        state = self._nodes[node]
        await asyncio.to_thread(state.container.reload)
        if self._label not in state.container.attrs["NetworkSettings"]["Networks"]:
            await asyncio.to_thread(self._network.connect, state.container)
            await asyncio.to_thread(state.container.reload)
        state.address = state.container.attrs["NetworkSettings"]["Networks"][self._label]["IPAddress"]
        # Set up the iptables rules of all nodes again: this node's rules are empty now, and the rules of the other
        # nodes may name its old IP address.
        if self._cuts or self._losses:
            await self._update_filters(self.nodes)

    async def limit_resources(self, node: str, *, cpus: float | None = None, memory_bytes: int | None = None) -> None:
        container = self._nodes[node].container
        quota = -1 if cpus is None else int(cpus * _CPU_PERIOD)
        await asyncio.to_thread(container.update, cpu_period=_CPU_PERIOD, cpu_quota=quota)
        await asyncio.to_thread(_limit_memory, container, memory_bytes or _MEMORY_BYTES)

    async def start_empty(self, node: str) -> str:
        state = self._nodes[node]
        assert not state.up, f"{node} runs"
        state.joins = True
        await asyncio.to_thread(shutil.rmtree, self.data(node), ignore_errors=True)
        await self._recreate(state)
        await self.start(node)
        return f"{state.host}:{_PEER_PORT}"

    async def _recreate(self, node: _Node) -> None:
        """Replace the node's container with a new one that uses the same disk."""
        node.earlier_logs += _logs(node.container)
        await asyncio.to_thread(_remove, node)
        await asyncio.to_thread(self._create, node)

    def _image_of(self, node: str) -> str:
        return self._older if self._older and node in self.old_version_nodes else self._image

    def _create(self, node: _Node) -> None:
        volumes = {str(node.disk.mount_point): {"bind": "/disk", "mode": "rw"}}
        environment = self._settings(node)
        if self._with_clocks:
            library = faketime.find_library()
            node.clock.parent.mkdir(exist_ok=True)
            volumes |= {str(node.clock.parent): {"bind": "/clock"}, str(library): {"bind": "/faketime.so"}}
            environment |= faketime.environment(node.clock, seen_as="/clock/now", preload="/faketime.so")
        node.container = self._engine.containers.create(
            self._image_of(node.name),
            name=node.host,
            labels=_LABELS,
            network=self._label,
            ports={f"{node.port}/tcp": ("127.0.0.1", node.port)},
            volumes=volumes,
            environment=environment,
            healthcheck={"test": ["NONE"]},
            mem_limit=_MEMORY_BYTES,
            memswap_limit=_MEMORY_BYTES,
        )

    def _settings(self, node: _Node) -> dict[str, str]:
        members = ",".join(f"{state.name}={state.host}:{_PEER_PORT}" for state in self._nodes.values())
        return {
            "RAFTQ_NODE_ID": node.name,
            "RAFTQ_CLUSTER_ID": "chaos",
            "RAFTQ_DATA": "/disk/data",
            "RAFTQ_MEMBERS": members,
            "RAFTQ_JOIN": "true" if node.joins else "false",
            "RAFTQ_API_LISTEN": f"0.0.0.0:{node.port}",
            "RAFTQ_API_URL": f"http://{node.host}:{node.port},http://127.0.0.1:{node.port}",
            "RAFTQ_INSECURE": "true",  # the cluster has a private Docker network
            "RAFTQ_DISK_RESERVE_BYTES": "16MiB",
            "RAFTQ_LOG_FORMAT": "logfmt",
        }

    async def _terminate(self, node: str, terminate: Any) -> NodeExit | None:
        state = self._nodes[node]
        async with state.lock:
            if not state.up:
                return None
            state.up = False
            await self.resume(node)  # a paused container cannot exit
            with contextlib.suppress(DockerException):  # the container has just exited on its own
                await asyncio.to_thread(terminate, state.container)
            code = (await asyncio.to_thread(state.container.wait))["StatusCode"]
            return NodeExit(node, code, await asyncio.to_thread(_last_line, state))

    async def _update_filters(self, ends: Any) -> None:
        """Set the packet filters of these nodes to the current cuts and losses."""
        async with self._filter_lock:
            for node in set(ends) - {CLIENTS}:
                state = self._nodes[node]
                if state.up:
                    await asyncio.to_thread(state.container.reload)
                    if pid := state.container.attrs["State"]["Pid"]:
                        rules = "\n".join(["*filter", *self._rules(node), "COMMIT", ""])
                        enter = ("nsenter", "--target", str(pid), "--net")
                        try:
                            await run_command(*enter, "iptables-restore", "--wait", stdin=rules.encode())
                        except OSError:
                            # Ignore the error if the network namespace is gone, since the container has just exited.
                            if _has_network(pid):
                                raise

    def _rules(self, node: str) -> list[str]:
        """Return the node's iptables rules: for incoming packets, and for outgoing packets to clients, which have no
        filter of their own.
        """
        addresses = {state.name: state.address for state in self._nodes.values() if state.address}
        dropped = [f"-A INPUT -s {addresses[source]} -j DROP" for source in addresses if self._cuts[source, node]]
        if self._cuts[CLIENTS, node]:
            dropped.append(f"-A INPUT -s {self._gateway} -j DROP")
        if self._cuts[node, CLIENTS]:
            dropped.append(f"-A OUTPUT -d {self._gateway} -j DROP")
        lost = "-m statistic --mode random --probability"
        return dropped + [
            f"-A INPUT -s {addresses[source]} {lost} {share:.3f} -j DROP"
            for (source, target), share in self._losses.items()
            if target == node and share and source in addresses
        ]


def _has_network(pid: int) -> bool:
    return Path(f"/proc/{pid}/ns/net").exists()


def _limit_memory(container: Any, limit_bytes: int) -> None:
    """Set the container's memory limit.

    The kernel (cgroups v1) refuses a limit below current use; in that case, set it slightly above current use.
    """
    while True:
        try:
            container.update(mem_limit=limit_bytes, memswap_limit=limit_bytes)
            return
        except APIError:
            used = container.stats(stream=False, one_shot=True)["memory_stats"].get("usage")
            if used is None or limit_bytes > used:  # the container is down, or the error had another cause
                raise
            limit_bytes = used + _PAGES_BYTES


def _poll_exit(node: _Node) -> NodeExit | None:
    """Return how the container exited, or None while it runs or is being stopped."""
    node.container.reload()
    state = node.container.attrs["State"]
    if state["Status"] != "exited" or not node.up:
        return None
    node.up = False
    return NodeExit(node.name, state["ExitCode"], _last_line(node))


def _last_line(node: _Node) -> str:
    output: bytes = node.container.logs(tail=1)
    return output.decode(errors="replace").strip() or "it said nothing"


def _logs(container: Any) -> bytes:
    output: bytes = container.logs()
    return output


def _remove(node: _Node) -> None:
    with contextlib.suppress(NotFound):
        node.container.remove(force=True, v=True)


def _chown_to_user(folder: Path) -> None:
    """Make the container's user the owner of all files, including those that root created."""
    for path in (folder, *folder.rglob("*")):
        os.chown(path, _USER, _USER)
