"""Diagnostic rules for members that copy the data again: those that wait for it, are copying, or have just finished."""

from typing import Final

from raftq.api.diagnosis.cause_types import Finding, Level, make_finding
from raftq.replication.replica import COMPARING, LACKS_ROOM, Reseed, Status

#: A node that waits for longer than this probably needs a person. An empty folder must wait for a minute anyway.
STUCK_SECONDS: Final = 90.0
MACHINE_ADVICE: Final = "If it lacks room, enlarge its disk or delete other files there. If it is faulty, replace it."
AFTER_THE_HALT: Final = "No node can be repaired or replaced while the cluster is halted, so end the halt first."
_CAUSES: Final = {"empty": "an empty data folder", "outdated": "outdated data that leaves no room for a new copy"}


def is_cluster_halted(status: Status) -> bool:
    return any(halt.node == status.leader for halt in status.halts)


def has_failed(status: Status, reseed: Reseed, now_ms: int) -> bool:
    """Return whether the node has found its new copy damaged too, which is later than its request for that copy."""
    asked_ms = now_ms - 1000 * reseed.seconds
    return reseed.state != "waiting" and status.verification.damaged.get(reseed.node, asked_ms) > asked_ms + 1000


def finding(status: Status, reseed: Reseed, now_ms: int) -> Finding:
    is_standby = any(peer.standby for peer in status.peers if peer.id == reseed.node)
    since_ms = now_ms - round(1000 * reseed.seconds)
    node = reseed.node
    is_empty = reseed.cause == "empty"
    is_outdated = reseed.cause == "outdated"
    # The description of the damage may contain a key, so it is left to the node's log.
    what = _CAUSES.get(reseed.cause, "damaged data")
    if reseed.state != "waiting":
        is_copying = reseed.state == "copying"
        role = "is a standby" if is_standby else "votes"
        did = "is copying the data again" if is_copying else f"has copied the data again, and {role}"
        advice = "Stop no other node until it votes." if is_copying and not is_standby else "Nothing is to be done."
        if not (is_empty or is_outdated):
            advice += " Its log names the damage: check the disk and the memory of its machine."
        return make_finding("reseed", None, since_ms, node=node, state=f"had {what}. It {did}", advice=advice)
    if is_cluster_halted(status):
        advice = "If its volume is only not mounted, mount it. " * is_empty + AFTER_THE_HALT
    elif is_empty:
        advice = f"If its volume is only not mounted, mount it. If the old folder is lost: `{reseed.command}`."
    elif is_outdated and reseed.reason.endswith(LACKS_ROOM):
        advice = "The node keeps its data and its role meanwhile. Deleting that data would not free enough room."
    elif is_outdated:
        advice = (
            "The node keeps its data and its role meanwhile, but cannot catch up. Give its disk room for a second copy "
            f"of the data or, if the other nodes have the right data, let it delete its own: `{reseed.command}`."
        )
    else:
        advice = (
            "The node keeps asking the leader. If you know that the other nodes have the right data, run "
            f"`{reseed.command}`. The node then gives up its data, so whatever only it had is lost."
        )
    if reseed.automatic or is_outdated:
        state = f"has {what}, and waits to copy the data again: {reseed.reason}"
    else:
        state = f"runs with {what}, and takes no part until it is replaced"
    if reseed.is_blocked:
        advice = f"{MACHINE_ADVICE} {advice}"
    is_comparing = reseed.reason == COMPARING and status.verification.running  # that takes long for large data
    may_resolve = reseed.automatic and not reseed.is_blocked and (reseed.seconds < STUCK_SECONDS or is_comparing)
    level: Level = "look" if is_standby or may_resolve else "stuck"
    return make_finding("reseed", None, since_ms, level=level, node=node, state=state, advice=advice)
