"""API tokens in the state machine: the commands that create and revoke them, and their table.

A token's secret never reaches the state machine, only its SHA-256. The API checks the hash, the namespace, the grants
and the expiry.

A *first token* is a bootstrap token from the leader's configuration. Invariant: a first token is created only once for
each id. So a revoked first token does not come back when a leader still has it in its configuration.
"""

import re
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Literal, NamedTuple

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.command_base import TOO_EARLY, Effect, QueueCommand, Refused, Reply, handles
from raftq.queues.expiry import GLOBAL_TIMER_HANDLERS, ExpiryStep
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table of tokens: token id -> TokenRecord. The empty id has the TokensRecord, a summary of all tokens.
TOKENS = table(b"T")

TOKENS_MAX = 10_000
#: Maximum number of first tokens (bootstrap tokens from a leader's configuration) ever created, including revoked ones.
FIRST_TOKENS_MAX = 100
#: Maximum number of grants of one token.
GRANTS_MAX = 32
DIGEST_BYTES = 32

_NAME = re.compile(r"[A-Za-z0-9._-]{1,128}")
_NAMES = re.compile(r"[A-Za-z0-9._-]{1,128}|[A-Za-z0-9._-]{0,128}\*")


#: What a grant permits. produce: enqueue and publish. consume: lease, settle and read messages. admin: define and
#: delete. read: only read messages. cancel: only cancel messages and batches. backup: only download and report backups.
Scope = Literal["produce", "consume", "admin", "read", "cancel", "backup"]
#: The scopes that are newer than tokens, with their first machine versions.
_SCOPE_VERSIONS = {"read": versions.READ_SCOPE, "cancel": versions.CANCEL_SCOPE, "backup": versions.BACKUP_SCOPE}


class _NodeToken(NamedTuple):
    id: str
    digest: bytes


#: Marks a forwarded release as the follower's own decision. No client can present it, and it permits no other command.
NODE_TOKEN = _NodeToken("", b"node")


class Grant(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False, frozen=True):
    scope: Scope
    #: The queues, topics and schedules that the grant covers: one name, or a prefix that ends in `*`.
    names: str


class CreateToken(QueueCommand, tag=27):
    """Create an API token. The command is idempotent: repeating it with equal fields succeeds."""

    since = versions.TOKENS
    #: The token's id: 12 lowercase hex digits.
    id: str
    #: SHA-256 of the secret. The secret has 256 random bits, so a slow hash would add no security.
    digest: bytes
    #: A human-readable label for the token.
    name: str
    #: The namespace in which the token is valid, or `*` for all namespaces.
    namespace: str
    #: The token's permissions: 1 to 32 grants.
    grants: list[Grant]
    #: Wall time at which the token expires. None: it does not expire.
    expires_ms: int | None = None
    #: Whether this is a bootstrap token from the leader's configuration. Such a token is created only once for each id.
    first: bool = False


class RevokeToken(QueueCommand, tag=28):
    id: str


class TokenCreated(Reply, tag=19):
    id: str
    #: False if the token existed already, or if it is a bootstrap token that was created earlier and may since have
    #: been revoked.
    created: bool = True


class TokenRevoked(Reply, tag=20):
    id: str


class TokensRecord(msgspec.Struct, array_like=True, gc=False):
    """Summary of all tokens, stored as one record."""

    count: int = 0
    #: Ids of all bootstrap tokens (`CreateToken.first`) ever created.
    first_ids: list[str] = []


class TokenRecord(msgspec.Struct, array_like=True, gc=False, frozen=True):
    id: str
    #: SHA-256 of the token's secret.
    digest: bytes
    name: str
    namespace: str
    grants: list[Grant]
    #: Wall time at which the token was created.
    created_ms: int
    created_index: int
    expires_ms: int | None = None


decode_tokens = msgspec.msgpack.Decoder(TokensRecord).decode


decode_token = msgspec.msgpack.Decoder(TokenRecord).decode


