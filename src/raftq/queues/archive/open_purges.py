"""Remembers the purges whose leftovers are still in the tables, so that the recorder knows where each belongs.

A purge is forgotten once a checkpoint includes its end. Until then, the node may go back to a state before that end.
An undo does not use this memory: it finds its purge in the files.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec.structs import replace

from raftq.queues.archive.records import Cleared

#: A deletion of 100,000 queues has at most this many queue numbers whose leftovers are still being removed.
PURGES_MAX: Final = 200_000

#: The queue key and the first event of a purge. To save memory, it has its definition only if it omits signals.
Purge = tuple[str, Cleared]


class OpenPurges:
    def __init__(self, read_events: Callable[[], Iterable[Purge]]) -> None:
        """`read_events` returns all archived events, the oldest first."""
        self._read_events: Callable[[], Iterable[Purge]] | None = read_events
        #: Queue number -> the purge that ended that number. None: its leftovers are ignored. A deletion is also listed
        #: under the negated `ids_number` for its dedup ids, since a purge may have that number.
        self.by_number: dict[int, Purge | None] = {}
        #: The purges that have ended since the latest checkpoint began, and those whose end that checkpoint includes.
        self._ended: dict[int, Purge | None] = {}
        self._checkpointed: dict[int, Purge | None] = {}

    def begin(self, numbers: Iterable[int], purge: Purge | None) -> None:
        self.by_number.update(dict.fromkeys(numbers, purge))
        if len(self.by_number) > PURGES_MAX:
            self.by_number = dict(list(self.by_number.items())[PURGES_MAX // 2 :])

    def end(self, number: int) -> None:
        """Called when the last leftover with this queue number is removed."""
        for key in (number, -number):
            if key in self.by_number:
                self._ended[key] = self.by_number.pop(key)

    def before_checkpoint(self) -> None:
        """Called when a checkpoint begins, and so the previous one is on disk."""
        self._checkpointed = self._ended
        self._ended = {}

    def resume(self, numbers: Collection[int], index: int) -> None:
        """Continue with tables at the log entry `index`, in which these queue numbers have leftovers."""
        known = self._checkpointed | self._ended | self.by_number
        self.by_number = {key: purge for key, purge in known.items() if abs(key) in numbers}
        self._checkpointed = {}
        self._ended = {}
        read_events = self._read_events
        self._read_events = None  # only a new process knows less than the files
        for queue, event in read_events() if read_events and numbers else ():
            if event.index > index:
                continue
            if event.queue is None:
                self.by_number.pop(event.queue_number, None)
                continue
            keys = [event.queue_number, *([-event.queue.ids_number] if event.kind == "queue-deleted" else [])]
            purge = queue, replace(event, queue=None, definition=event.definition if event.omits_signals else None)
            self.begin([key for key in keys if abs(key) in numbers], purge)
