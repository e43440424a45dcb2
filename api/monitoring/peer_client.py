"""Sends one monitoring request to all other nodes in parallel. `peer_handlers` handles it on each node."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from raftq.api.interfaces import Node
from raftq.replication.replica import PeerStatus, ReplicaError

#: How long to wait for another node's response.
TIMEOUT_SECONDS = 2.0
#: How long to wait for a standby, whose link may be congested for hours.
STANDBY_TIMEOUT_SECONDS = 0.3


class PeerResponses(NamedTuple):
    payloads: list[bytes]
    #: Nodes that did not respond, or that do not support the request because their version is older.
    silent: list[str]


async def query_peers(node: Node, name: str, data: bytes, *, with_standbys: bool = False) -> PeerResponses:
    """Standbys serve no clients, so they are left out unless `with_standbys` is set."""
    status = node.replica.status()
    peers = [peer for peer in status.peers if peer.id != status.node_id and (with_standbys or not peer.standby)]
    reachable = [peer for peer in peers if peer.reachable]
    requests = (node.replica.call_peer(peer.id, name, data, _timeout_seconds(peer)) for peer in reachable)
    responses = PeerResponses([], [peer.id for peer in peers if not peer.reachable])
    for peer, result in zip(reachable, await asyncio.gather(*requests, return_exceptions=True), strict=True):
        if isinstance(result, bytes):
            responses.payloads.append(result)
        elif isinstance(result, ReplicaError):
            responses.silent.append(peer.id)
        else:
            raise result
    return responses


def _timeout_seconds(peer: PeerStatus) -> float:
    return STANDBY_TIMEOUT_SECONDS if peer.standby else TIMEOUT_SECONDS
