"""Decides whether a request is a retry, which gets a cached reply. An equal request id is not always enough.

- A program may reuse an id by mistake. So a reply is cached with a hash of its command's `request_subject`, and a
  command with another subject is refused.
- Forked processes of AWS's SDKs repeat each other's ids. So the id of such a request also has a hash of its content,
  and the number of its attempt. A first attempt is no retry, and one caller never sends the same number twice.
"""

from collections.abc import Iterable
from typing import Any, Final
from zlib import crc32

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.command_base import Refused, Reply, decode_reply
from raftq.queues.reply_cache import CachedReply
from raftq.queues.state import State

#: Any command that has a `request` field.
IdempotentCommand = Any

#: The reason of the refusal of an id that was used for another subject.
ID_REUSED: Final = "request_id_reused"
#: Separates an SDK's own id from the rest of a request id.
SDK_MARK: Final = "\0sdk\0"
_SDK_MARK: Final = SDK_MARK.encode()
_ID_START: Final = len(keys.request(0, 0, ""))
#: The attempt numbers of a first attempt, and of a request that does not say whether it is one.
_FIRST = b"1"
_UNNUMBERED = b"0"


class ReplyWithSubject(Reply, tag=200):
    """Exists only in the reply cache."""

    subject_hash: int
    reply: msgspec.Raw


def sdk_request_id(invocation: str, content_hash: str, attempt: int) -> str:
    """`invocation` is the whole request id before `versions.SDK_REQUESTS`. `attempt` counts from 1; 0 means unknown."""
    return f"{invocation}{SDK_MARK}{content_hash}\0{attempt}"


def request_key(state: State, command: IdempotentCommand) -> bytes | None:
    """Return the key that the other functions take, or None if the command's queue or topic does not exist.

    A request id is scoped to one command type and one queue, topic or namespace.
    """
    scope = command.request_scope(state)
    return None if scope is None else keys.request(scope[0], command.request_tag(), scope[1])


def _is_from_sdk(state: State, key: bytes) -> bool:
    """A program's own id "sdk" can form the mark with the separators around it, but no attempt number follows."""
    at = key.find(_SDK_MARK, _ID_START)
    return at >= 0 and b"\0" in key[at + len(_SDK_MARK) :] and state.cluster.version >= versions.SDK_REQUESTS


def _unexpired(state: State, key: bytes) -> CachedReply | None:
    cached = state.reply_cache.find(key)
    return cached if cached is not None and cached.expires_ms > state.cluster.wall_ms else None


def latest_reply(state: State, key: bytes) -> CachedReply | None:
    """Return the latest reply to this id and content, whatever the number of the attempt. It may have expired."""
    if not _is_from_sdk(state, key):
        return state.reply_cache.find(key)
    return _unexpired(state, key.rpartition(b"\0")[0]) or _unexpired(state, key.rpartition(_SDK_MARK)[0])


def find(state: State, key: bytes) -> CachedReply | None:
    """Return the reply to an earlier attempt of the request, or None. It may have expired."""
    if not _is_from_sdk(state, key):
        return state.reply_cache.find(key)
    if key.rpartition(b"\0")[2] == _FIRST or _unexpired(state, key) is not None:
        return None
    return latest_reply(state, key)


def replay(state: State, key: bytes, command: IdempotentCommand, cached: CachedReply) -> Reply:
    """Return the cached reply, with its `repeated` field set if it has one, or refuse a reused id."""
    reply = decode_reply(cached.reply)
    if type(reply) is ReplyWithSubject:
        subject_hash = reply.subject_hash
        reply = decode_reply(reply.reply)
        if subject_hash != crc32(records.encode(command.request_subject(reply))):
            detail = "This request_id was used before, for another signal, receipt or message: choose another"
            return Refused(ID_REUSED, detail)
    if _is_from_sdk(state, key):
        _record_attempt(state, key, command.request.keep_ms, reply)
    if hasattr(reply, "repeated"):
        reply.repeated = True
    return reply


def store(state: State, key: bytes, command: IdempotentCommand, reply: Reply) -> None:
    """Cache the reply of a command that has had an effect."""
    request = command.request
    if SDK_MARK in request.id and _is_from_sdk(state, key):
        _record_attempt(state, key, request.keep_ms, reply)
        key = key.rpartition(b"\0")[0]
        state.reply_cache.discard_shared(key)
    subject = command.request_subject(reply)
    if subject is not None and state.cluster.version >= versions.REQUEST_SUBJECTS:
        # A CRC suffices to notice a mistake. The reply is encoded with the record, and only decoded as `Raw`.
        reply = ReplyWithSubject(crc32(records.encode(subject)), reply)  # type: ignore[arg-type]
    state.reply_cache.put(key, request.keep_ms, reply)


def _record_attempt(state: State, key: bytes, keep_ms: int, reply: Reply) -> None:
    """Record that the number of this retry is used. Only the existence of the record matters."""
    if key.rpartition(b"\0")[2] not in (_FIRST, _UNNUMBERED):
        state.reply_cache.discard_shared(key)
        state.reply_cache.put(key, keep_ms, reply)


def with_subjects(state: State, subjects: Iterable[object], replies: Iterable[Reply]) -> Iterable[Reply]:
    """Return the replies in the form in which `store` caches them. No subject may be None."""
    if state.cluster.version < versions.REQUEST_SUBJECTS:
        return replies
    return map(ReplyWithSubject, map(crc32, map(records.encode, subjects)), replies, strict=False)  # type: ignore[arg-type]


def new_keys(state: State, prefix: bytes, ids: list[str]) -> list[bytes] | None:
    """Return the keys under which to cache the replies to these ids, or None if a request may be a retry."""
    found: list[bytes] | None
    if SDK_MARK in " ".join(ids) and state.cluster.version >= versions.SDK_REQUESTS:
        found = _new_sdk_keys(state, prefix, ids)
    else:
        found = [prefix + request_id.encode() for request_id in ids if request_id]
    if found is None or len(set(found)) < len(found) or state.reply_cache.contains_any(found):
        return None
    return found


def _new_sdk_keys(state: State, prefix: bytes, ids: list[str]) -> list[bytes] | None:
    found = []
    for request_id in filter(None, ids):
        call, _, attempt = request_id.rpartition("\0")
        if SDK_MARK not in call:
            call = request_id
        elif attempt != "1" and (attempt != "0" or latest_reply(state, prefix + request_id.encode()) is not None):
            return None
        found.append(prefix + call.encode())
    return found
