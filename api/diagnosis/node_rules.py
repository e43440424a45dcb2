"""Diagnostic rules for nodes: report a missing leader, unreachable or lagging nodes, bad disks and wrong clocks.

The rules use this node's cluster status, and read no clock. The leader knows the state of all nodes. Without a leader,
a node can only report that there is none, and which nodes it cannot reach. The thresholds for disks and clocks match
the alerts in `deploy/prometheus/alerts.yml`.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from msgspec.structs import replace

from raftq.api.diagnosis import connection_advice, reseed_rules, standby_rules, verification_rules
from raftq.api.diagnosis.cause_types import (
    HANDSHAKE_ADVICE,
    CauseType,
    Finding,
    Level,
    describe_handshake_failure,
    format_count,
    format_duration,
    format_list,
    make_finding,
)
from raftq.replication.network.wire import FILES_LOST, OTHER_BACKUP, Recovery
from raftq.replication.replica import CommitWait, CopyProblem, HaltSummary, MemberProblem, PeerStatus, Status

#: Report an unreachable node after this long, so that a crash with an immediate restart is not reported.
SILENT_SECONDS: Final = 10.0
#: Report an unreachable node after this long if it was, or may have been, shut down gracefully, as for an upgrade.
STOPPING_SECONDS: Final = 120.0
#: Report a missing leader after this long. A normal election is faster.
LEADERLESS_SECONDS: Final = 5.0
#: Log writes that take this long can make elections fail.
_SLOW_WRITE_SECONDS: Final = 0.1
#: Kind of health issue -> how long the leader must observe the issue before it is reported.
_GRACE_SECONDS: Final = {
    "disk-low": 0.0,
    "disk-near": 300.0,
    "disk-slow": 0.0,
    "clock": 300.0,
    "ahead": 300.0,
    "jump": 0.0,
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
    if status.has_lost_files:  # the rest of its status is outdated
        yield _lost_files_cause(status.node_id, headline="The data files of this node were deleted")
        return
    failures = handshake_failures or {}
    without_files = sorted(node for node, reason in failures.items() if FILES_LOST in reason)
    yield from map(_lost_files_cause, without_files)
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
    is_waiting = any(own.node == status.node_id and own.cause != "outdated" for own in status.reseeds)
    is_leaderless = status.leaderless_seconds > LEADERLESS_SECONDS and not is_waiting
    if status.node_id in standbys:
        if not is_waiting and replaced_by is None:
            yield from standby_rules.find_without_leader(status, now_ms, failures)
    elif is_leaderless and replaced_by is None:
        yield _no_majority_cause(status, now_ms, failures)
    if status.halt is not None:
        halt = replace(status.halt, advice=status.halt.advice + verification_rules.halt_advice(status))
        yield _halt_cause(halt, status.leader, stops_work=not standbys.issuperset(halt.halted))
    repairing = {reseed.node for reseed in reseeds if reseed.state in ("waiting", "copying")}
    yield from verification_rules.find(status, now_ms, repairing, is_leaderless=is_leaderless)
    if status.leader is None:
        return
    # A node that asks for a re-seed runs, although it does not respond as a member.
    asking = {reseed.node for reseed in status.reseeds if reseed.state == "waiting"}
    explained = {*asking, *without_files, *status.verification.damaged}
    for peer in (peer for peer in status.peers if peer.id not in explained):
        grace_seconds = STOPPING_SECONDS if peer.stopping else SILENT_SECONDS
        if not peer.standby and peer.silent_seconds is not None and peer.silent_seconds > grace_seconds:
            yield _silent_node_cause(status, peer, peer.silent_seconds, now_ms, failures.get(peer.id))
    yield from standby_rules.find(status, now_ms, failures)
    for node in status.upgrade_waits_for:
        kind: CauseType = "outdated-standby" if node in standbys else "outdated-node"
        yield make_finding(kind, None, None, node=node, version=status.machine_version)
    for node, problem in sorted(status.copy_problems.items()):
        if node not in asking:
            yield _failed_copy_cause(node, problem, is_standby=node in standbys)
    full_learners = [peer.id for peer in status.peers if peer.disk_low and not peer.standby and peer.reachable]
    for node in full_learners:
        if node not in status.copy_problems:
            state = "less free disk than its reserve, so it stays a learner and replaces no node"
            yield make_finding("disk", None, None, node=node, state=state, advice=" The node then votes by itself.")
    for issue in status.troubles:
        is_explained = issue.kind in ("lag", "behind") and issue.node in (*status.copy_problems, *full_learners)
        if issue.seconds >= _GRACE_SECONDS[issue.kind] and not is_explained:
            yield _health_cause(status, issue, now_ms)


def find_dropped_log_lines(counts: Mapping[str, int]) -> Iterator[Finding]:
    for node, count in sorted(counts.items()):
        if count:
            yield make_finding("dropped-log-lines", None, None, node=node, lines=format_count(count, "line", "lines"))


def find_slow_commits(waits: Mapping[str, CommitWait | None]) -> Iterator[Finding]:
    """Yield one cause for the longest of the members' waits."""
    slow = [(wait, node) for node, wait in waits.items() if wait is not None]
    if not slow:
        return

    wait, leader = max(slow)
    voters = format_list([f"`{voter}`" for voter in wait.voters] or ["a majority"])
    length = format_duration(round(1000 * wait.seconds))
    yield make_finding("slow-commits", None, None, leader=leader, length=length, voters=voters)


