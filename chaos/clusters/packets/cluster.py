"""A local cluster in which each node has its own host on a `PacketNetwork`. Faults add to the network's layout."""

from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from raftq.chaos.clusters.cluster import CLIENTS, DirectedLinks, LinkDegradation
from raftq.chaos.clusters.local import LocalCluster, LocalNode
from raftq.chaos.clusters.packets.layouts import SITES, Layout
from raftq.chaos.clusters.packets.network import PacketNetwork
from raftq.chaos.clusters.packets.router import Link


class PacketCluster(LocalCluster):
    """From `set_up` to `close`, the calling thread is on the clients' host, and reaches nothing but the nodes."""

    def __init__(self, folder: Path, size: int, layout: Layout, **options: Any) -> None:
        super().__init__(folder, size, **options)
        self.packets = PacketNetwork([*self._nodes, CLIENTS])
        self._layout = layout
        self._sites = {node: number % SITES for number, node in enumerate(self._nodes)}
        self._cuts: Counter[tuple[str, str]] = Counter()
        self._degradations: dict[tuple[str, str], LinkDegradation] = {}
        self._resources = ExitStack()

    def url(self, node: str) -> str:
        return f"http://{self.packets.address(node)}:{self._nodes[node].api_port}"

    def direct_url(self, node: str) -> str:
        return f"http://{self.packets.address(node, direct=True)}:{self._nodes[node].api_port}"

    async def set_up(self) -> None:
        self._resources.enter_context(self.packets.running())
        self._resources.enter_context(self.packets.on_host(CLIENTS))
        self.packets.set_links(self._link)
        await super().set_up()

    async def close(self) -> None:
        with self._resources:
            await super().close()

    async def start(self, node: str) -> None:
        if self._nodes[node].process is None:
            with self.packets.on_host(node):
                self._spawn(self._nodes[node])

    def set_layout(self, layout: Layout) -> None:
        self._layout = layout
        self.packets.set_links(self._link)

    async def cut(self, links: DirectedLinks) -> None:
        self._cuts += Counter(links)
        self.packets.set_links(self._link)

    async def reconnect(self, links: DirectedLinks) -> None:
        self._cuts -= Counter(links)
        self.packets.set_links(self._link)

    async def degrade(self, links: DirectedLinks, degradation: LinkDegradation) -> None:
        self._degradations |= dict.fromkeys(links, degradation)
        self.packets.set_links(self._link)

    async def heal(self) -> None:
        self._cuts.clear()
        self._degradations.clear()
        self.packets.set_links(self._link)

    def _link(self, source: str, target: str) -> Link:
        if source == target:
            return Link()
        if self._cuts[source, target]:
            return Link(loss=1.0)

        sites = [self._sites[host] for host in (source, target) if host != CLIENTS]
        usual = self._layout.client_link(*sites) if CLIENTS in (source, target) else self._layout.node_link(*sites)
        fault = self._degradations.get((source, target), LinkDegradation())
        rates = [rate for rate in (usual.bytes_per_second, fault.bytes_per_second) if rate is not None]
        return Link(
            delay_seconds=usual.delay_seconds + fault.delay_seconds,
            loss=1 - (1 - usual.loss) * (1 - fault.loss),
            bytes_per_second=min(rates, default=None),
        )

    def _peer_address(self, node: str) -> str:
        return f"{self.packets.address(node)}:{self._nodes[node].peer_port}"

    def _listen_host(self) -> str:
        return "0.0.0.0"  # noqa: S104 - both addresses of the node's own namespace

    def _settings(self, node: LocalNode) -> list[str]:
        return ["--insecure", *super()._settings(node)]
