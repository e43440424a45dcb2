"""Diagnostic rules for nodes: report a missing leader, unreachable or lagging nodes, full disks and wrong clocks.

The rules use this node's cluster status, and read no clock. The leader knows the state of all nodes. Without a leader,
a node can only report that there is none, and which nodes it cannot reach. The thresholds for disks and clocks match
the alerts in `deploy/prometheus/alerts.yml`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from raftq.api.monitoring.causes import reseed_rules, standby_rules, verification_rules
from raftq.api.monitoring.causes.cause_types import (
    HANDSHAKE_ADVICE,
    Finding,
    describe_handshake_failure,
    format_count,
    format_duration,
    format_list,
    make_finding,
)
from raftq.replication.network.wire import Recovery
from raftq.replication.replica import HaltSummary, MemberProblem, PeerStatus, Status

#: Report an unreachable node after this long, so that a crash with an immediate restart is not reported.
SILENT_SECONDS: Final = 10.0
#: Report an unreachable node after this long if it was, or may have been, shut down gracefully, as for an upgrade.
STOPPING_SECONDS: Final = 120.0
#: Report a missing leader after this long. A normal election is faster.
LEADERLESS_SECONDS: Final = 5.0
#: Kind of health issue -> how long the leader must observe the issue before it is reported.
_GRACE_SECONDS: Final = {
    "disk-low": 0.0,
    "disk-near": 300.0,
    "clock": 300.0,
    "ahead": 300.0,
    "lag": 60.0,
    "behind": 300.0,
}


def find(
    status: Status,
    now_ms: int,
    handshake_failures: Mapping[str, str] | None = None,
    replaced_by: Recovery | None = None,
) -> Iterator[Finding]:
    """Yield the causes that concern nodes or the whole cluster.

    now_ms: the cluster's wall time.
    handshake_failures: member -> why this node cannot connect to it, although it runs.
    replaced_by: the recovery that has replaced this cluster. Its node is in production, so nobody must be advised to
    start or replace that node.
    """
    failures = handshake_failures or {}
    if replaced_by is not None:
        status = replace(
            status,
            peers=[peer for peer in status.peers if peer.id != replaced_by.node],
            reseeds=[reseed for reseed in status.reseeds if reseed.node != replaced_by.node],
            troubles=[issue for issue in status.troubles if issue.node != replaced_by.node],
        )
    standbys = {peer.id for peer in status.peers if peer.standby}
    reseeds = [reseed for reseed in status.reseeds if not reseed_rules.has_failed(status, reseed, now_ms)]
    yield from (reseed_rules.finding(status, reseed, now_ms) for reseed in reseeds)
    # A node that waits with an empty folder sees no leader, even if the cluster has one.
    is_waiting = any(own.node == status.node_id for own in status.reseeds)
    is_leaderless = status.leaderless_seconds > LEADERLESS_SECONDS and not is_waiting
    if status.node_id in standbys:
        if not is_waiting and replaced_by is None:
            yield from standby_rules.find_without_leader(status, now_ms, failures)
    elif is_leaderless and replaced_by is None:
        yield _no_majority_cause(status, now_ms, failures)
    if status.halt is not None:
        yield _halt_cause(status.halt, status.leader, stops_work=not standbys.issuperset(status.halt.halted))
    repairing = {reseed.node for reseed in reseeds if reseed.state in ("waiting", "copying")}
    yield from verification_rules.find(status, now_ms, repairing, is_leaderless=is_leaderless)
    if status.leader is None:
        return
    # A node that asks for a re-seed runs, although it does not respond as a member.
    asking = {reseed.node for reseed in status.reseeds if reseed.state == "waiting"}
    for peer in (peer for peer in status.peers if peer.id not in asking and peer.id not in status.verification.damaged):
        grace_seconds = SILENT_SECONDS if peer.stopping is False else STOPPING_SECONDS
        if not peer.standby and peer.silent_seconds is not None and peer.silent_seconds > grace_seconds:
            yield _silent_node_cause(peer, peer.silent_seconds, now_ms, failures.get(peer.id))
    yield from standby_rules.find(status, now_ms, failures)
    for issue in status.troubles:
        if issue.seconds >= _GRACE_SECONDS[issue.kind]:
            yield _health_cause(issue, now_ms)


def _no_majority_cause(status: Status, now_ms: int, failures: Mapping[str, str]) -> Finding:
    missing = [f"`{peer.id}`" for peer in status.peers if not peer.reachable and not peer.standby]
    others = f", and does not reach {format_list(missing)}" if missing else ", although it reaches all others"
    others += "".join(f". {describe_handshake_failure(node, reason)}" for node, reason in sorted(failures.items()))
    duration_ms = round(1000 * status.leaderless_seconds)
    since_ms = now_ms - duration_ms
    text, node = "The cluster has no leader", status.node_id
    return make_finding(
        "no-majority", None, since_ms, headline=text, node=node, length=format_duration(duration_ms), others=others
    )


def _halt_cause(halt: HaltSummary, leader: str | None, *, stops_work: bool) -> Finding:
    decision = f" If you cannot wait for that, run `{halt.command}`. {halt.risk}" if halt.command else ""
    return make_finding(
        "halted",
        None,
        None,
        level=None if stops_work else "look",
        headline=None if leader in halt.passed or not stops_work else "The cluster has halted",
        entry=halt.index,
        error=halt.error,
        place=halt.place,
        nodes=format_list([f"`{node}`" for node in halt.halted]),
        obstacle=halt.reason,
        advice=halt.advice + decision,
    )


def _silent_node_cause(peer: PeerStatus, seconds: float, now_ms: int, failure: str | None) -> Finding:
    duration_ms = round(1000 * seconds)
    stopped = ", since it was stopped" if peer.stopping else ""
    advice = (
        f"Start it again, or look at its machine. If it is lost, replace it: `raftq cluster replace {peer.id} NEW`."
    )
    if failure is not None:
        stopped, advice = f". {describe_handshake_failure(peer.id, failure)}", HANDSHAKE_ADVICE
    return make_finding(
        "silent-node",
        None,
        now_ms - duration_ms,
        node=peer.id,
        length=format_duration(duration_ms),
        stopped=stopped,
        advice=advice,
    )


def _health_cause(issue: MemberProblem, now_ms: int) -> Finding:
    node, amount, duration_ms = issue.node, issue.amount, round(1000 * issue.seconds)
    since_ms, length = now_ms - duration_ms, format_duration(duration_ms)
    match issue.kind:
        case "disk-low":
            state = f"{issue.text}, so the cluster refuses enqueues"
            headline = f"New messages are refused: the disk of {node} is full"
            return make_finding("disk", None, since_ms, level="stuck", node=node, state=state, headline=headline)
        case "disk-near":
            state = f"{amount >> 20:,} MiB of free disk. Below its reserve, the cluster refuses enqueues"
            return make_finding("disk", None, since_ms, node=node, state=state)
        case "lag" | "behind":
            entries, did = (
                format_count(amount, "entry", "entries"),
                "reduced its lag" if issue.kind == "lag" else "caught up",
            )
            return make_finding("lagging-node", None, since_ms, node=node, entries=entries, did=did, length=length)
        case "clock":
            off = f"{format_duration(abs(amount))} {'ahead of' if amount > 0 else 'behind'}"
            state = f"The clock of `{node}` is {off} the cluster's, so `{node}` cannot lead"
            return make_finding(
                "clock", None, since_ms, node=node, state=state, advice="Correct the clock, and enable NTP."
            )
        case "ahead":
            state = (
                f"Cluster time is {format_duration(amount)} ahead of the nodes' clocks, because these were ahead. "
                "Until they have caught up, delays, retries and schedules take up to twice as long"
            )
            return make_finding("clock", None, since_ms, state=state, advice="Nothing is to be done.")