def affects_every_queue(finding: Finding) -> bool:
    return bool(finding.cause.headline) or finding.cause.type == "slow-commits"


def _lost_files_cause(node: str, **facts: Any) -> Finding:
    state = "has left the cluster, because its data files were deleted or replaced"
    advice = (
        "Do not restart it yet, since it may have the only copy. First run `raftq backup FILE` with the `--url` of "
        "that node. If the cluster has no leader, back up every node. "
        "See docs/operating/disaster-recovery.md#deleted-data-files."
    )
    return make_finding("damaged-node", None, None, help_template=advice, node=node, state=state, **facts)


def _failed_copy_cause(node: str, problem: CopyProblem, *, is_standby: bool) -> Finding:
    # The error may contain a key, so it is left to the node's log.
    state = "its last attempt has failed"
    advice = (
        "Search its log for `snapshot not loaded`, and check its disk. The node tries again after a pause that grows "
        "to an hour, or when you restart it."
    )
    if problem.missing_bytes:
        state = f"its disk needs at least {(problem.missing_bytes >> 20) + 1:,} MiB more"
        advice = "Enlarge its disk, delete other files there, or reduce the backlog. The copy then starts by itself."
    level: Level = "look" if is_standby else "stuck"
    return make_finding("failed-copy", None, None, level=level, node=node, state=state, advice=advice)


def _no_majority_cause(status: Status, now_ms: int, failures: Mapping[str, str]) -> Finding:
    missing = [f"`{peer.id}`" for peer in status.peers if not peer.reachable and not peer.standby]
    others = f", and does not reach {format_list(missing)}" if missing else ", although it reaches all others"
    others += "".join(f". {describe_handshake_failure(node, reason)}" for node, reason in sorted(failures.items()))
    duration_ms = round(1000 * status.leaderless_seconds)
    since_ms = now_ms - duration_ms
    text = "The cluster has no leader"
    node = status.node_id
    length = format_duration(duration_ms)
    advice = _no_majority_advice(status, failures)
    return make_finding(
        "no-majority", None, since_ms, headline=text, node=node, length=length, others=others, advice=advice
    )


def _no_majority_advice(status: Status, failures: Mapping[str, str]) -> str:
    """Advise starting only the voters of which there is no sign that they run."""
    voters = [peer for peer in status.peers if peer.voter]
    missing = [peer.id for peer in voters if not peer.reachable]
    listening = {node for node in missing if connection_advice.accepts_connections(status, node)}
    connected = listening.union(status.connected)
    silent = [f"`{node}`" for node in missing if node in connected and node not in failures]
    absent = [f"`{node}`" for node in missing if node not in connected and node not in failures]
    advice = ["More than half of the voters must reach each other."]
    if 2 * len(missing) < len(voters):
        advice = [
            (
                "Enough voters are running, but no election succeeds. Read their logs, and check their disks, their "
                "clocks and the network between them. If the disks or the network stay slow, raise `election_ms_min` "
                "and `election_ms_max`."
            )
        ]
    if status.write_seconds >= _SLOW_WRITE_SECONDS:
        advice.append(f"The disk of `{status.node_id}` is slow: its last log write took {status.write_seconds:.1f} s.")
    if absent:
        advice.append(f"There is no connection to {format_list(absent)}: start what is down, or repair the network.")
    if silent:
        advice.append(
            f"Nothing arrives on the open connections to {format_list(silent)}: {connection_advice.SILENCE_ADVICE}"
        )
    if any(OTHER_BACKUP in reason for reason in failures.values()):
        advice.append("All nodes must come from the same backup. First check whether the other nodes serve clients.")
    elif any(FILES_LOST not in reason for reason in failures.values()):
        advice.append(f"For a node whose handshake fails: {HANDSHAKE_ADVICE}")
    return " ".join(advice)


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


