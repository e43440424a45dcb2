"""Remembers in memory which messages were discarded, because their queue has no dead-letter queue."""

from typing import Final, override

import msgspec

from raftq.queues import message_format
from raftq.queues.expiry import RETENTION
from raftq.queues.records import MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.queues.views.celery_queues import is_celery_queue
from raftq.queues.views.handler_names import handler_of
from raftq.queues.views.trackers.observer import QueueObserver, guarded
from raftq.replication.state_machine import Meta

#: After this long without a discard, the counts of a queue start again.
EPISODE_GAP_MS: Final = 3_600_000
RECENT_MINUTES: Final = 15
_MINUTE_MS: Final = 60_000
_REASON_CHARACTERS_MAX: Final = 200


class QueueDiscards(msgspec.Struct, gc=False):
    since_ms: int = 0
    last_ms: int = 0
    expired: int = 0
    rejected: int = 0
    failed: int = 0
    #: The handler and the error of the latest discarded message.
    handler: str | None = None
    reason: str = ""
    #: True if the latest discarded message was an event or a command of Celery. These are not counted.
    is_celery_queue: bool = False
    #: Number of the expired messages that were dead letters, judging by the last message of each command.
    dead_letters: int = 0

    @property
    def count(self) -> int:
        return self.expired + self.rejected + self.failed


class Discards(QueueObserver[QueueDiscards]):
    def __init__(self, state: State) -> None:
        super().__init__(state, QueueDiscards)
        #: Minute since 1970 -> discarded messages of all queues. The oldest minute is first.
        self._by_minute: dict[int, int] = {}

    @override
    def on_discard(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], reason: str) -> None:
        if ranges:
            self._add(meta.wall_ms, queue, ranges, reason)

    @guarded
    def _add(self, now_ms: int, queue: QueueRecord, ranges: list[MessageRange], reason: str) -> None:
        state = self._state
        last = ranges[-1]
        record = self._record_of(queue.key)
        number = last.first + last.count - 1
        [data] = state.blocks.block_of(queue.number, last).headers(number - last.block, 1)
        record.is_celery_queue = reason == RETENTION and is_celery_queue(state, queue, data)
        if record.is_celery_queue:
            return
        if not record.count or now_ms - record.last_ms >= EPISODE_GAP_MS:
            record.since_ms = now_ms
            record.expired = record.rejected = record.failed = record.dead_letters = 0
        count = sum([item.count for item in ranges])
        error = state.waiting.reasons.find(queue.number, last.priority, number) if last.failures else None
        if reason == RETENTION:
            record.expired += count
            if message_format.extension_of(data).dead is not None:
                record.dead_letters += count
        elif reason.startswith("rejected"):
            record.rejected += count
            error = reason.partition(": ")[2]
        else:
            record.failed += count
        record.last_ms = now_ms
        record.handler = handler_of(message_format.unpack_message(data))
        record.reason = (error or "")[:_REASON_CHARACTERS_MAX]
        minute = now_ms // _MINUTE_MS
        self._by_minute[minute] = self._by_minute.get(minute, 0) + count
        if len(self._by_minute) > RECENT_MINUTES:
            del self._by_minute[next(iter(self._by_minute))]

    def recent_count(self, now_ms: int) -> int:
        return sum(count for minute, count in self._by_minute.items() if minute > now_ms // _MINUTE_MS - RECENT_MINUTES)

    @guarded
    def erase_texts(self, key: str) -> None:
        if (record := self.by_key.get(key)) is not None:
            record.reason = ""
