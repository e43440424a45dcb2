"""Bootstraps the first API token of a cluster: every node has a file with the token's id and digest, and the leader
proposes the token.

The token's secret is shown once and stored nowhere. The cluster accepts each id only once, so a revoked first token
does not come back.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, Protocol

import msgspec
import structlog

from raftq import text_files
from raftq.api.http import token_format
from raftq.node.secret_file import UnusableFile
from raftq.queues.commands import CreateToken, Grant
from raftq.queues.replies import Refused
from raftq.replication.replica import OutcomeUnknown, Replica, ReplicaError

NAME = "first"
RETRY_SECONDS = 0.2
#: Retry delay after the cluster has refused the token.
REFUSED_RETRY_SECONDS = 60.0

_log = structlog.get_logger("raftq.node")


class FirstToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    id: str
    #: SHA-256 digest of the token's secret, in hexadecimal.
    sha256: str


class _Leader(Protocol):
    @property
    def replica(self) -> Replica[Any]: ...

    def leads(self) -> bool: ...


def generate() -> tuple[str, bytes]:
    """Generate a token. Return its text for the user, and the content of the `first_token_file` for the nodes."""
    token = token_format.new()
    stored = FirstToken(token.id, token_format.digest(token.secret).hex())
    return token_format.text(token), msgspec.json.encode(stored) + b"\n"


def read(path: Path) -> CreateToken:
    """Read a `first_token_file`, and return the command that creates its token. Raises UnusableFile."""
    try:
        stored = msgspec.json.decode(text_files.read(path), type=FirstToken)
        digest = bytes.fromhex(stored.sha256)
    except OSError as error:
        raise UnusableFile(f"first_token_file: cannot read {path}: {error.strerror}") from error
    except ValueError as error:
        raise UnusableFile(f"first_token_file: {path} is not what `raftq tokens first {path}` writes") from error
    grants = [Grant("produce", "*"), Grant("consume", "*"), Grant("admin", "*")]
    return CreateToken(stored.id, digest, NAME, "*", grants, first=True)


async def ensure_in_cluster(node: _Leader, command: CreateToken) -> None:
    """Propose the cluster's first API token whenever this node is the leader.

    Return once the token exists, or once the cluster has ignored the proposal because the token was revoked earlier.
    """
    while (wait := await _try_propose(node, command)) is not None:
        await asyncio.sleep(wait)


async def _try_propose(node: _Leader, command: CreateToken) -> float | None:
    """Propose the token if that is needed and possible.

    Return the delay before the next attempt in seconds, or None when done.
    """
    try:
        view = node.replica.stale()
        if view.token(command.id) is not None:
            return None
        if not node.leads() or view.version < CreateToken.since:
            return RETRY_SECONDS
        committed = await node.replica.propose(command)
    except (ReplicaError, OutcomeUnknown):
        return RETRY_SECONDS
    if isinstance(committed.reply, Refused):
        _log.error("the first token was refused", id=command.id, reason=committed.reply.detail)
        return REFUSED_RETRY_SECONDS
    return None