def _silent_node_cause(status: Status, peer: PeerStatus, seconds: float, now_ms: int, failure: str | None) -> Finding:
    duration_ms = round(1000 * seconds)
    stopped = ", since it was stopped" if peer.stopping else ""
    if_down = (
        f"Start it again, or look at its machine. If it is lost, replace it: `raftq cluster replace {peer.id} NEW`."
    )
    advice = connection_advice.advise(status, peer.id, if_down)
    if failure is not None:
        stopped = f". {describe_handshake_failure(peer.id, failure)}"
        advice = HANDSHAKE_ADVICE
        if OTHER_BACKUP in failure:
            advice = (
                f"Restore `{peer.id}` from the backup of the other nodes, with the same options. First stop it, "
                "because it may accept revoked tokens, and move its data folder aside. Do not replace the node."
            )
    return make_finding(
        "silent-node",
        None,
        now_ms - duration_ms,
        node=peer.id,
        length=format_duration(duration_ms),
        stopped=stopped,
        advice=advice,
    )


def _low_disk_advice(status: Status, node: str | None) -> str:
    """Return the ways to accept enqueues again without more space. None of them may cost the majority."""
    advice = f" To gain time, restart `{node}` with a lower `disk_reserve_bytes`."
    unfit = {issue.node for issue in status.troubles if issue.kind == "disk-low"}
    unfit |= {*status.verification.corrupt, *(halt.node for halt in status.halts)}
    voters = {peer.id: peer for peer in status.peers if peer.voter}
    if 2 * sum(peer.reachable and name not in unfit for name, peer in voters.items()) <= len(voters):
        return advice
    advice += f" The other voters have room, so its disk no longer counts if you stop `{node}`"
    if node not in voters:
        return f"{advice}."
    return (
        f"{advice}, or make it a standby with `raftq cluster demote {node}`. Until it votes again, the cluster "
        "tolerates fewer failures."
    )


def _slow_disk_cause(status: Status, issue: MemberProblem, since_ms: int) -> Finding:
    effect = "Requests wait for it whenever the faster voters are no majority"
    advice = ""
    if issue.node == status.leader:
        effect = "It leads, so every request waits for it"
        advice = f" If the other voters are healthy, run `raftq cluster transfer {issue.text}`."
    facts: dict[str, Any] = {"write_ms": issue.amount, "fastest": issue.text, "effect": effect, "advice": advice}
    return make_finding("slow-disk", None, since_ms, node=issue.node, **facts)


def _health_cause(status: Status, issue: MemberProblem, now_ms: int) -> Finding:
    node = issue.node
    amount = issue.amount
    duration_ms = round(1000 * issue.seconds)
    since_ms = now_ms - duration_ms
    length = format_duration(duration_ms)
    match issue.kind:
        case "disk-low":
            state = f"{issue.text}, so the cluster refuses enqueues"
            headline = f"New messages are refused: the disk of {node} is full"
            advice = _low_disk_advice(status, node)
            return make_finding(
                "disk", None, since_ms, level="stuck", node=node, state=state, headline=headline, advice=advice
            )
        case "disk-slow":
            return _slow_disk_cause(status, issue, since_ms)
        case "disk-near":
            state = f"{amount >> 20:,} MiB of free disk. Below its reserve, the cluster refuses enqueues"
            return make_finding("disk", None, since_ms, node=node, state=state, advice="")
        case "lag" | "behind":
            entries = format_count(amount, "entry", "entries")
            did = "reduced its lag" if issue.kind == "lag" else "caught up"
            return make_finding("lagging-node", None, since_ms, node=node, entries=entries, did=did, length=length)
        case "clock":
            off = f"{format_duration(abs(amount))} {'ahead of' if amount > 0 else 'behind'}"
            state = f"The clock of `{node}` is {off} the cluster's, so `{node}` cannot lead"
            return make_finding(
                "clock", None, since_ms, node=node, state=state, advice="Correct the clock, and enable NTP."
            )
        case "jump":
            state = (
                f"The nodes' clocks have jumped, and are {format_duration(amount)} ahead of cluster time, which keeps "
                "its normal pace"
            )
            advice = (
                "If the clocks are wrong, correct them. If they are right, run `raftq cluster accept-clocks`: every "
                "delay, retention period and token that ends within the difference then ends at once."
            )
            return make_finding("clock", None, since_ms, level="stuck", state=state, advice=advice)
        case "ahead":
            state = (
                f"Cluster time is {format_duration(amount)} ahead of the nodes' clocks, because these were ahead. "
                "Until they have caught up, delays, retries and schedules take up to twice as long"
            )
            return make_finding("clock", None, since_ms, state=state, advice="Nothing is to be done.")
