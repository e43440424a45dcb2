"""Keeps the index of a purged queue in memory between the steps of its undo, because building it reads the whole purge.

The archive has the messages in the order of the tables, and their delays, chains and keys in separate records. The
index is the queue rebuilt from these records, with messages that have only their group key. Each step reads the
content of its own page from the archive.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate, dropwhile, groupby, islice
from operator import attrgetter
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from raftq.api.archive.reader import ArchiveReader, Purge
from raftq.api.repairs import queue_copy
from raftq.api.request.shared_state import SharedState
from raftq.queues import message_format, records
from raftq.queues.archive.queries import Position
from raftq.queues.archive.records import Leftover, Messages
from raftq.queues.blocks import Block, encode_block
from raftq.queues.features.queue_export import MessageCopy
from raftq.queues.features.replace_keys import REPLACE_KEY, FirstEnqueue, decode_key
from raftq.queues.views.view import View

#: A request waits this long for the rebuild, which goes on in the background afterwards. After 2 seconds, a client
#: would warn of a silent node.
_WAIT_SECONDS: Final = 1.5
#: A rebuilt queue is dropped when no step has used it for this long.
_IDLE_SECONDS: Final = 120.0
#: Number of messages that are added to the index before other tasks get a turn.
_STEP_MESSAGES: Final = 500


def position_of(copy: MessageCopy) -> tuple[int, int]:
    """Return the key by which the messages of a rebuilt queue are ordered."""
    return copy.partition or 0, copy.message.number


class _BlockPlace(NamedTuple):
    """Where a block of messages is in the archive."""

    #: Queue number and sequence number of its first message.
    first: tuple[int, int]
    #: Counts the blocks of the purge in the order of the archive.
    ordinal: int
    position: Position
    #: The size of its messages, on average.
    message_bytes: int


class SignalProgress(NamedTuple):
    """How far this node has copied the signals of an undo.

    It is not saved with the run, where no erasure would reach the name. Another node starts again, which is harmless.
    """

    report: queue_copy.CopyReport
    #: Number of copied signals from the archive, and the last copied name of the live queue.
    archived: int = 0
    last_live_name: str = ""


class PurgedQueue:
    """A purged queue, whose messages are read once from `after` on. Create it in a thread."""

    def __init__(
        self,
        reader: ArchiveReader,
        purge: Purge,
        remains: list[Messages | Leftover],
        places: list[_BlockPlace],
        after: tuple[int, int],
    ) -> None:
        self._places = sorted(places)
        self._keys = {
            decode_key(item.value)[0] for item in remains if isinstance(item, Leftover) and item.key[:1] == REPLACE_KEY
        }
        #: Replace key of the purge -> (partition, clock) -> the newest message with that key that has finished since.
        self._finished: dict[str, dict[tuple[int | None, int | str], FirstEnqueue]] = {}
        self._finished_index = purge.events[0].index
        #: Number of the purge's messages that the archive lacks.
        self.missing = purge.messages - sum(
            item.count - records.decode_bits(item.removed).bit_count() for item in remains if isinstance(item, Messages)
        )
        #: True if a gap may also hide delays, chains or cancellations of the other messages.
        self.has_gap = reader.has_gap(purge.events[0].index, purge.last_index)
        self.source = reader.rebuild(purge, remains, is_complete=not (self.has_gap or self.missing))
        #: By the `start_index` of the run, and the number of the target.
        self.signal_progress: dict[tuple[int, int], SignalProgress] = {}
        #: The groups that this node has paused, by the `start_index` of the run and the `created_index` of the target.
        self.paused_groups: dict[tuple[int, int], set[str]] = {}
        messages: Iterator[MessageCopy] = self.source.messages if remains else iter(())
        self._messages = dropwhile(lambda copy: position_of(copy) <= after, messages)
        self._after = after
        self._buffer = list(islice(self._messages, queue_copy.PAGE_MESSAGES))

    def read(self, after: tuple[int, int]) -> list[MessageCopy] | None:
        """Return the next messages after a position, without content. None if the last call was not near it."""
        if after != self._after and not any(position_of(copy) == after for copy in self._buffer):
            return None
        kept = [copy for copy in self._buffer if position_of(copy) > after]
        self._buffer = [*kept, *islice(self._messages, queue_copy.PAGE_MESSAGES - len(kept))]
        self._after = after
        return self._buffer

    async def update_finished_keys(self, reader: ArchiveReader) -> None:
        if self._keys and self._finished_index < reader.whole.last:
            async for key, partition, first in reader.finished_keys(self._finished_index):
                if key in self._keys:
                    times = self._finished.setdefault(key, {})
                    if times.setdefault((partition, first.clock), first).is_before(first):
                        times[partition, first.clock] = first
            self._finished_index = reader.whole.last

    def has_successor(self, view: View, copy: MessageCopy, first: FirstEnqueue, *, counts_live: bool) -> bool:
        """Return whether a strictly newer message with the copy's key has finished in the purged queue. With
        `counts_live`, it may also still be there.

        A key replaces only within its partition, unless the queue was created again with other partitions.
        """
        if copy.replace_key is None:
            return False
        info = self.source.info
        others = [(partition, other) for (partition, _), other in self._finished.get(copy.replace_key, {}).items()]
        if counts_live:
            others += view.first_enqueues(info.key, copy.replace_key).items()
        if copy.partition is not None and view.partitions(info.key) in (None, info.partitions):
            others = [(partition, other) for partition, other in others if partition in (None, copy.partition)]
        return any(first.is_before(other) for _, other in others)

    def _place_of(self, copy: MessageCopy) -> _BlockPlace:
        wanted = copy.queue_number, copy.message.number
        return self._places[bisect_right(self._places, wanted, key=attrgetter("first")) - 1]

    def about_one_page(self, copies: list[MessageCopy]) -> list[MessageCopy]:
        """Return the first of these messages, whose content has about the size of a page."""
        sizes = accumulate([self._place_of(copy).message_bytes for copy in copies], initial=0)
        return [copy for copy, size in zip(copies, sizes, strict=False) if size < queue_copy.PAGE_BYTES]

    async def with_content(self, reader: ArchiveReader, copies: list[MessageCopy]) -> list[MessageCopy] | None:
        """Read the content of these messages. Return None if the archive has lost some of it meanwhile."""
        places = [self._place_of(copy) for copy in copies]
        blocks: dict[tuple[int, int], Block] = {}
        in_order = sorted(set(places), key=attrgetter("ordinal"))
        for _, run in groupby(enumerate(in_order), lambda pair: pair[1].ordinal - pair[0]):
            positions = [place.position for _, place in run]
            for record in await reader.purged_blocks(positions[0], positions[-1]):
                blocks[record.queue_number, record.first] = Block(record.block)
        if any(place.first not in blocks for place in places):
            return None
        found = []
        for copy, place in zip(copies, places, strict=True):
            [data] = blocks[place.first].messages(copy.message.number - place.first[1], 1)
            if (signal := message_format.extension_of(copy.message.data).signal) is not None:
                data = message_format.with_signal(data, signal)
            found.append(copy._replace(message=copy.message._replace(data=data)))
        return found


class PurgeCache:
    def __init__(self) -> None:
        self._tasks: dict[int, asyncio.Task[PurgedQueue]] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}

    async def get(self, reader: ArchiveReader, purge: Purge, after: tuple[int, int]) -> PurgedQueue | None:
        """Return the rebuilt queue, or None if that takes longer. `after` counts only if the rebuild starts now."""
        number = purge.events[0].purge_id
        if number not in self._tasks:
            self._tasks[number] = asyncio.create_task(load(reader, purge, after))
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


def _without_content(block: Block) -> bytes:
    """Keep only what the rebuild needs: the group keys, and the name of a signal that may have reached the message."""
    if block.count == 1 and (data := block.messages(0, 1)[0]):  # a waiting message has a block of its own
        wait = message_format.Extension(wait_for=message_format.extension_of(data).awaited_name)
        messages = [message_format.pack_message(b"", group=message_format.group_of(data), extension=wait)]
    else:
        messages = [message_format.pack_message(b"", group=group) for group in block.groups()]
    return encode_block(block.enqueued_at_ms, message_format.pack(messages))


async def load(reader: ArchiveReader, purge: Purge, after: tuple[int, int]) -> PurgedQueue:
    """Rebuild a purged queue, without the cache."""
    remains: list[Messages | Leftover] = []
    places: list[_BlockPlace] = []
    unyielded = 0
    if purge.events[0].keeps == "all":
        async for position, record in reader.remains(purge):
            if isinstance(record, Messages):
                block = Block(record.block)
                first = (record.queue_number, record.first)
                places.append(_BlockPlace(first, len(places), position, block.bytes // block.count))
                record.block = _without_content(block)
                if (unyielded := unyielded + block.count) > _STEP_MESSAGES:
                    unyielded = 0
                    await asyncio.sleep(0)
            remains.append(record)
    queue = await asyncio.to_thread(PurgedQueue, reader, purge, remains, places, after)
    await queue.update_finished_keys(reader)
    return queue


_CACHES: Final = WeakKeyDictionary[SharedState, PurgeCache]()


def cache_of(shared: SharedState) -> PurgeCache:
    return _CACHES.setdefault(shared, PurgeCache())
