"""The conditions under which a member may be re-seeded, as pure functions.

Re-seeding excludes the member's old data folder permanently. That is safe for the data only if the other nodes are the
same cluster, are healthy, and agree. Each refusal has a reason that the log and `raftq why` show to operators.
"""

import shlex
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from raftq.replication.network.wire import ReseedDecision, ReseedRequest
from raftq.replication.raft.membership import Configuration
from raftq.replication.replica import LACKS_ROOM, MEMORY_ERROR, Status
from raftq.replication.verification_results import AGREEING_VOTERS_MIN

VOTERS_MIN: Final = 3
#: A node that needs a second re-seed within this time probably has faulty hardware.
REPEAT_SECONDS: Final = 24 * 3600.0
#: An empty folder replaces the member's old folder only after this long without contact to the old one.
ABSENT_SECONDS: Final = 60.0
#: The cause of a request for intact data that must make room for its successor. The node still runs as a member.
OUTDATED: Final = "outdated"


class Applicant(NamedTuple):
    """The node that asks to be re-seeded, as its handshake describes it."""

    node: str
    peer_address: str
    version: str
    request: ReseedRequest


class ClusterFacts(NamedTuple):
    """What the leader knows when it decides."""

    configuration: Configuration
    #: True if `configuration` is committed.
    is_committed: bool
    #: The leader, and the members that respond to it.
    live: Collection[str]
    halted: Collection[str]
    #: Member -> its release of raftq.
    versions: Mapping[str, str | None]
    #: For how long the applicant's data folder has not responded as a member. None if it responds.
    absent_seconds: float | None
    #: The highest start counter that was seen of that folder.
    known_boot: int
    #: Seconds since this leader last re-seeded the applicant, or None.
    reseeded_seconds_ago: float | None
    tables_bytes: int


def replace_command(node: str, peer_address: str) -> str:
    """Return the command with which an operator gives the member `node` a new data folder."""
    return shlex.join(["raftq", "cluster", "replace", node, node, "--peer-address", peer_address])


def is_approved(applicant: Applicant, committed: Configuration) -> bool:
    """Return whether the `committed` configuration has excluded the applicant's old folder, and waits for a new one."""
    member = committed.members.get(applicant.node)
    if member is None or member.voter or member.uuid is not None:
        return False
    # An operator may have given the name to a node on another machine.
    return member.peer_address == applicant.peer_address and (
        not applicant.request.uuid or member.void in (None, applicant.request.uuid)
    )


def find_obstacle(applicant: Applicant, facts: ClusterFacts) -> ReseedDecision | None:
    """Return why the applicant may not be re-seeded, or None if only a fresh digest is missing (`digest_obstacle`)."""
    if not facts.is_committed:
        return ReseedDecision("waiting", "a change of the members is in progress")
    if reason := _identity_obstacle(applicant, facts):
        return ReseedDecision("refused", reason)
    reason = _cause_obstacle(applicant, facts) or _cluster_obstacle(applicant, facts) or node_obstacle(applicant, facts)
    return ReseedDecision("waiting", reason) if reason else None


def _identity_obstacle(applicant: Applicant, facts: ClusterFacts) -> str:
    """Return why the applicant's folder is not the member's. Waiting does not change that."""
    node = applicant.node
    request = applicant.request
    member = facts.configuration.members.get(node)
    if member is None:
        return f"{node} is not a member of the cluster"
    if not request.uuid:
        return ""
    if member.uuid is not None and member.uuid != request.uuid:
        return f"the member {node} has another data folder than this one"
    if member.uuid is not None and request.boot < facts.known_boot:
        return f"this folder is an old copy of the data folder of {node}"
    return ""


def _cause_obstacle(applicant: Applicant, facts: ClusterFacts) -> str:
    node = applicant.node
    request = applicant.request
    member = facts.configuration.members[node]
    if request.cause == "empty":
        if not request.automatic:
            return "it does so by itself only with the settings join and reseed_empty"
        if applicant.peer_address != member.peer_address:
            return f"its peer address is {applicant.peer_address}, but that of the member is {member.peer_address}"
    elif request.cause == OUTDATED and not request.automatic:
        reason = "an operator decides for a standby, for a full disk, and if reseed_damaged is off"
        return machine_obstacle(request.spare_bytes, facts.tables_bytes, copies=1) or reason
    elif request.cause not in ("checksum", "digest", OUTDATED):
        return "the cause of the damage is unknown"
    elif not request.uuid or member.uuid is None:
        return f"the cluster has not recorded this folder as that of {node}"
    elif request.cause == "digest":
        others = [voter for voter in facts.configuration.voters if voter != node]
        if len(others) < AGREEING_VOTERS_MIN:
            return "its checksums are valid, and a single voter cannot show that its own data is the right one"
        others = [voter for voter in others if voter in facts.live]
        if different := [voter for voter in others if facts.versions.get(voter) != applicant.version]:
            return f"its data differs, but so does its release from that of {', '.join(different)}"
    if facts.absent_seconds is None:
        return "" if request.cause == OUTDATED else f"another process still responds as {node}"
    if request.cause == "empty" and facts.absent_seconds < ABSENT_SECONDS:
        return "its old folder has been gone for less than a minute, and may return"
    return ""


