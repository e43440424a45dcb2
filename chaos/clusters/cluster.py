"""The interface of a cluster under test, whether its nodes are processes or containers.

Every method may be called at any time: killing a dead node or resuming a running one does nothing. `lacks` tells before
a run what a cluster cannot do.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from raftq.client.environment import Access
from raftq.client.transport import Headers

#: links: cut links, also in one direction. loss, delay: affect packets. throttle: limits links. clocks: set wall
#: clocks. disks: fill or hang disks. data: change a stopped node's folder. squeeze: limit CPU and memory. unplug:
#: remove a node's network. older: start nodes in an older version. clients: cut links to clients.
Capability = (
    Literal["links", "loss", "delay", "throttle", "clocks", "disks", "data", "squeeze", "unplug", "older", "clients"]
    | Literal["kill", "pause", "stop"]
)

#: Stands for all clients in a pair of `Ways`.
CLIENTS = "clients"
#: Pairs of source and target.
DirectedLinks = Sequence[tuple[str, str]]


class Unsupported(Exception):
    """This cluster cannot do that. The message says what to do instead."""


class NodeExit(NamedTuple):
    """A node that ended by itself or was stopped."""

    node: str
    #: Exit code, or the negative signal number.
    code: int
    last_line: str


class LinkDegradation(NamedTuple):
    """Slowness of a link in one direction."""

    delay_seconds: float = 0.0
    #: Share of lost packets.
    loss: float = 0.0
    bytes_per_second: int | None = None


def authorization(access: Access) -> Headers:
    """Return the headers of a request to one node, without a client."""
    return Headers({} if access.token is None else {"Authorization": f"Bearer {access.token}"})


class Cluster(ABC):
    kind: str
    #: All nodes that were started, members or not.
    nodes: list[str]
    #: Nodes that start in an older version. A node removed from this set starts in this version.
    old_version_nodes: set[str]
    #: The token and certificates that clients need.
    access = Access(namespace=None, token=None, ca_file=None)

    @abstractmethod
    def why_unsupported(self, capability: Capability) -> str | None:
        """Return why the cluster cannot do that and what to do, or None if it can."""

    @abstractmethod
    def url(self, node: str) -> str:
        """Return the URL for clients."""

    def direct_url(self, node: str) -> str:
        """Return a URL that works despite cut links, if there is one."""
        return self.url(node)

    @abstractmethod
    def log(self, node: str) -> Path: ...

    @abstractmethod
    def is_up(self, node: str) -> bool:
        """Return whether the node has a process, which may be paused."""

    @abstractmethod
    async def poll_exits(self) -> list[NodeExit]:
        """Return the nodes that ended by themselves since the last call."""

    @abstractmethod
    async def set_up(self) -> None:
        """Start all nodes."""

    @abstractmethod
    async def close(self) -> None:
        """End all nodes, and keep their logs."""

    @abstractmethod
    async def start(self, node: str) -> None: ...

    @abstractmethod
    async def kill(self, node: str) -> None:
        """Send SIGKILL, and return when the node is gone."""

    @abstractmethod
    async def stop(self, node: str) -> NodeExit | None:
        """Send SIGTERM, and SIGKILL if that does not help. Return None if it was down or another call ended it."""

    @abstractmethod
    async def pause(self, node: str) -> None: ...

    @abstractmethod
    async def resume(self, node: str) -> None: ...

    @abstractmethod
    async def cut(self, links: DirectedLinks) -> None:
        """Stop all traffic in these directions. Call `reconnect` once for each `cut` to restore it."""

    @abstractmethod
    async def reconnect(self, links: DirectedLinks) -> None: ...

    @abstractmethod
    async def degrade(self, links: DirectedLinks, degradation: LinkDegradation) -> None: ...

    @abstractmethod
    async def heal(self) -> None:
        """Restore all links."""

    async def set_clock(self, node: str, ahead_seconds: float, speed: float = 1.0) -> None:
        """Set the node's wall clock ahead, and change its speed."""
        raise NotImplementedError

    async def fill_disk(self, node: str, *, leave_bytes: int) -> None:
        raise NotImplementedError

    async def free_disk(self, node: str) -> None:
        raise NotImplementedError

    async def hang_disk(self, node: str, *, hangs: bool) -> None:
        """Let writes wait, or continue."""
        raise NotImplementedError

    async def limit_resources(self, node: str, *, cpus: float | None = None, memory_bytes: int | None = None) -> None:
        """Limit CPU and memory. None removes the limit."""
        raise NotImplementedError

    async def unplug(self, node: str) -> None:
        """Remove the node's network, for clients too."""
        raise NotImplementedError

    async def plug_in(self, node: str) -> None:
        raise NotImplementedError

    def data(self, node: str) -> Path:
        """Return the folder of a node that is down."""
        raise NotImplementedError

    async def start_empty(self, node: str) -> str:
        """Start a node that is down with an empty folder, ready to be added. Return its peer address."""
        raise NotImplementedError
