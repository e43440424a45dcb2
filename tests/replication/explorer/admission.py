"""Applies the real rules for handshakes to the explorer's nodes, which have no sockets and no roster."""

from functools import cache
from types import SimpleNamespace
from typing import NamedTuple

from raftq.replication.members import peer_admission
from raftq.replication.members.members import _QUORUM_MESSAGES, Members
from raftq.replication.network.wire import ReseedRequest
from raftq.replication.raft import membership
from raftq.replication.reseed.approvals import ReseedApprovals


class Identity(NamedTuple):
    """Everything about a node on which a handshake depends."""

    name: str
    uuid: str
    config_index: int
    configuration: bytes
    commit: int
    is_leader: bool
    is_named: bool

    @classmethod
    def of(cls, raft):
        configuration = raft.memberships.index, raft.configuration.encode()
        is_named = raft.memberships.has_taken_part(raft.id, raft.folder.uuid, raft.commit_index)
        return cls(raft.id, raft.folder.uuid, *configuration, raft.commit_index, raft.is_leader, is_named)


@cache
def can_connect(one, other):
    return _admits(one, other) and _admits(other, one)


@cache
def passes(kind, sender, recipient):
    """Return whether a message of this kind reaches the recipient's engine."""
    is_member = peer_admission.is_member(_hello(sender), membership.decode(recipient.configuration))
    return can_connect(sender, recipient) and (is_member or kind not in _QUORUM_MESSAGES)


def _hello(identity):
    own = membership.decode(identity.configuration).members.get(identity.name)
    return SimpleNamespace(
        cluster_id="",
        version="",
        node_id=identity.name,
        peer_address=identity.name,
        node_uuid=identity.uuid,
        config_index=identity.config_index,
        member=own is not None,
        named=identity.is_named,
    )


def _admits(own, peer):
    configuration, is_committed = membership.decode(own.configuration), own.config_index <= own.commit
    active = peer_admission.ActiveConfiguration(own.config_index, configuration, is_committed, own.commit)
    settings = SimpleNamespace(cluster_id="")
    members = SimpleNamespace(_active_configuration=lambda: active, _config=settings, _raft=own, roster={})
    return Members._admit(members, _hello(peer)) is None


class _NotApprovedYet(Exception):
    pass


class Approvals(ReseedApprovals):
    """Only passes on approvals. The search itself begins a replacement at any time, without the leader's conditions."""

    def __init__(self, raft):
        self._raft, self._first_rounds = raft, {}

    def _facts(self, _node):
        raise _NotApprovedYet

    def approves(self, applicant):
        """Return whether the engine tells the applicant to give up its folder."""
        try:
            decision = self.decide(_hello(applicant), ReseedRequest("checksum", uuid=applicant.uuid))
        except _NotApprovedYet:
            return False
        return decision.state == "approved"