def _cluster_obstacle(applicant: Applicant, facts: ClusterFacts) -> str:
    configuration = facts.configuration
    if learners := [node for node, member in configuration.members.items() if member.is_learner]:
        return f"{learners[0]} is a learner, and does not vote yet"
    if len(configuration.voters) < VOTERS_MIN and applicant.node not in configuration.standbys:
        return f"the cluster has fewer than {VOTERS_MIN} voters, so no two others can confirm the data"
    others = [voter for voter in configuration.voters if voter != applicant.node]
    if silent := [voter for voter in others if voter not in facts.live]:
        return f"all other voters must respond, and there is no response from {', '.join(silent)}"
    if halted := [voter for voter in others if voter in facts.halted]:
        return f"no other node may be halted, and there is a halt on {', '.join(halted)}"
    return ""


def node_obstacle(applicant: Applicant, facts: ClusterFacts) -> str:
    request = applicant.request
    ago = (applicant.request.reseeded_seconds_ago, facts.reseeded_seconds_ago)
    copies = 1 if request.cause == OUTDATED else 2
    return machine_obstacle(request.spare_bytes, facts.tables_bytes, *ago, copies=copies)


def machine_obstacle(spare_bytes: int, tables_bytes: int, *reseeded_seconds_ago: float | None, copies: int = 2) -> str:
    """Return why a node's own machine rules out a re-seed, or "". The node asks this before it gives up its vote."""
    if any(seconds is not None and seconds < REPEAT_SECONDS for seconds in reseeded_seconds_ago):
        return "it was already re-seeded in the last 24 hours, so its disk or memory may be faulty"
    needed = copies * tables_bytes  # a snapshot file, and the tables that are loaded from it
    if spare_bytes < needed:
        return f"its disk needs {((needed - spare_bytes) >> 20) + 1:,} MiB {LACKS_ROOM}"
    return ""


def compared(voters: Collection[str], applicant: str, is_outdated: Callable[[str], bool]) -> list[str]:
    """Return the voters whose digests must be equal. Outdated ones are left out, if a majority remains."""
    others = [voter for voter in voters if voter != applicant]
    current = [voter for voter in others if not is_outdated(voter)]
    return current if len(current) > len(voters) // 2 else others


def digest_obstacle(others: Collection[str], results: Mapping[str, str]) -> str:
    """Return why a verification does not show that the voters `others` have equal data, or "" if it does.

    `results` has each node's result, such as "equal" or "unfinished".
    """
    if damaged := [node for node in others if results.get(node) == "damaged"]:
        return f"the data of {', '.join(damaged)} is damaged too"
    if unfinished := [node for node in others if results.get(node, "unfinished") == "unfinished"]:
        return f"the digest of {', '.join(unfinished)} did not finish"
    if any(results[node] != "equal" for node in others):
        names = ", ".join(node for node, result in results.items() if node in others or result == "undecided")
        return f"the digests of {names} do not agree, so it is unknown which data is right"
    return ""


def is_halted_alone(status: Status) -> bool:
    """Return whether the node that has this `status` is halted at an entry that only it cannot apply.

    The leader must have applied the entry. All other members, at least two, must be reachable voters that run the same
    release, and are neither halted nor in doubt since the last verification. The state machine is deterministic, so the
    data of this node must differ from theirs, and it can be re-seeded. Standbys other than this node do not count.
    The others must not all be copies of one node, whose damage they would share.
    """
    peers = [peer for peer in status.peers if not peer.standby or peer.id == status.node_id]
    others = {peer.id for peer in peers} - {status.node_id}
    own = next((halt for halt in status.halts if halt.node == status.node_id), None)
    # After a restart, the process only keeps a promise, and has not tried the entry.
    if own is None or own.restarted or own.error == MEMORY_ERROR or any(halt.node in others for halt in status.halts):
        return False
    if status.halt is None or status.halt.halted != [own.node] or status.leader not in status.halt.passed:
        return False
    verification = status.verification
    outcomes = verification.last.nodes if verification.last else {}
    if any(node in verification.corrupt or outcomes.get(node) in ("undecided", "damaged") for node in others):
        return False
    return (
        len(peers) >= VOTERS_MIN
        and not verification.copies_in_halt
        and all((peer.voter or peer.standby) and peer.reachable for peer in peers)
        and len({peer.version for peer in peers}) == 1
    )
