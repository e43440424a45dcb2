"""Sends one monitoring request to all other nodes in parallel. `peer_handlers` handles it on each node."""

import asyncio
from typing import NamedTuple

from raftq.api.interfaces import Node
from raftq.replication.replica import PeerStatus, ReplicaError

#: How long to wait for another node's response.
TIMEOUT_SECONDS = 2.0
#: How long monitoring waits for a standby, whose link may be congested for hours.
STANDBY_TIMEOUT_SECONDS = 0.3


class PeerResponses(NamedTuple):
    payloads: list[bytes]
    #: Nodes that did not respond, or that do not support the request because their version is older.
    silent: list[str]


async def query_peers(
    node: Node, name: str, data: bytes, *, seconds: float = TIMEOUT_SECONDS, standby_seconds: float | None = None
) -> PeerResponses:
    """Standbys serve no clients, so they are left out unless `standby_seconds` gives a timeout for them."""
    status = node.replica.status()
    with_standbys = standby_seconds is not None
    peers = [peer for peer in status.peers if peer.id != status.node_id and (with_standbys or not peer.standby)]
    reachable = [peer for peer in peers if peer.reachable]
    requests = (
        node.replica.call_peer(peer.id, name, data, _timeout_seconds(peer, seconds, standby_seconds))
        for peer in reachable
    )
    responses = PeerResponses([], [peer.id for peer in peers if not peer.reachable])
    for peer, result in zip(reachable, await asyncio.gather(*requests, return_exceptions=True), strict=True):
        if isinstance(result, bytes):
            responses.payloads.append(result)
        elif isinstance(result, ReplicaError):
            responses.silent.append(peer.id)
        else:
            raise result
    return responses


def _timeout_seconds(peer: PeerStatus, seconds: float, standby_seconds: float | None) -> float:
    return standby_seconds if peer.standby and standby_seconds is not None else seconds
