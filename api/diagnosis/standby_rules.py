"""Diagnostic rules for standbys: report one that lags, is down, or is short of disk space.

A standby never holds up work, so these causes have the level `look`. The exception is a standby that reaches no leader:
the main site may be lost.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from raftq.api.diagnosis import connection_advice
from raftq.api.diagnosis.cause_types import (
    HANDSHAKE_ADVICE,
    Finding,
    describe_handshake_failure,
    format_duration,
    format_list,
    make_finding,
)
from raftq.replication.replica import PeerStatus, Status

#: Report a standby that has lagged or been unreachable for longer than this. A restart takes less time.
LAG_SECONDS: Final = 30.0


#: A standby reports a missing leader after this long, which is enough for an election or a first connection. A site
#: that has lost power closes no connection, so this silence is its only sign.
_LEADERLESS_SECONDS: Final = 2.0
_FAILOVER_RUNBOOK: Final = "docs/operating/standby.md#failover-recover-from-a-lost-site"


def find(status: Status, now_ms: int, handshake_failures: Mapping[str, str]) -> Iterator[Finding]:
    for peer in status.peers:
        is_examined = peer.standby and peer.id not in status.verification.damaged
        if is_examined and (finding := _lag_cause(status, peer, now_ms, handshake_failures.get(peer.id))):
            yield finding


def find_without_leader(status: Status, now_ms: int, handshake_failures: Mapping[str, str]) -> Iterator[Finding]:
    """Yield the cause that a standby reports about itself while it hears from no leader.

    If it has lost all voters, there is no election to wait for, so that is reported at once.
    """
    voters = [peer for peer in status.peers if peer.voter]
    is_alone = bool(voters) and not any(peer.reachable for peer in voters)
    has_met_a_voter = any(peer.version is not None for peer in voters)
    if status.leaderless_seconds <= _LEADERLESS_SECONDS and not (is_alone and has_met_a_voter):
        return
    duration_ms = round(1000 * status.leaderless_seconds)
    state = f"has seen no leader for {format_duration(duration_ms)}"
    if is_alone:
        state += f", and does not reach {format_list([f'`{peer.id}`' for peer in voters])}"
    state += ": the voters are down, or the link to them is cut"
    advice = (
        "Run `raftq why --url URL` with a node of the main site. Only if that site is permanently lost, stop the "
        f"standby and make it a new cluster with `raftq recover`. The runbook is {_FAILOVER_RUNBOOK}"
    )
    if running := [peer.id for peer in voters if peer.id in handshake_failures]:
        failure = describe_handshake_failure(running[0], handshake_failures[running[0]])
        state = f"has seen no leader for {format_duration(duration_ms)}. {failure}"
        advice = f"Compare the secret and the certificates of both nodes. {advice}"
    headline = "This standby reaches no voter" if is_alone else "This standby reaches no leader"
    yield make_finding(
        "lagging-standby",
        None,
        now_ms - duration_ms,
        level="stuck",
        headline=headline,
        node=status.node_id,
        state=state,
        advice=advice,
    )


def _lag_cause(status: Status, peer: PeerStatus, now_ms: int, handshake_failure: str | None) -> Finding | None:
    states = []
    since_ms = None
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
        if_down = f"Start it, or repair its link. If it is lost: `raftq cluster replace {peer.id} NEW`."
        advice = connection_advice.advise(status, peer.id, if_down)
    if not states:
        return None
    state = ", and ".join(states)
    if handshake_failure is not None:
        state = f"{state}. {describe_handshake_failure(peer.id, handshake_failure)}"
        advice = HANDSHAKE_ADVICE
    return make_finding("lagging-standby", None, since_ms, node=peer.id, state=state, advice=advice)
