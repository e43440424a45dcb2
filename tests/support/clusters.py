"""Clusters of real processes, laid out as by `raftq up`, on reserved ports."""

from pathlib import Path
from typing import Any

from raftq.common.free_ports import free_port_range
from raftq.node.local.child_process import setting_flags
from raftq.node.local.local_cluster import PEER_PORT_OFFSET, LocalCluster, new_state

#: A node that joins takes the next port.
_SPARE_PORTS = 2


def cluster_on_free_ports(folder: Path, size: int = 3, **options: Any) -> LocalCluster:
    """Return a cluster whose nodes are not started yet."""
    return LocalCluster(folder, size=size, port=free_port_range(size + _SPARE_PORTS, PEER_PORT_OFFSET), **options)


class Layout:
    """The URLs and flags of three nodes, for a test that starts each with a command of its own."""

    def __init__(self, folder: Path, *, secure: bool = False) -> None:
        state = new_state(folder, 3, free_port_range(3, PEER_PORT_OFFSET), secure=secure)
        self.urls = {node.id: node.api_url for node in state.nodes}
        self.flags = {
            node.id: [flag for flag in setting_flags(state, node) if not flag.startswith("--log-format")]
            for node in state.nodes
        }
