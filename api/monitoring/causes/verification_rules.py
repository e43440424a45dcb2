"""Diagnostic rules for the nodes' data: report damaged nodes, nodes that differ, and verifications that do not pass."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from raftq.api.monitoring.causes.cause_types import Finding, format_duration, format_list, make_finding
from raftq.replication.verification_results import VerificationStatus

#: However short the interval between verifications is, an upgrade or a repair may keep them from passing for this long.
_GRACE_SECONDS_MIN: Final = 7200.0


def find(
    status: VerificationStatus, now_ms: int, repairing: Collection[str] = (), *, is_leaderless: bool = False
) -> Iterator[Finding]:
    """`repairing` are the nodes that have a cause of their own, because they are being re-seeded."""
    for node, since_ms in status.damaged.items():
        if node not in repairing:
            yield make_finding("damaged-node", None, since_ms, node=node, advice=_repair_advice(node, is_leaderless))
    if (last := status.last) is not None:
        undecided = [f"`{node}`" for node, outcome in last.nodes.items() if outcome == "undecided"]
        if undecided:
            yield make_finding("differing-nodes", None, last.at_ms, nodes=format_list(undecided))
    if status.interval_seconds and status.unverified_since_ms is not None:
        length_ms = now_ms - status.unverified_since_ms
        if length_ms > 1000 * max(2 * status.interval_seconds, _GRACE_SECONDS_MIN):
            yield make_finding("unverified", None, status.unverified_since_ms, length=format_duration(length_ms))


def _repair_advice(node: str, is_leaderless: bool) -> str:
    if is_leaderless:
        return (
            "Keep its folder: it can only be repaired or replaced while the cluster has a leader. If too few intact "
            "nodes are left for that, stop all nodes, run `raftq backup FILE --data FOLDER` with a `--data` for each "
            "folder, and restore FILE."
        )
    return f"If it does not, start it with an empty folder and `--join`, then `raftq cluster replace {node} {node}`."
