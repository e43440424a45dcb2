"""The replicated progress of replays and undos, so that any node can continue one without enqueuing anything twice.

The states of one replay are numbered, and each is the cached reply of a request. So this feature has no table, and the
reply cache gives it both properties that it needs: the first writer of a number wins, and old states expire. The API
defines what a state contains.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final, override

import msgspec

from raftq.queues import keys, message_format, versions
from raftq.queues.command_base import Effect, QueueCommand, Reply, RequestKey, handles
from raftq.queues.features import copy_records, queue_moves
from raftq.queues.features.groups import group_pauses
from raftq.queues.features.queue_export import CopyReads
from raftq.queues.features.replace_keys import ReplaceKeys
from raftq.queues.reads import Reads
from raftq.queues.reply_cache import decode_cached_reply
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: How long a replay is remembered after its last step. Replies that are cached this long have a record of their own.
KEEP_MS: Final = copy_records.KEEP_MS


class SaveReplayState(QueueCommand, tag=90):
    """Store a value under the request id, unless that id has one."""

    since = versions.ARCHIVE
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
    """Queries for copying messages: the progress of replays and undos, and the replace keys of the target."""

    __slots__ = ()

    def next_lost_replace_keys(self, key: str, target: str) -> list[bool]:
        """Return for each message that the next step of a move takes whether the target has its replace key."""
        state = self._state
        targets = self._queue_records(target)
        sources = [queue for queue in self._queue_records(key) if queue_moves.has_work(state, queue)]
        if not sources or not sources[0].with_replace_key or not any(queue.with_replace_key for queue in targets):
            return []
        record = queue_moves.find(state, sources[0])
        stored = CopyReads(state).stored_messages(sources[0], record.next_number if record else 0, 0)
        replace_keys = state.component(ReplaceKeys)
        found: list[bool] = []
        size = 0
        for _, copy in islice(stored, queue_moves.step_messages_max(state.cluster.version)):
            if copy is not None:
                own_key = copy.replace_key
                found.append(own_key is not None and any(replace_keys.has_key(queue, own_key) for queue in targets))
                size += message_format.plain_size(copy.message.data)
            if size >= queue_moves.STEP_BYTES_MAX:
                break
        return found

    def next_paused_groups(self, key: str, target: str) -> list[str]:
        """Return for each message that the next step of a move takes the group that it pauses in the target, or ""."""
        state = self._state
        source = next((queue for queue in self._queue_records(key) if queue_moves.has_work(state, queue)), None)
        is_upgraded = state.cluster.version >= versions.MOVED_GROUP_PAUSES
        if source is None or not is_upgraded or not any(group_pauses.paused_groups(state, source)):
            return []

        targets = self._queue_records(target)

        def is_paused_anew(group: bytes) -> bool:
            is_held = group_pauses.is_held(state, source, group)
            return is_held and not any(group_pauses.is_held(state, queue, group) for queue in targets)

        record = queue_moves.find(state, source) or queue_moves.MoveRecord(target)
        copies = queue_moves.read_next(state, 0, source, record)
        groups = [message_format.group_of(copy.message.data) for copy in copies]
        paused = set(filter(is_paused_anew, dict.fromkeys(groups)))
        return [group.decode() if group in paused else "" for group in groups]

    def queues_with_recent_key(self, key: str, replace_key: str, since_ms: int) -> list[int]:
        """Return the numbers of the queue or partitions whose message with this key was stored since that time."""
        blocks = self._state.blocks
        replace_keys = self._state.component(ReplaceKeys)
        numbers = []
        for queue in self._queue_records(key):
            if replace_keys.has_key(queue, replace_key):
                live = blocks.find_live(*replace_keys.newest_position(queue, replace_key))
                if live is not None and blocks.block_of(queue.number, live).enqueued_at_ms >= since_ms:
                    numbers.append(queue.number)
        return numbers

    def copy_outcomes(self, key: str, identities: Sequence[bytes]) -> list[int | None]:
        """Return for each identity the outcome that the queue would give a further copy, or None if it has got none."""
        queues = self._queue_records(key)
        if not queues:
            return [None] * len(identities)

        owner = copy_records.owner_of(self._state, queues[0])
        return [copy_records.find(self._state, owner, identity) for identity in identities]

    def replay_state(self, replay: str) -> tuple[int, bytes | None]:
        """Return the number and the value of a replay's latest state. The value is None if there is none."""
        prefix = keys.request(0, SaveReplayState.request_tag(), f"{replay}-")
        for key, value in self._state.txn.scan(prefix, prefix + b"\xff", reverse=True):
            cached = decode_cached_reply(value)
            return int(key[len(prefix) :]), _decode_saved(
                cached.reply
            ).value if cached.expires_ms > self._state.cluster.wall_ms else None
        return 0, None
