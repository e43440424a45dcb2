"""Decides whether the data folder of another node may take part.

A node has a name, a uuid that was made with its data folder, a counter of its starts, and an id for each start. While a
name is a member, its uuid never changes, its counter, term and log never go back, and no start happens twice. A folder
that breaks this was emptied or restored from an old copy. It has forgotten promises, so it must not take part under its
old name.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftq.replication.members.peer_roster import RosterEntry
from raftq.replication.network.wire import Hello, Refusal
from raftq.replication.raft.membership import Configuration, Member

#: `Refusal.config_index` of a refusal that no later configuration can change.
PERMANENT: Final = 1 << 62

#: Advice after a removal.
ADD_AGAIN: Final = "To add it again, empty its data folder, start it with join, and run: raftq cluster add"
_HELP: Final = "Restore its newest folder, or replace it: raftq cluster replace"


class ActiveConfiguration(NamedTuple):
    """The configuration in force on this node."""

    config_index: int
    configuration: Configuration
    committed: bool
    #: Commit index of this node. It has every configuration of its cluster up to there.
    commit_index: int = 0


def is_member(hello: Hello, configuration: Configuration) -> bool:
    """Return whether the node comes with the folder that the configuration names, and is not a guest with its name."""
    member = configuration.members.get(hello.node_id)
    return member is not None and member.uuid in (None, hello.node_uuid) and member.void != hello.node_uuid


def check_hello(
    hello: Hello, cluster_id: str, active: ActiveConfiguration, known: RosterEntry | None
) -> Refusal | None:
    """Return why the node that says `hello` may not take part, or None.

    known: what the roster has of the node."""
    if hello.cluster_id != cluster_id:
        return Refusal(f"this node belongs to cluster {cluster_id}, not {hello.cluster_id}")
    member = active.configuration.members.get(hello.node_id)
    if _is_guest(hello, member, active):
        return None
    if member is None:
        return _refuse_non_member(hello, active)
    return _check_folder_identity(hello, member, active, known) or _check_rollback(hello, known)


def _is_guest(hello: Hello, member: Member | None, active: ActiveConfiguration) -> bool:
    """Return whether a configuration that this node has not received may name the folder."""
    if member is not None and member.uuid in (None, hello.node_uuid):
        return False
    is_later = hello.config_index > max(active.config_index, active.commit_index)
    return (hello.member and is_later) or not active.configuration.members


def _refuse_non_member(hello: Hello, active: ActiveConfiguration) -> Refusal:
    name, members = f"node {hello.node_id}", ", ".join(active.configuration.members)
    was_member = hello.member or hello.config_index > 0  # its log may hold its own removal, uncommitted
    if was_member and active.committed and 0 < active.config_index >= hello.config_index:
        reason = (
            f"{name} was removed from this cluster ({members}), or the two started with different `members`. "
            "Correct `members` if they differ. To add the node here, empty its data folder if you do not need "
            "its data, start it with join, and run: raftq cluster add"
        )
        return Refusal(reason, final=True, config_index=active.config_index)
    return Refusal(f"{name} is not a member of this cluster ({members}): raftq cluster add")


def _check_folder_identity(
    hello: Hello, member: Member, active: ActiveConfiguration, known: RosterEntry | None
) -> Refusal | None:
    """Refuse a folder that is not the member's, or that a new learner has not got from this cluster."""
    # A learner whose uuid is not noted yet has a new folder: what is known about its name is of the old one.
    uuid = member.uuid or (known.uuid if known and member.voter else hello.node_uuid)
    if hello.node_uuid != uuid or hello.node_uuid == member.void:
        return Refusal(
            f"node {hello.node_id} has another data folder than before ({hello.node_uuid}), without the promises of "
            f"the old one. {_HELP}",
            final=active.committed or (member.uuid is None and member.void is None),
            config_index=active.config_index,
        )
    if member.uuid is None and not member.voter and _has_foreign_log(hello, active.config_index):
        reason = f"node {hello.node_id} has a folder that took part before: empty it, and start it with join"
        return Refusal(reason)
    return None


def _has_foreign_log(hello: Hello, index: int) -> bool:
    """Return whether the folder of a new learner has a log that it did not get from this cluster.

    `index` is that of the configuration in force. A folder that waits to be added has no configuration at first, and
    then earlier ones, which may hold its name but not its uuid."""
    return hello.member and (hello.config_index == 0 or (hello.named and hello.config_index <= index))


def _check_rollback(hello: Hello, known: RosterEntry | None) -> Refusal | None:
    """Refuse a folder that lacks something which was seen of it."""
    if known is None or known.uuid != hello.node_uuid:
        return None
    if seen := _describe_rollback(hello, known):
        return Refusal(
            f"node {hello.node_id} has an old copy of its data folder (start {hello.boot}, {seen}). {_HELP}",
            final=True,
            config_index=PERMANENT,
        )
    # On the bulk lane this hello may be older than what the main connection has told since.
    if hello.last_index < known.match and hello.lane == "main":
        return Refusal(
            f"the log of node {hello.node_id} ends at {hello.last_index}, but it had acknowledged {known.match}. "
            f"{_HELP}",
            final=True,
            config_index=PERMANENT,
            acknowledged=known.match,
        )
    return None


def _describe_rollback(hello: Hello, known: RosterEntry) -> str | None:
    """Return what was seen later than the start that the node announces, if anything was."""
    if hello.boot < known.boot:
        return f"seen {known.boot}"
    # In the same start, a message on another connection may have been faster than this hello.
    if hello.boot > known.boot and hello.term < known.term:
        return f"in term {hello.term}, and was in term {known.term}"
    is_other_start = hello.boot == known.boot and hello.boot_id != known.boot_id and hello.boot_id and known.boot_id
    return f"and another start {known.boot} was seen" if is_other_start else None