#: How long an expired token stays in the table before it is removed.
EXPIRED_KEPT_MS = 30 * 24 * 3_600_000


ID = re.compile(r"[0-9a-f]{12}")


class Tokens(Feature):
    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._wall = state.wall_timers
        #: Cache of decoded tokens by id, because every API request looks up a token.
        self._cache: dict[str, TokenRecord] = {}

    def find(self, token_id: str) -> TokenRecord | None:
        """Return the token with this id, or None if it does not exist or the id is malformed."""
        token = self._cache.get(token_id)
        if token is None and ID.fullmatch(token_id) and (value := self._txn.get(_key(token_id))):
            token = self._cache[token_id] = decode_token(value)
        return token

    def are_valid(self, tokens: Iterable[TokenRecord | None], wall_ms: int) -> bool:
        """Return False if a token that `find` has returned was revoked since, or has expired."""
        cache = self._cache
        for token in tokens:
            if token is None:
                continue
            if cache.get(token.id) is not token and self.find(token.id) != token:
                return False
            if token.expires_ms is not None and token.expires_ms <= wall_ms:
                return False
        return True

    def list_after(self, token_id: str | None) -> Iterator[TokenRecord]:
        """Yield the tokens whose id is greater than `token_id` (all tokens for None), sorted by id."""
        for _, value in self._txn.scan(_key(token_id or "") + b"\0", TOKENS + b"\xff"):
            yield decode_token(value)

    def had_any(self) -> bool:
        return self._txn.get(TOKENS) is not None

    def summary(self) -> TokensRecord:
        value = self._txn.get(TOKENS)
        return TokensRecord() if value is None else decode_tokens(value)

    def put_summary(self, record: TokensRecord) -> None:
        self._txn.put(TOKENS, records.encode(record))

    def put(self, token: TokenRecord) -> None:
        key = _key(token.id)
        self._cache[token.id] = token
        self._txn.put(key, records.encode(token))
        if token.expires_ms is not None:
            self._wall.add(removal_ms(token.expires_ms), key)

    def delete(self, token: TokenRecord) -> None:
        key = _key(token.id)
        del self._cache[token.id]
        self._txn.delete(key)
        if token.expires_ms is not None:
            self._wall.remove(removal_ms(token.expires_ms), key)
        record = self.summary()
        record.count -= 1
        self.put_summary(record)


def removal_ms(expires_ms: int) -> int:
    """Return the wall time at which to remove a token that expires at `expires_ms`."""
    return keys.after(expires_ms, EXPIRED_KEPT_MS)


@handles(CreateToken)
def create(state: State, meta: Meta, command: CreateToken) -> tuple[TokenCreated | Refused, list[Effect]]:
    """Create the token.

    Creating an equal token again succeeds, because a proposer may retry after an unknown outcome.
    """
    if state.cluster.version < required_version(command.grants):
        return Refused("conflict", TOO_EARLY), []
    tokens = state.component(Tokens)
    summary = tokens.summary()
    if command.first and command.id in summary.first_ids:
        return TokenCreated(command.id, created=False), []
    existing = tokens.find(command.id)
    if existing is not None and _matches_command(existing, command):
        return TokenCreated(command.id, created=False), []
    if existing is not None:
        return Refused("conflict", f"there is another token {command.id}"), []
    if (detail := validation_error(command, meta.wall_ms)) is not None:
        return Refused("invalid", detail), []
    if state.cluster.version >= versions.UNLIMITED_FIRST_TOKENS:
        if summary.count >= TOKENS_MAX and not command.first:
            return Refused("conflict", f"there are {TOKENS_MAX:,} tokens, including expired ones: revoke some"), []
    elif summary.count >= TOKENS_MAX or (command.first and len(summary.first_ids) >= FIRST_TOKENS_MAX):
        return Refused(
            "conflict",
            f"there are {TOKENS_MAX:,} tokens, or {FIRST_TOKENS_MAX} were first ones: revoke some",
        ), []
    summary.count += 1
    summary.first_ids += [command.id] if command.first else []
    tokens.put_summary(summary)
    tokens.put(
        TokenRecord(
            command.id,
            command.digest,
            command.name,
            command.namespace,
            list(command.grants),
            meta.wall_ms,
            meta.index,
            command.expires_ms,
        )
    )
    return TokenCreated(command.id), []


