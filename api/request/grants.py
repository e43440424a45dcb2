"""Decides whether a token is valid and what its grants permit, using this node's local tables."""

from typing import Literal

from raftq.api.http import identifiers, problems
from raftq.api.interfaces import Node
from raftq.queues.commands import Grant, Scope
from raftq.queues.features.tokens import TokenRecord
from raftq.replication.replica import NotLeader

#: The wildcard in a token's permissions. As a namespace it means every namespace, as a name it means every name, and at
#: the end of a name it matches any suffix.
ALL = "*"
EXPIRED = "This token has expired: use another."

#: The required scope of an operation, or several scopes of which one is enough.
Required = Scope | Literal["consume or cancel", "admin or cancel", "admin or produce", "admin, consume or cancel"]
#: The scopes that satisfy a requirement, where these are more than the required scope itself. None stands for "any
#: scope", which lets a token read definitions and counts. `cancel` and `backup` do not permit that.
_SATISFIED_BY: dict[Required | None, tuple[Scope, ...]] = {
    None: ("produce", "consume", "admin", "read"),
    "read": ("read", "consume"),
    "backup": ("backup", "admin"),
    "consume or cancel": ("consume", "cancel"),
    "admin or cancel": ("admin", "cancel"),
    "admin or produce": ("admin", "produce"),
    "admin, consume or cancel": ("admin", "consume", "cancel"),
}


def allows(node: Node, token: TokenRecord, scope: Required | None, namespace: str, name: str) -> bool:
    """Return whether the token has the scope (None: any scope) on this queue, topic or schedule.

    A grant on a queue with partitions covers each of its partitions, but no other queue with a similar name."""
    if token.namespace not in (ALL, namespace):
        return False
    if _covers(token, scope, name):
        return True
    parent = partitioned_name(token, scope, name)
    count = None if parent is None else node.replica.stale().partitions(f"{namespace}/{parent}")
    return count is not None and name.rpartition(".")[2] in map(str, range(count))


def partitioned_name(token: TokenRecord, scope: Required | None, name: str) -> str | None:
    """If `name` looks like a partition (`jobs.3`) of a queue on which the token has the scope, return that queue's
    name.
    """
    parent, dot, number = name.rpartition(".")
    return (
        parent if dot and number.isdecimal() and identifiers.is_name(parent) and _covers(token, scope, parent) else None
    )


def covers_all(token: TokenRecord, scope: Scope | None) -> bool:
    """Return whether the token has the scope on every name of its namespace."""
    return any(grant.names == ALL and _includes(grant, scope) for grant in token.grants)


def may_consume(token: TokenRecord) -> bool:
    """Return whether the token has the scope `consume` on any name."""
    return any(_includes(grant, "consume") for grant in token.grants)


def covers_prefix(token: TokenRecord, prefix: str) -> bool:
    """Return whether the token has any scope on every name that begins with `prefix`."""
    return any(
        grant.names.endswith(ALL) and prefix.startswith(grant.names[:-1]) and _includes(grant, None)
        for grant in token.grants
    )


def is_valid(node: Node, token: TokenRecord) -> bool:
    """Return whether the token is still valid: neither revoked nor expired."""
    try:
        stored = node.replica.stale().token(token.id)
    except NotLeader:
        # The token cannot be looked up while a snapshot replaces the tables. The caller checks again later.
        return True
    return stored is not None and stored.digest == token.digest and not has_expired(node, token)


def check_valid(node: Node, token: TokenRecord | None) -> None:
    """Raises Problem 401 if the token was revoked or has expired. None stands for a request that needs no token."""
    if token is not None and not is_valid(node, token):
        raise problems.Problem("unauthorized", EXPIRED) if has_expired(node, token) else problems.unknown_credentials()


def has_expired(node: Node, token: TokenRecord) -> bool:
    return token.expires_ms is not None and token.expires_ms <= node.replica.wall_ms()


def _covers(token: TokenRecord, scope: Required | None, name: str) -> bool:
    for grant in token.grants:
        if _includes(grant, scope):
            covered = grant.names
            if covered == name or (covered[-1] == ALL and name.startswith(covered[:-1])):
                return True
    return False


def _includes(grant: Grant, scope: Required | None) -> bool:
    return scope == grant.scope or grant.scope in _SATISFIED_BY.get(scope, ())
