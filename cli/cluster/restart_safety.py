"""Determines which nodes can be restarted safely now, for any version of the leader."""

from __future__ import annotations

import time
from collections.abc import Callable

from raftq.cli.common.output import echo
from raftq.client.models import Cluster, ClusterNode, Restart, Restarts
from raftq.common.restart_safety import Lag, why_needed

#: Leaders of these versions lack `GET /v1/cluster/restarts`, and their newer followers cannot serve it either.
_WITHOUT_ROUTE = ("0.1.", "0.2.", "0.3.")
#: Leaders of these versions forgive 1,000 missing entries of any size.
_WITHOUT_SIZES = (*_WITHOUT_ROUTE, "0.4.", "0.5.", "0.6.", "0.7.", "0.8.")
#: Under such a leader, the missing entries count as small if a voter gets them within these polls.
_POLLS = 10
_POLL_SECONDS = 0.1


def check_restarts(read_cluster: Callable[[], Cluster], read_restarts: Callable[[], Restarts]) -> list[Restart]:
    """Return for each node whether it is safe to restart. Both functions query the leader, if there is one."""
    cluster = read_cluster()
    leader = next((node for node in cluster.nodes if node.id == cluster.leader), None)
    if leader is None or not (version := leader.version or "").startswith(_WITHOUT_SIZES):
        return read_restarts().nodes
    reported = {} if version.startswith(_WITHOUT_ROUTE) else {one.node: one.reason for one in read_restarts().nodes}
    if leader.applied_index is None:  # a follower responded, and it knows only its own applied index
        if reported:
            echo(f"warning: raftq {version} ignores the size of a lag: name the leader {leader.id} in --url", err=True)
            return [Restart(node=node, safe=not reason, reason=reason) for node, reason in reported.items()]
        reason = f"only the leader {leader.id} knows how far each node is: name it in --url"
        return [Restart(node=node.id, safe=False, reason=reason) for node in cluster.nodes]
    lags = _observe_lags(cluster, leader.applied_index, read_cluster)
    reasons = {node.id: reported.get(node.id) or why_needed(node.id, lags) for node in cluster.nodes}
    return [Restart(node=node, safe=not reason, reason=reason) for node, reason in reasons.items()]


def _observe_lags(cluster: Cluster, index: int, read_cluster: Callable[[], Cluster]) -> dict[str, Lag | None]:
    """Return each voter's lag behind the log entry `index`, after a moment in which to reach it."""
    for _ in range(_POLLS):
        if not any(node.voter and node.reachable and (node.applied_index or 0) < index for node in cluster.nodes):
            break
        time.sleep(_POLL_SECONDS)
        later = read_cluster()
        if any(node.voter and node.reachable and node.applied_index is None for node in later.nodes):
            continue  # a follower or a new leader has responded, and does not know how far the others are
        cluster = later
    return {node.id: _lag(node, index) for node in cluster.nodes if node.voter}


def _lag(node: ClusterNode, index: int) -> Lag | None:
    if not node.reachable:
        return None
    entries = max(index - (node.applied_index or 0), 0)
    return Lag(entries, None if entries else 0)