def _matches_command(token: TokenRecord, command: CreateToken) -> bool:
    stored = token.digest, token.name, token.namespace, token.grants, token.expires_ms
    return stored == (command.digest, command.name, command.namespace, command.grants, command.expires_ms)


def validation_error(token: CreateToken | TokenRecord, now_ms: int) -> str | None:
    """Return an error message that names the token's first invalid field, or None if the token is valid."""
    if not ID.fullmatch(token.id):
        return "id: must be 12 lowercase hex digits"
    if len(token.digest) != DIGEST_BYTES:
        return f"digest: must be {DIGEST_BYTES} bytes"
    if not _NAME.fullmatch(token.name):
        return "name: must be 1 to 128 letters, digits, . _ or -"
    if token.namespace != "*" and not _NAME.fullmatch(token.namespace):
        return "namespace: must be a name, or * for all"
    if not 1 <= len(token.grants) <= GRANTS_MAX:
        return f"grants: must be 1 to {GRANTS_MAX}"
    if not all(_NAMES.fullmatch(grant.names) for grant in token.grants):
        return "grants: names must be one name, or a prefix that ends in *"
    if token.expires_ms is not None and not now_ms < token.expires_ms <= keys.MS_MAX:
        return "expires_ms: must be in the future"
    return None


@handles(RevokeToken)
def revoke(state: State, _meta: Meta, command: RevokeToken) -> tuple[TokenRevoked | Refused, list[Effect]]:
    token = state.component(Tokens).find(command.id)
    if token is None:
        return Refused("unknown_token", f"there is no token {command.id}"), []
    state.component(Tokens).delete(token)
    return TokenRevoked(command.id), []


def required_version(grants: list[Grant]) -> int:
    """Return the lowest machine version that supports tokens with these grants."""
    return max([CreateToken.since, *[_SCOPE_VERSIONS.get(grant.scope, 0) for grant in grants]])


def _remove(step: ExpiryStep, key: bytes) -> None:
    """Timer handler that removes a token EXPIRED_KEPT_MS after it has expired."""
    tokens = step.state.component(Tokens)
    token = tokens.find(key[1:].decode())
    assert token is not None, key
    tokens.delete(token)
    step.budget -= 1
    step.result.records_removed += 1


GLOBAL_TIMER_HANDLERS[TOKENS] = _remove


class TokenReads(Reads):
    """The methods of `View` that read tokens."""

    __slots__ = ()

    def token(self, token_id: str) -> TokenRecord | None:
        """Return the token, expired or not. Each call returns the same object, until the token is revoked."""
        return self._state.component(Tokens).find(token_id)

    def are_tokens_valid(self, tokens: Iterable[TokenRecord | None], wall_ms: int) -> bool:
        return self._state.component(Tokens).are_valid(tokens, wall_ms)

    def had_tokens(self) -> bool:
        """Return whether any token was ever created, even if all were revoked since."""
        return self._state.component(Tokens).had_any()

    def had_first_token(self, token_id: str) -> bool:
        """Return whether a first token with this id was ever created, even if it was revoked since."""
        return token_id in self._state.component(Tokens).summary().first_ids

    def tokens(self, limit: int = 100, after: str | None = None) -> tuple[list[TokenRecord], str | None]:
        """Return a page of tokens sorted by id, including expired ones, and the id after which the next page begins."""
        found = list(islice(self._state.component(Tokens).list_after(after), limit + 1))
        if len(found) <= limit:
            return found, None
        return found[:limit], found[limit - 1].id


def _key(token_id: str) -> bytes:
    return TOKENS + token_id.encode()
