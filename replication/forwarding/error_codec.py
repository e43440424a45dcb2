"""Encodes and decodes a `ReplicaError` as (class name, message), to send it from one node to another."""

from raftq.replication import replica
from raftq.replication.replica import NotLeader, OutcomeUnknown, ReplicaError

_KINDS: dict[str, type[ReplicaError]] = {
    kind.__name__: kind
    for kind in (
        replica.ChangeRefused,
        replica.ChangeUnderway,
        replica.CheckFailed,
        replica.DiskReserve,
        replica.NothingReady,
        replica.OutcomeUnknown,
        replica.Overloaded,
        replica.Quarantined,
        replica.TokenRefused,
        replica.TooLarge,
    )
}


def encode_error(error: ReplicaError) -> tuple[str, str]:
    """Return (class name, message) of the error.

    `Stopping` is sent as NotLeader, because a stopping node no longer leads.
    """
    if isinstance(error, NotLeader | replica.Stopping):
        return "NotLeader", getattr(error, "leader", None) or ""
    return type(error).__name__, str(error)


def decode_error(kind: str, text: str) -> ReplicaError:
    """Rebuild an error that another node sent. An unrecognized class name becomes OutcomeUnknown."""
    return NotLeader(text or None) if kind == "NotLeader" else _KINDS.get(kind, OutcomeUnknown)(text)
