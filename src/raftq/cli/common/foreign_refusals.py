"""How commands see the refusal of a server that is not a node, such as a proxy."""

from raftq.client.errors import RaftqError, Refused


class ForeignRefusal(RaftqError):
    """It is no `Refused`, so no code takes it for a node's verdict."""


def for_commands(refusal: Refused) -> RaftqError:
    """The `convert_foreign` of a command's client. A request that is too large can still be split."""
    return refusal if refusal.status in (401, 413) else ForeignRefusal(refusal.detail or refusal.title)
