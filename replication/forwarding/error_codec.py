"""Errors of a replica, as one node tells them to another."""

from __future__ import annotations

from raftq.replication import replica
from raftq.replication.replica import NotLeader, OutcomeUnknown, ReplicaError

_KINDS: dict[str, type[ReplicaError]] = {
    kind.__name__: kind
    for kind in (
        replica.ChangeRefused,
        replica.ChangeUnderway,
        replica.DiskReserve,
        replica.NothingReady,
        replica.OutcomeUnknown,
        replica.Overloaded,
        replica.TokenRefused,
        replica.TooLarge,
    )
}


def encode_error(error: ReplicaError) -> tuple[str, str]:
    """Return the kind and the text of an error. A node that stops is one that does not lead any more."""
    if isinstance(error, NotLeader | replica.Stopping):
        return "NotLeader", getattr(error, "leader", None) or ""
    return type(error).__name__, str(error)


def decode_error(kind: str, text: str) -> ReplicaError:
    """Return the error. One of an unknown kind leaves the outcome unknown."""
    return NotLeader(text or None) if kind == "NotLeader" else _KINDS.get(kind, OutcomeUnknown)(text)
