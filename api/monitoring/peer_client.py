"""Sends one monitoring request to all other nodes in parallel. `peer_handlers` handles it on each node."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from raftq.api.interfaces import Node
from raftq.replication.replica import ReplicaError

#: How long to wait for another node's response.
TIMEOUT_SECONDS = 2.0


class PeerResponses(NamedTuple):
    payloads: list[bytes]
    #: Nodes that did not respond, or that do not support the request because their version is older.
    silent: list[str]


async def query_peers(node: Node, name: str, data: bytes) -> PeerResponses:
    status = node.replica.status()
    peers = [peer for peer in status.peers if peer.id != status.node_id]
    reachable = [peer.id for peer in peers if peer.reachable]
    requests = (node.replica.call_peer(peer_id, name, data, TIMEOUT_SECONDS) for peer_id in reachable)
    responses = PeerResponses([], [peer.id for peer in peers if not peer.reachable])
    for peer_id, result in zip(reachable, await asyncio.gather(*requests, return_exceptions=True), strict=True):
        if isinstance(result, bytes):
            responses.payloads.append(result)
        elif isinstance(result, ReplicaError):
            responses.silent.append(peer_id)
        else:
            raise result
    return responses
