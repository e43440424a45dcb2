"""Determines which nodes can be restarted safely now, for any version of the leader."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftq.client.models import Cluster, Restart, Restarts
from raftq.restart_safety import why_needed

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: Leaders of these versions lack `GET /v1/cluster/restarts`, and their newer followers cannot serve it either.
_OLDER_VERSIONS = ("0.1.", "0.2.", "0.3.")


async def check_restarts(client: AsyncClient, cluster: Cluster) -> list[Restart]:
    """Return for each node whether it is safe to restart.

    `cluster` is the status reported by the leader, if there is a leader.
    """
    leader = next((node for node in cluster.nodes if node.id == cluster.leader), None)
    if leader is None or not (leader.version or "").startswith(_OLDER_VERSIONS):
        return (await client.read("/v1/cluster/restarts", Restarts)).nodes
    if leader.applied_index is None:  # a follower responded, and it knows only its own applied index
        reason = f"only the leader {leader.id} knows how far each node is: name it in --url"
        return [Restart(node=node.id, safe=False, reason=reason) for node in cluster.nodes]
    lag = {
        node.id: leader.applied_index - (node.applied_index or 0) if node.reachable else None
        for node in cluster.nodes
        if node.voter
    }
    reasons = {node.id: why_needed(node.id, lag) for node in cluster.nodes}
    return [Restart(node=node, safe=not reason, reason=reason) for node, reason in reasons.items()]
