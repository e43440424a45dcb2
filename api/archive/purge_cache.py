"""Keeps a rebuilt purged queue in memory between the steps of its undo, because rebuilding reads the whole purge."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import dropwhile, islice
from typing import Final
from weakref import WeakKeyDictionary

from raftq.api import queue_copy
from raftq.api.archive.reader import ArchiveReader, Purge
from raftq.api.request.shared_state import SharedState
from raftq.queues import records
from raftq.queues.archive.records import Leftover, Messages
from raftq.queues.features.queue_export import MessageCopy

#: A request waits this long for the rebuild, which goes on in the background afterwards.
_WAIT_SECONDS: Final = 2.0
#: A rebuilt queue is dropped when no step has used it for this long.
_IDLE_SECONDS: Final = 120.0


def position_of(copy: MessageCopy) -> tuple[int, int]:
    """Return the key by which the messages of a rebuilt queue are ordered."""
    return copy.partition or 0, copy.message.number


class PurgedQueue:
    """A purged queue, whose messages are read once from `after` on. Create it in a thread."""

    def __init__(
        self, reader: ArchiveReader, purge: Purge, remains: list[Messages | Leftover], after: tuple[int, int]
    ) -> None:
        self.source = reader.rebuild(purge, remains)
        #: Number of the purge's messages that the archive lacks.
        self.missing = purge.messages - sum(
            item.count - records.decode_bits(item.removed).bit_count() for item in remains if isinstance(item, Messages)
        )
        #: True if a gap may also hide delays, chains or cancellations of the other messages.
        self.has_gap = False
        messages: Iterator[MessageCopy] = self.source.messages if remains else iter(())
        self._messages = dropwhile(lambda copy: position_of(copy) <= after, messages)
        self._after, self._buffer = after, list(islice(self._messages, queue_copy.PAGE_MESSAGES))

    def read(self, after: tuple[int, int]) -> list[MessageCopy] | None:
        """Return the next messages after a position, or None if the position is not near that of the last call."""
        if after != self._after and not any(position_of(copy) == after for copy in self._buffer):
            return None
        kept = [copy for copy in self._buffer if position_of(copy) > after]
        self._after, self._buffer = after, [*kept, *islice(self._messages, queue_copy.PAGE_MESSAGES - len(kept))]
        return self._buffer


class PurgeCache:
    def __init__(self) -> None:
        self._tasks: dict[int, asyncio.Task[PurgedQueue]] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}

    async def get(self, reader: ArchiveReader, purge: Purge, after: tuple[int, int]) -> PurgedQueue | None:
        """Return the rebuilt queue, or None if that takes longer. `after` counts only if the rebuild starts now."""
        number = purge.events[0].purge_id
        if number not in self._tasks:
            self._tasks[number] = asyncio.create_task(_load(reader, purge, after))
        task = self._tasks[number]
        if number in self._timers:
            self._timers[number].cancel()
        self._timers[number] = asyncio.get_running_loop().call_later(_IDLE_SECONDS, self.drop, number)
        await asyncio.wait([task], timeout=_WAIT_SECONDS)
        if not task.done() or task.cancelled():
            return None
        if task.exception() is not None:
            self.drop(number)
        return task.result()

    def drop(self, purge_id: int) -> None:
        if purge_id in self._tasks:
            self._tasks.pop(purge_id).cancel()
            self._timers.pop(purge_id).cancel()


async def _load(reader: ArchiveReader, purge: Purge, after: tuple[int, int]) -> PurgedQueue:
    remains = await reader.remains(purge) if purge.events[0].keeps == "all" else []
    queue = await asyncio.to_thread(PurgedQueue, reader, purge, remains, after)
    queue.has_gap = reader.has_gap(purge.events[0].index, purge.last_index)
    return queue


_CACHES: Final = WeakKeyDictionary[SharedState, PurgeCache]()


def cache_of(shared: SharedState) -> PurgeCache:
    return _CACHES.setdefault(shared, PurgeCache())
