"""Diagnostic rules for standbys: report one that lags, is down, is short of disk space, or delays an upgrade.

A standby never holds up work, so these causes have the level `look`. The exception is a standby that reaches no leader:
the main site may be lost.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftq.api.monitoring.causes.cause_types import Finding, format_duration, make_finding
from raftq.replication.replica import PeerStatus, Status

#: Report a standby that has lagged or been unreachable for longer than this. A restart takes less time.
LAG_SECONDS: Final = 30.0


def find(status: Status, now_ms: int) -> Iterator[Finding]:
    for peer in status.peers:
        if peer.standby and peer.id not in status.verification.damaged and (finding := _lag_cause(peer, now_ms)):
            yield finding
    for node in status.upgrade_waits_for:
        yield make_finding("outdated-standby", None, None, node=node)


def no_leader_cause(status: Status, now_ms: int) -> Finding:
    """Return the cause that a standby reports about itself while it hears from no leader."""
    duration_ms = round(1000 * status.leaderless_seconds)
    state = f"has seen no leader for {format_duration(duration_ms)}: the voters are down, or the link to them is cut"
    advice = (
        "Run `raftq why` at the main site. Only if that site is permanently lost, stop the standby and make it a new "
        "cluster with `raftq recover`."
    )
    headline = "This standby reaches no leader"
    return make_finding(
        "lagging-standby",
        None,
        now_ms - duration_ms,
        level="stuck",
        headline=headline,
        node=status.node_id,
        state=state,
        advice=advice,
    )


def _lag_cause(peer: PeerStatus, now_ms: int) -> Finding | None:
    states, since_ms = [], None
    advice = "Check the bandwidth of its link, and the load and the disk of its machine."
    if peer.recovery_point_ms is None:
        states.append("has no copy of the data yet")
        advice = "Wait until it has loaded a snapshot. If that takes too long, read its log and check its link."
    elif peer.lag_seconds is not None and peer.lag_seconds > LAG_SECONDS:
        states.append(f"lacks the changes of the last {format_duration(round(1000 * peer.lag_seconds))}")
        since_ms = peer.recovery_point_ms
    if peer.disk_low:
        states.append("has less free disk space than its reserve")
        advice = "Free disk space on its machine. A standby with a full disk receives no more changes."
    if peer.silent_seconds is not None and (states or peer.silent_seconds > LAG_SECONDS):
        silent_ms = round(1000 * peer.silent_seconds)
        states.append(f"has not responded for {format_duration(silent_ms)}")
        since_ms = since_ms or now_ms - silent_ms
        advice = f"Start it, or repair its link. If it is lost: `raftq cluster replace {peer.id} NEW`."
    if not states:
        return None
    return make_finding("lagging-standby", None, since_ms, node=peer.id, state=", and ".join(states), advice=advice)
