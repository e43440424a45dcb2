"""Reports which nodes can safely be restarted now.

A restart is safe if, without the node, a majority is reachable and nearly caught up with the leader.
"""

import msgspec

from raftq.api.http import problems
from raftq.api.http.response_schemas import ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.monitoring.diagnosis_routes import query_leader
from raftq.api.request.context import RequestContext
from raftq.common.restart_safety import Lag, why_needed
from raftq.replication.replica import PeerStatus, Status


class Restart(ResponseStruct):
    """Whether a node can be restarted now. A graceful shutdown hands over leadership first."""

    node: str
    safe: bool
    #: Why the restart is not safe. Empty if it is safe.
    reason: str


class Restarts(ResponseStruct):
    nodes: list[Restart]


async def read(ctx: RequestContext) -> Response:
    """GET /v1/cluster/restarts: Check which nodes can be restarted now without interrupting the cluster."""
    data = await query_leader(ctx.node, "restarts", b"")
    if data is not None:
        return ctx.respond(Restarts(msgspec.msgpack.decode(data, type=list[Restart])))
    if not ctx.node.leads():
        raise problems.no_leader()
    return ctx.respond(Restarts(check_all_nodes(ctx.node.replica.status())))


def check_all_nodes(status: Status) -> list[Restart]:
    """Return for each node whether it can be restarted.

    `status` must be the leader's: only the leader knows each node's progress.
    """
    blockers = [(peer.id, restart_blocker(status, peer.id)) for peer in status.peers]
    return [Restart(node, not reason, reason) for node, reason in blockers]


def restart_blocker(status: Status, node: str) -> str:
    """Return why `node` must not be restarted now, or "" if a restart is safe. `status` must be the leader's."""
    if status.halt is not None and status.halt.passed == [node]:
        return f"it is the only node that has applied log entry {status.halt.index}, at which others have halted"
    return why_needed(node, {peer.id: _lag(status, peer) for peer in status.peers if peer.voter})


def _lag(status: Status, peer: PeerStatus) -> Lag | None:
    if peer.id == status.node_id:
        return Lag(0, 0)
    if not peer.reachable or peer.stopping or peer.id in status.verification.damaged:
        return None
    return status.lags.get(peer.id)
