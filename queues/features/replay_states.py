"""The replicated progress of replays and undos, so that any node can continue one without enqueuing anything twice.

The states of one replay are numbered, and each is the cached reply of a request. So this feature has no table, and the
reply cache gives it both properties that it needs: the first writer of a number wins, and old states expire. The API
defines what a state contains.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftq.queues import keys
from raftq.queues.command_base import Effect, QueueCommand, Reply, RequestKey, handles
from raftq.queues.features.archive_options import ARCHIVE_VERSION
from raftq.queues.features.replace_keys import ReplaceKeys
from raftq.queues.reads import Reads
from raftq.queues.reply_cache import decode_cached_reply
from raftq.queues.state import State
from raftq.queues.typing_compat import override
from raftq.replication.state_machine import Meta

#: How long a replay is remembered after its last step. Replies that are cached this long have a record of their own.
KEEP_MS: Final = 7 * 86_400_000


class SaveReplayState(QueueCommand, tag=90):
    """Store a value under the request id, unless that id has one."""

    since = ARCHIVE_VERSION
    feature_name = "Replays and undos"
    request: RequestKey
    value: bytes

    @classmethod
    def numbered(cls, replay: str, number: int, value: bytes) -> SaveReplayState:
        return cls(RequestKey(f"{replay}-{number:012}", KEEP_MS), value)

    @override
    def needs_disk_space(self) -> bool:
        return True

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        """Use the queue number 0, which no queue has, because an undo begins before its queue exists."""
        return 0, self.request.id


class ReplayStateSaved(Reply, tag=90):
    value: bytes
    #: True if the id had a value already. `value` is that earlier value.
    repeated: bool = False


_decode_saved = msgspec.msgpack.Decoder(ReplayStateSaved).decode


@handles(SaveReplayState, weight=2)
def save(_state: State, _meta: Meta, command: SaveReplayState) -> tuple[ReplayStateSaved, list[Effect]]:
    return ReplayStateSaved(command.value), []


class ReplayReads(Reads):
    """Queries about the progress of replays and undos."""

    __slots__ = ()

    def has_replace_key(self, key: str, replace_key: str) -> bool:
        """Return whether a message with this replace key would replace one in the queue, or in any partition of it."""
        replace_keys = self._state.component(ReplaceKeys)
        return any(replace_keys.has_key(queue, replace_key) for queue in self._queue_records(key))

    def replay_state(self, replay: str) -> tuple[int, bytes | None]:
        """Return the number and the value of a replay's latest state. The value is None if there is none."""
        prefix = keys.request(0, SaveReplayState.request_tag(), f"{replay}-")
        for key, value in self._state.txn.scan(prefix, prefix + b"\xff", reverse=True):
            cached = decode_cached_reply(value)
            return int(key[len(prefix) :]), _decode_saved(
                cached.reply
            ).value if cached.expires_ms > self._state.cluster.wall_ms else None
        return 0, None
