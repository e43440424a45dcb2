"""The interface of a cluster under test, whether its nodes are processes or containers.

Every method may be called at any time: killing a dead node or resuming a running one does nothing. `why_unsupported`
reports before a run which faults a cluster cannot inject.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from raftq.client.connection.environment import Access

#: The kinds of fault that a cluster may be able to inject:
#: - links: cut network links, also in one direction.
#: - loss, delay, throttle: drop packets, delay them, or limit bandwidth.
#: - clocks: set wall clocks.
#: - disks: fill disks, or make them hang.
#: - data: change a stopped node's data folder.
#: - live-data: change a running node's data folder.
#: - defects: plant a defect in the state machine.
#: - squeeze: limit CPU and memory.
#: - unplug: disconnect a node from all networks.
#: - older: start nodes in an older version.
#: - clients: cut links to clients.
Capability = (
    Literal["links", "loss", "delay", "throttle", "clocks", "disks", "data", "squeeze", "unplug", "older", "clients"]
    | Literal["kill", "pause", "stop", "live-data", "defects"]
)

#: Used instead of a node name in `DirectedLinks`, to mean all clients.
CLIENTS = "clients"
#: Network links, as (source, target) pairs of node names.
DirectedLinks = Sequence[tuple[str, str]]


class Unsupported(Exception):
    """The cluster cannot do what was requested. The message says what to do instead."""


class NodeExit(NamedTuple):
    """The exit of a node's process, on its own or after it was stopped."""

    node: str
    #: Exit code, or the negative signal number.
    code: int
    last_line: str


class LinkDegradation(NamedTuple):
    """Delay, packet loss and bandwidth limit of a link in one direction."""

    delay_seconds: float = 0.0
    #: Share of lost packets.
    loss: float = 0.0
    bytes_per_second: int | None = None


def authorization(access: Access) -> dict[str, str]:
    """Return the Authorization header for a request that is sent without the client library."""
    return {} if access.token is None else {"Authorization": f"Bearer {access.token}"}


class Cluster(ABC):
    kind: str
    #: Names of all nodes that were started, whether or not they are members now.
    nodes: list[str]
    #: Names of the standbys, which are not in `nodes`. Nemeses leave them alone.
    standbys: Sequence[str] = ()
    #: Nodes that run the older version. A node removed from this set runs the current version after its next start.
    old_version_nodes: set[str]
    #: The token and certificates that clients need.
    access = Access(namespace=None, token=None, ca_file=None)

    @abstractmethod
    def why_unsupported(self, capability: Capability) -> str | None:
        """Return why the cluster lacks this capability and what to do about it, or None if it has the capability."""

    @abstractmethod
    def url(self, node: str) -> str:
        """Return the URL at which clients reach the node."""

    def direct_url(self, node: str) -> str:
        """Return a URL of the node that bypasses network faults, if there is one; otherwise its normal URL."""
        return self.url(node)

    @abstractmethod
    def log(self, node: str) -> Path: ...

    @abstractmethod
    def is_up(self, node: str) -> bool:
        """Return whether the node has a process, which may be paused."""

    @abstractmethod
    async def poll_exits(self) -> list[NodeExit]:
        """Return the nodes that exited on their own since the last call."""

    @abstractmethod
    async def set_up(self) -> None:
        """Start all nodes."""

    @abstractmethod
    async def close(self) -> None:
        """Stop all nodes, and keep their logs."""

    @abstractmethod
    async def start(self, node: str) -> None: ...

    @abstractmethod
    async def kill(self, node: str) -> None:
        """Send SIGKILL, and return when the node has exited."""

    @abstractmethod
    async def stop(self, node: str) -> NodeExit | None:
        """Send SIGTERM, and SIGKILL if the node does not exit.

        Return None if the node was already down, or if another call stopped it.
        """

    @abstractmethod
    async def pause(self, node: str) -> None: ...

    @abstractmethod
    async def resume(self, node: str) -> None: ...

    @abstractmethod
    async def cut(self, links: DirectedLinks) -> None:
        """Block all traffic on these links. Call `reconnect` once for each `cut` to restore it."""

    @abstractmethod
    async def reconnect(self, links: DirectedLinks) -> None: ...

    @abstractmethod
    async def degrade(self, links: DirectedLinks, degradation: LinkDegradation) -> None: ...

    @abstractmethod
    async def heal(self) -> None:
        """Restore all links."""

    async def set_clock(self, node: str, ahead_seconds: float, speed: float = 1.0) -> None:
        """Set the node's wall clock `ahead_seconds` ahead of real time, running at `speed`."""
        raise NotImplementedError

    def set_defect(self, defect: str) -> None:
        """Plant a defect in all nodes, as `defective_node.py` describes it, or remove it if `defect` is empty."""
        raise NotImplementedError

    async def fill_disk(self, node: str, *, leave_bytes: int) -> None:
        raise NotImplementedError

    async def free_disk(self, node: str) -> None:
        raise NotImplementedError

    async def hang_disk(self, node: str, *, hangs: bool) -> None:
        """Block all writes to the node's disk, or unblock them."""
        raise NotImplementedError

    async def limit_resources(self, node: str, *, cpus: float | None = None, memory_bytes: int | None = None) -> None:
        """Limit the node's CPU and memory. None removes the limit."""
        raise NotImplementedError

    async def unplug(self, node: str) -> None:
        """Disconnect the node from the network, including from clients."""
        raise NotImplementedError

    async def plug_in(self, node: str) -> None:
        raise NotImplementedError

    def data(self, node: str) -> Path:
        """Return the data folder of a node, which must be down unless the cluster supports `live-data`."""
        raise NotImplementedError

    async def start_empty(self, node: str) -> str:
        """Start a node that is down with an empty data folder, ready to be added to the cluster.

        Return its peer address.
        """
        raise NotImplementedError
