"""Which nodes can be restarted now: without the node, a majority must answer and be nearly as far as the leader."""

from __future__ import annotations

import msgspec

from raftq.api.http import problems
from raftq.api.http.response_schemas import ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.monitoring.diagnosis_routes import query_leader
from raftq.api.request.context import RequestContext
from raftq.replication.replica import PeerStatus, Status, entries_behind
from raftq.restart_safety import why_needed


class Restart(ResponseStruct):
    """Whether a node can be restarted now. Orderly stops hand leadership over first."""

    node: str
    safe: bool
    #: Why not. Empty if it is safe.
    reason: str


class Restarts(ResponseStruct):
    nodes: list[Restart]


async def read(ctx: RequestContext) -> Response:
    """GET /v1/cluster/restarts: Say which nodes can be restarted now, without a pause of the cluster."""
    data = await query_leader(ctx.node, "restarts", b"")
    if data is not None:
        return ctx.respond(Restarts(msgspec.msgpack.decode(data, type=list[Restart])))
    if not ctx.node.leads():
        raise problems.no_leader()
    return ctx.respond(Restarts(check_all_nodes(ctx.node.replica.status())))


def check_all_nodes(status: Status) -> list[Restart]:
    """status: as the leader sees it. Other nodes do not know how far each one is."""
    blockers = [(peer.id, restart_blocker(status, peer.id)) for peer in status.peers]
    return [Restart(node, not reason, reason) for node, reason in blockers]


def restart_blocker(status: Status, node: str) -> str:
    """Return why the cluster needs this node now, as its leader sees it, or "" if it does not."""
    return why_needed(node, {peer.id: _entries_behind(status, peer) for peer in status.peers if peer.voter})


def _entries_behind(status: Status, peer: PeerStatus) -> int | None:
    if peer.id == status.node_id:
        return 0
    if not peer.reachable:
        return None
    return entries_behind(status.last_index, status.commit_index, peer.match_index, peer.applied_index)
