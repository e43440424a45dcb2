"""Diagnostic rules for the time after `raftq recover`: report that two clusters run."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_list, format_time, make_finding
from raftq.api.diagnosis.node_rules import LEADERLESS_SECONDS
from raftq.api.trackers.member_reports import MemberReport, OtherNode
from raftq.replication.network.wire import Recovery
from raftq.replication.replica import Status

_PAGE: Final = "docs/operating/old-site.md"
_HEADLINE: Final = "Two clusters deliver the same messages"


def find(status: Status, reports: Mapping[str, MemberReport], now_ms: int) -> Iterator[Finding]:
    recoveries = max((report.recoveries for report in reports.values()), key=len)
    if (successor := replaced_by(reports)) is not None:
        yield _replaced_cause(status, successor, reports, now_ms)
    others = [other for report in reports.values() for other in report.other_nodes if other.recovery is None]
    for cluster_id in sorted({other.cluster_id for other in others}):
        nodes = [other for other in others if other.cluster_id == cluster_id]
        is_old_site = any(recovery.old_cluster_id == cluster_id for recovery in recoveries)
        yield _old_site_cause(cluster_id, nodes) if is_old_site else _stranger_cause(cluster_id, nodes)


def replaced_by(reports: Mapping[str, MemberReport]) -> Recovery | None:
    """Return the recovery that has replaced this cluster, if a member knows of one."""
    for report in reports.values():
        for recovery in (report.stopped_by, *(other.recovery for other in report.other_nodes)):
            if recovery is not None:
                return recovery
    return None


def _replaced_cause(status: Status, recovery: Recovery, reports: Mapping[str, MemberReport], now_ms: int) -> Finding:
    stopped = sorted(node for node, report in reports.items() if report.stopped_by is not None)
    state = (
        f"`{recovery.node}` was recovered as the cluster `{recovery.cluster_id}` at "
        f"{format_time(recovery.at_ms, now_ms)}, which replaces this cluster `{status.cluster_id}`"
    )
    advice = (
        f"If `{recovery.cluster_id}` is in production, point all clients there, shut down the nodes of this cluster, "
        "and keep their data folders. "
    )
    if stopped:
        state += f". {_names(stopped)} {'serves' if len(stopped) == 1 else 'serve'} no clients"
        advice += "To let a node serve again, run `raftq recover --serve-again --config FILE` on its machine. "
    else:
        advice += "If the recovery was a drill, shut down the recovered node. "
        if status.leaderless_seconds > LEADERLESS_SECONDS:
            state += ". This cluster has no leader"
            advice += "Only in that case, also start the nodes of this cluster that are down. "
    headline = "This cluster has been replaced" if stopped else _HEADLINE
    advice += f"See {_PAGE}."
    return make_finding("other-cluster", None, recovery.at_ms, headline=headline, state=state, advice=advice)


def _old_site_cause(cluster_id: str, nodes: list[OtherNode]) -> Finding:
    serving = {other.node for other in nodes if not other.is_stopped}
    state = f"The cluster `{cluster_id}`, which this cluster has replaced, runs on {_names(n.node for n in nodes)}"
    advice = f"Shut down these nodes and the workers that use them, and keep their data folders. See {_PAGE}."
    if serving:
        state += f". Clients can still use {_names(serving)}"
        return make_finding("other-cluster", None, None, headline=_HEADLINE, state=state, advice=advice)
    state += ", but has stopped serving clients"
    return make_finding("other-cluster", None, None, level="look", state=state, advice=advice)


def _stranger_cause(cluster_id: str, nodes: list[OtherNode]) -> Finding:
    state = f"The cluster `{cluster_id}` tries to connect to this cluster, from {_names(n.node for n in nodes)}"
    advice = (
        "If this cluster was restored from that one, both deliver the same messages: shut one down. Otherwise, correct "
        "`cluster_id` or the peer addresses."
    )
    return make_finding("other-cluster", None, None, level="look", state=state, advice=advice)


def _names(nodes: Iterable[str]) -> str:
    return format_list([f"`{node}`" for node in sorted(set(nodes))])
