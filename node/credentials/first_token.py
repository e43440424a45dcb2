"""Gives a cluster an admin token without requiring another token: its first token, or one that replaces a lost token.

`first_token_file` contains the token's id and digest. A node reloads the file, and has the leader create the token. So
whoever can write that file on one node can get a token, and no endpoint of the API is involved.

The token's secret is shown once and stored nowhere. The cluster accepts each id only once, so a revoked first token
does not come back.
"""

import asyncio
import hmac
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

import msgspec
import structlog

from raftq.api.http import token_format
from raftq.api.http.response_schemas import Action
from raftq.common import text_files
from raftq.node.credentials.secret_file import UnusableFile, is_stream
from raftq.queues.commands import CreateToken, Grant
from raftq.queues.replies import Refused
from raftq.replication.replica import ChangeRefused, NotLeader, OutcomeUnknown, Replica, ReplicaError

NAME = "first"
RETRY_SECONDS = 0.2
#: How often the file is read. It is also the retry delay after the cluster has refused the token.
POLL_SECONDS = 2.0
#: Name of the request with which a follower has the leader create the token.
PEER_CALL = "first-token"

_log = structlog.get_logger("raftq.node")
_audit_log = structlog.get_logger("raftq.audit")


class FirstToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    id: str
    #: SHA-256 digest of the token's secret, in hexadecimal.
    sha256: str


class _Node(Protocol):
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
    return _command(stored.id, digest)


def _reload(path: Path, current: CreateToken) -> CreateToken:
    """Return the token that the file of a running node contains now. Raises UnusableFile."""
    if is_stream(path) or (found := read(path)) == current:
        return current
    try:
        is_public = path.stat().st_mode & stat.S_IWOTH
    except OSError as error:
        raise UnusableFile(f"first_token_file: cannot read {path}: {error.strerror}") from error
    if is_public:
        raise UnusableFile(
            f"first_token_file: every user of this machine can change {path}, so its new token is ignored: "
            f"run raftq tokens first --replace {path} && chmod o-w {path}"
        )
    return found


def _command(token_id: str, digest: bytes) -> CreateToken:
    grants = [Grant("produce", "*"), Grant("consume", "*"), Grant("admin", "*")]
    return CreateToken(token_id, digest, NAME, "*", grants, first=True)


class FirstTokens:
    def __init__(self, node: _Node, add_action: Callable[[Action], None]) -> None:
        """`add_action` adds an action to the node's activity log."""
        self._node = node
        self._add_action = add_action
        self._logged: set[str] = set()
        #: The token in the file, unless the cluster has refused it.
        self._expected: CreateToken | None = None

    def is_pending(self, token_id: str, digest: bytes) -> bool:
        """Return whether this token is in the node's file, and the cluster has yet to create it."""
        expected = self._expected
        if expected is None or not hmac.compare_digest(digest, expected.digest) or token_id != expected.id:
            return False
        return not self._node.replica.stale().had_first_token(token_id)

    async def watch(self, path: Path, command: CreateToken) -> None:
        """Make sure that the cluster has had the token in the file, until the task is cancelled.

        `command` is the content of the file at startup.
        """
        self._expected = command
        while True:
            await asyncio.sleep(await self._ensure(command))
            try:
                if (found := _reload(path, command)) != command:
                    self._expected = command = found
            except UnusableFile as error:
                self._log_once("first token not reloaded", command.id, str(error))

    async def _ensure(self, command: CreateToken) -> float:
        """Create the token if that is needed and possible. Return the delay before the next check, in seconds."""
        replica = self._node.replica
        try:
            if replica.stale().had_first_token(command.id):
                return POLL_SECONDS
            status = replica.status()
            if status.leader is None:
                return RETRY_SECONDS
            if self._node.leads():
                await self._create(command, status.node_id)
            else:
                request = msgspec.msgpack.encode((status.node_id, command.id, command.digest))
                await replica.call_peer(status.leader, PEER_CALL, request)
        except ChangeRefused as error:
            self._expected = None
            self._log_once("the first token was refused", command.id, str(error))
        except ReplicaError:
            return RETRY_SECONDS
        return POLL_SECONDS

    async def on_peer_request(self, data: bytes) -> bytes:
        """As the leader, create the token in another node's file. Raises ReplicaError."""
        node_id, token_id, digest = msgspec.msgpack.decode(data, type=tuple[str, str, bytes])
        await self._create(_command(token_id, digest), node_id)
        return b""

    async def _create(self, command: CreateToken, source: str) -> None:
        """Propose the token from the file of the node `source`. Raises ReplicaError."""
        replica = self._node.replica
        view = replica.stale()
        if not self._node.leads():
            raise NotLeader(None)
        if view.had_first_token(command.id):
            return
        is_recovery = view.had_tokens()
        try:
            reply = (await replica.propose(command)).reply
        except OutcomeUnknown:
            _audit_log.info("first token", token=command.id, source=source, outcome="unknown")
            raise
        if isinstance(reply, Refused):
            raise ChangeRefused(reply.detail)
        if reply.created:
            _audit_log.info("first token", token=command.id, source=source, outcome="created")
            if is_recovery:
                by = f"first_token_file of {source}"
                self._add_action(
                    Action(replica.wall_ms(), by, None, "created", "token", None, NAME, {"id": command.id})
                )

    def _log_once(self, event: str, token_id: str, reason: str) -> None:
        if token_id + reason not in self._logged:
            self._logged.add(token_id + reason)
            _log.error(event, id=token_id, reason=reason)
