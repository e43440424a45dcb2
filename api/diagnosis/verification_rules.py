"""Diagnostic rules for the nodes' data: report damaged nodes, nodes that differ, and verifications that do not pass."""

import shlex
from collections.abc import Collection, Iterator
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, format_duration, format_list, make_finding
from raftq.api.diagnosis.reseed_rules import AFTER_THE_HALT, MACHINE_ADVICE, is_cluster_halted
from raftq.replication.replica import Status
from raftq.replication.verification_results import AGREEING_VOTERS_MIN

#: However short the interval between verifications is, an upgrade or a repair may keep them from passing for this long.
_GRACE_SECONDS_MIN: Final = 7200.0
_BACKUP: Final = (
    "stop all nodes, run `raftq backup FILE --data FOLDER` with a `--data` for each folder, and restore FILE."
)


def find(cluster: Status, now_ms: int, repairing: Collection[str], *, is_leaderless: bool) -> Iterator[Finding]:
    """`repairing` are the nodes that have a cause of their own, because they are being re-seeded."""
    status = cluster.verification
    for node, since_ms in status.damaged.items():
        if node not in repairing:
            state = "has left the cluster, because its data is damaged"
            advice = _repair_advice(cluster, node, is_leaderless)
            yield make_finding("damaged-node", None, since_ms, node=node, state=state, advice=advice)
    for node, since_ms in status.corrupt.items():
        if node not in status.damaged:
            state = "has found a wrong checksum in its data, and keeps voting until it can be repaired"
            advice = _corruption_advice(cluster)
            if obstacle := cluster.reseed_obstacles.get(node):
                state += f". It cannot copy the data again: {obstacle}"
                is_alone = len(status.corrupt) == 1 and not status.damaged
                advice = MACHINE_ADVICE if is_alone else f"{MACHINE_ADVICE} {advice}"
            yield make_finding("damaged-node", None, since_ms, node=node, state=state, advice=advice)
    if (last := status.last) is not None:
        undecided = [f"`{node}`" for node, outcome in last.nodes.items() if outcome == "undecided"]
        if undecided:
            advice = _copies_advice(last.copies) if last.copies else _difference_advice(cluster)
            yield make_finding("differing-nodes", None, last.at_ms, nodes=format_list(undecided), advice=advice)
    if status.interval_seconds and status.unverified_since_ms is not None:
        length_ms = now_ms - status.unverified_since_ms
        if length_ms > 1000 * max(2 * status.interval_seconds, _GRACE_SECONDS_MIN):
            yield make_finding("unverified", None, status.unverified_since_ms, length=format_duration(length_ms))


def _repair_advice(cluster: Status, node: str, is_leaderless: bool) -> str:
    advice = f"If it does not, start it with an empty folder and `--join`, then `raftq cluster replace {node} {node}`."
    voters = [peer.id for peer in cluster.peers if peer.voter]
    has_majority = 2 * sum(voter not in cluster.verification.damaged for voter in voters) > len(voters)
    if is_leaderless or cluster.leader is None or not has_majority:
        advice = (
            "Keep its folder: it can only be repaired or replaced while the cluster has a leader. If too few intact "
            f"nodes are left for that, {_BACKUP}"
        )
    elif is_cluster_halted(cluster):
        advice = AFTER_THE_HALT
    return f"Its log says what is damaged, and whether the node repairs itself. {advice}"


def _corruption_advice(cluster: Status) -> str:
    status = cluster.verification
    voters = [peer.id for peer in cluster.peers if peer.voter]
    corrupt = [node for node in voters if node in status.corrupt]
    advice = "Its log says what is damaged. It makes no backup, and stops if a client needs the damaged record."
    if all(node in corrupt or node in status.damaged for node in voters):
        return f"{advice} No voter has intact data: promote a standby, or {_BACKUP}"
    if len(voters) <= AGREEING_VOTERS_MIN:
        step = "Add or promote a third voter"
    elif len(corrupt) > 1 and not status.damaged:
        node = max(corrupt, key=lambda name: name != cluster.leader)
        step = f"Stop `{node}`, start it with an empty folder and `--join`, run `raftq cluster replace {node} {node}`"
    else:
        step = "Start or repair the other voters"
    return (
        f"{advice} It repairs itself when all other voters run, and have intact and equal data. {step}, and then run "
        "`raftq cluster verify`."
    )


def _copies_advice(copies: list[list[str]]) -> str:
    return (
        f"{' '.join(map(_describe_witness, copies))} No node gives up its data until you decide. Save a backup from "
        "each node, and compare them. Make a node that you trust the leader with `raftq cluster transfer NODE`. Then "
        "replace the nodes that differ from it, one at a time: stop the node, start it with an empty folder and "
        "`--join`, and run `raftq cluster replace NODE NODE`. Finally, run `raftq cluster verify`."
    )


def halt_advice(cluster: Status) -> str:
    """Return the sentences that say why a halted node does not repair itself, if copies are the reason."""
    copies = cluster.verification.copies_in_halt
    if not copies or cluster.halt is None or cluster.leader not in cluster.halt.passed:
        return ""
    return (
        f" {_describe_witness(copies)} So a halted node keeps its data. If you trust theirs, replace the halted node's "
        "folder."
    )


def _describe_witness(nodes: list[str]) -> str:
    names = format_list([f"`{node}`" for node in nodes])
    return f"{names} agree, but count as one witness, because a snapshot may have copied the same damage to them."


def _difference_advice(cluster: Status) -> str:
    voters = sum(peer.voter for peer in cluster.peers)
    standbys = [peer.id for peer in cluster.peers if peer.standby and peer.reachable]
    if voters <= AGREEING_VOTERS_MIN < voters + len(standbys):
        return (
            "Save a backup from each node. To let a majority decide, give the standbys a vote with "
            f"`raftq cluster promote {shlex.join(standbys)}`, and run `raftq cluster verify`. A node that differs from "
            "the majority then gives up its data."
        )
    return (
        "Start the nodes that are down, then run `raftq cluster verify`. If they still differ, save a backup from "
        "each, and replace the nodes that you do not trust."
    )
