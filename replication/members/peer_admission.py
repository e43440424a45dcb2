"""Decides from a peer's handshake (`Hello`) whether to admit it, to keep out nodes whose data was wiped or rolled back.

A node has a name, a uuid that was created with its data folder, a boot counter, and a unique id for each boot. While a
name is a member, its uuid never changes, its boot counter, term and log never go back, and no boot number is used
twice. A data folder that breaks these rules was emptied or restored from an old copy. It may have forgotten votes and
acknowledged entries, so it must not take part under its old name.
"""

from typing import Final, NamedTuple

from raftq.replication.members.peer_roster import RosterEntry
from raftq.replication.network.wire import Hello, Refusal
from raftq.replication.raft.membership import Configuration, Member

#: Value of `Refusal.config_index` for a refusal that no later cluster configuration can lift.
PERMANENT: Final = 1 << 62

#: Advice that is appended to the message about a removed node.
ADD_AGAIN: Final = "To add it again, move its data aside, start it with join, and run: raftq cluster add"
_HELP: Final = "Restore its newest folder, or replace it: raftq cluster replace"
#: Stands in place of `_HELP` for a rollback. A node that was paused may read a handshake that was true when it was
#: sent. Only the refused node can tell, so it gives the advice when it exits.
_UNLESS_DELAYED: Final = ", unless this handshake was delayed"
#: Part of the reason for refusing a folder that is not the member's. All releases send these words.
_OTHER_FOLDER: Final = "has another data folder than before"


class ActiveConfiguration(NamedTuple):
    """The cluster configuration in effect on this node: the newest one in its log, committed or not."""

    config_index: int
    configuration: Configuration
    committed: bool
    #: This node's commit index. The node has every configuration of its cluster up to this index.
    commit_index: int = 0


def is_member(hello: Hello, configuration: Configuration) -> bool:
    """Return whether the peer is a member: the configuration lists its name, and no other data folder uuid for that
    name.
    """
    member = configuration.members.get(hello.node_id)
    return member is not None and member.uuid in (None, hello.node_uuid) and member.void != hello.node_uuid


def confirmed_reason(refusal: Refusal) -> str:
    """Return the reason of a refusal as the refused node reports it, once it has found the refusal to be right."""
    return refusal.reason.replace(_UNLESS_DELAYED, f". {_HELP}")


def is_other_folder(refusal: Refusal) -> bool:
    """Return whether a node was refused because the member of its name has another data folder."""
    return _OTHER_FOLDER in refusal.reason


def check_hello(
    hello: Hello, cluster_id: str, active: ActiveConfiguration, known: RosterEntry | None
) -> Refusal | None:
    """Return the refusal for the peer that sent `hello`, or None to admit it.

    `known` is what this node remembers about the peer from earlier: its data folder, start counter and log position.
    """
    if hello.cluster_id != cluster_id:
        return Refusal(f"this node belongs to cluster {cluster_id}, not {hello.cluster_id}")
    member = active.configuration.members.get(hello.node_id)
    if _is_guest(hello, member, active):
        return None
    if member is None:
        return _refuse_non_member(hello, active)
    return _check_folder_identity(hello, member, active, known) or _check_rollback(hello, known)


def _is_guest(hello: Hello, member: Member | None, active: ActiveConfiguration) -> bool:
    """Return whether to admit a non-member, because a newer configuration that this node has not received may include
    it.
    """
    if member is not None and member.uuid in (None, hello.node_uuid):
        return False
    is_later = hello.config_index > max(active.config_index, active.commit_index)
    return (hello.member and is_later) or not active.configuration.members


def _refuse_non_member(hello: Hello, active: ActiveConfiguration) -> Refusal:
    name = f"node {hello.node_id}"
    members = ", ".join(active.configuration.members)
    # A peer that calls itself a non-member may still have been one: its log may contain its own uncommitted removal.
    was_member = hello.member or hello.config_index > 0
    if was_member and active.committed and 0 < active.config_index >= hello.config_index:
        reason = (
            f"{name} was removed from this cluster ({members}), or the two started with different `members`. "
            "Correct `members` if they differ. To add the node here, move its data aside, "
            "start it with join, and run: raftq cluster add"
        )
        return Refusal(reason, final=True, config_index=active.config_index)
    return Refusal(f"{name} is not a member of this cluster ({members}): raftq cluster add")


def _check_folder_identity(
    hello: Hello, member: Member, active: ActiveConfiguration, known: RosterEntry | None
) -> Refusal | None:
    """Refuse a peer whose data folder uuid differs from the member's, and a new learner whose log is not from this
    cluster.
    """
    # Find the data folder uuid to expect. If the configuration records none, a voter must have the uuid seen earlier. A
    # learner may have any: it starts with a new folder, and `known` describes the old one.
    uuid = member.uuid or (known.uuid if known and member.voter else hello.node_uuid)
    if hello.node_uuid != uuid or hello.node_uuid == member.void:
        return Refusal(
            f"node {hello.node_id} {_OTHER_FOLDER} ({hello.node_uuid}), without the promises of the old one. {_HELP}",
            final=active.committed or (member.uuid is None and member.void is None),
            config_index=active.config_index,
        )
    if member.uuid is None and not member.voter and _has_foreign_log(hello, active.config_index):
        reason = f"node {hello.node_id} has a folder that took part before: move its data aside, and start it with join"
        return Refusal(reason)
    return None


def _has_foreign_log(hello: Hello, index: int) -> bool:
    """Return whether a new learner's data folder has a log that it did not get from this cluster.

    `index` is the log index of this node's active configuration. A real newcomer starts with no configuration, and then
    receives older ones, which may list its name but not its uuid. So the log is foreign if the peer is a member in its
    initial configuration, or is listed with its uuid in a configuration at or before `index`.
    """
    return hello.member and (hello.config_index == 0 or (hello.named and hello.config_index <= index))


def _check_rollback(hello: Hello, known: RosterEntry | None) -> Refusal | None:
    """Refuse a peer whose data folder was rolled back: its boot counter, term or log is older than what was seen
    before.
    """
    if known is None or known.uuid != hello.node_uuid:
        return None
    if seen := _describe_rollback(hello, known):
        return Refusal(
            f"node {hello.node_id} has an old copy of its data folder (start {hello.boot}, {seen}){_UNLESS_DELAYED}",
            final=True,
            config_index=PERMANENT,
        )
    # Check the log length only on the Raft ("main") connection. A handshake on another connection may have been
    # overtaken by later acknowledgements, so its log would wrongly seem too short.
    if hello.last_index < known.match and hello.lane == "main":
        return Refusal(
            f"the log of node {hello.node_id} ends at {hello.last_index}, but it had acknowledged {known.match}"
            f"{_UNLESS_DELAYED}",
            final=True,
            config_index=PERMANENT,
            acknowledged=known.match,
        )
    return None


def _describe_rollback(hello: Hello, known: RosterEntry) -> str | None:
    """Return a text with the evidence that the peer runs on an old copy of its data folder, or None if there is none.

    The evidence is a start counter or a term that went back, or a start counter that was used twice.
    """
    if hello.boot < known.boot:
        return f"seen {known.boot}"
    # Compare terms only if the peer has restarted. Otherwise a message with a newer term, on another connection, may
    # simply have overtaken this handshake.
    if hello.boot > known.boot and hello.term < known.term:
        return f"in term {hello.term}, and was in term {known.term}"
    is_other_start = hello.boot == known.boot and hello.boot_id != known.boot_id and hello.boot_id and known.boot_id
    return f"and another start {known.boot} was seen" if is_other_start else None
