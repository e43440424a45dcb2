"""The permanent properties of a network: the distances between its hosts, its packet loss and its bandwidth."""

from typing import Final, NamedTuple

import msgspec

from raftq.chaos.clusters.packets.router import Link

#: The nodes are spread over this many sites in turn.
SITES: Final = 3
_BYTES_PER_MBIT: Final = 125_000


class RoundTrips(NamedTuple):
    #: From each site to each site.
    sites_ms: tuple[tuple[int, ...], ...]
    #: From the clients to each site.
    clients_ms: tuple[int, ...]


_ZONES_MS: Final = ((0, 2, 2), (2, 0, 2), (2, 2, 0))
_REGIONS_MS: Final = ((0, 30, 80), (30, 0, 60), (80, 60, 0))
ROUND_TRIPS: Final = {
    "zones": RoundTrips(_ZONES_MS, (2, 2, 2)),
    "regions": RoundTrips(_REGIONS_MS, (2, 30, 80)),
    "distant-clients": RoundTrips(_ZONES_MS, (150, 150, 150)),
}


class Layout(msgspec.Struct, frozen=True):
    #: A key of `ROUND_TRIPS`.
    name: str
    #: Loss and bandwidth apply to each direction of each link.
    loss_percent: float = 0.0
    mbit_per_second: int | None = None

    @property
    def flags(self) -> str:
        """The options of `raftq chaos run` that select this layout."""
        flags = f"--network {self.name}"
        flags += f" --loss-percent {self.loss_percent:g}" if self.loss_percent else ""
        flags += f" --mbit {self.mbit_per_second}" if self.mbit_per_second else ""
        return flags

    def node_link(self, site: int, other_site: int) -> Link:
        return self._link(ROUND_TRIPS[self.name].sites_ms[site][other_site])

    def client_link(self, site: int) -> Link:
        return self._link(ROUND_TRIPS[self.name].clients_ms[site])

    def _link(self, round_trip_ms: int) -> Link:
        rate = None if self.mbit_per_second is None else self.mbit_per_second * _BYTES_PER_MBIT
        return Link(delay_seconds=round_trip_ms / 2000, loss=self.loss_percent / 100, bytes_per_second=rate)
