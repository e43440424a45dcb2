"""An index of `Recorder.messages`, so that neither a request nor a pass of the worker visits every earlier message.

A test may change that list in any way, and the index is then rebuilt. Published messages appear as their copies.
"""

import threading
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import NamedTuple

from raftq.testing.recorded_message import RecordedMessage
from raftq.testing.simulated_topics import SimulatedTopics


class Entry(NamedTuple):
    #: The index in the list. The copies of a published message share theirs.
    position: int
    message: RecordedMessage


class MessageIndex:
    """Call `update` before a lookup. Any thread may use the index.

    due_seconds_of: returns the simulated time at which a message's delay ends, or None if the message has completed.
    """

    def __init__(self, topics: SimulatedTopics, due_seconds_of: Callable[[RecordedMessage], float | None]) -> None:
        self._topics = topics
        self._due_seconds_of = due_seconds_of
        self._lock = threading.RLock()
        self._clear()

    def _clear(self) -> None:
        #: A copy of the list.
        self._indexed: list[RecordedMessage] = []
        #: The other fields refer to an entry by its number, which is its index here.
        self._entries: list[Entry] = []
        self._number_by_id: dict[str, int] = {}
        self._by_key: defaultdict[tuple[str, str], list[RecordedMessage]] = defaultdict(list)
        self._taken_count = 0
        #: Sorted: the numbers of the messages that were neither completed nor delayed when a pass last met them.
        self._active: list[int] = []
        #: Sorted: the due time and the number of each delayed message. An item may be outdated.
        self._delayed: list[tuple[float, int]] = []

    def update(self, messages: list[RecordedMessage]) -> None:
        with self._lock:
            self._add_appended(messages)
            if self._indexed != messages:  # fast, since identical items are not compared
                self._clear()
                self._add_appended(messages)

    def _add_appended(self, messages: list[RecordedMessage]) -> None:
        """Unlike `update`, this notices only those other changes that move the last indexed message."""
        count = len(self._indexed)
        if count and messages[count - 1 : count] != self._indexed[-1:]:
            self._clear()

        first = len(self._indexed)
        self._indexed += messages[first:]
        for position, message in self._topics.with_copies(self._indexed, first):
            self._active.append(len(self._entries))
            self._number_by_id[message.id] = len(self._entries)
            self._entries.append(Entry(position, message))
            for option in "dedup_id", "replace_key":
                if (key := getattr(message, option)) is not None:
                    self._by_key[option, key].append(message)

    def find(self, message_id: str) -> RecordedMessage | None:
        with self._lock:
            number = self._number_by_id.get(message_id)
            return None if number is None else self._entries[number].message

    def with_key(self, option: str, key: str) -> list[RecordedMessage]:
        """Return the messages with this `dedup_id` or `replace_key`, in all queues."""
        return self._by_key.get((option, key), [])

    def take_new(self) -> list[RecordedMessage]:
        """Return the messages that this method has not returned since the index was last rebuilt."""
        with self._lock:
            new = self._entries[self._taken_count :]
            self._taken_count = len(self._entries)
            return [entry.message for entry in new]

    def due(self, messages: list[RecordedMessage], now_seconds: float, start: int = 0) -> Iterator[Entry]:
        """Yield the unfinished messages whose delay has ended, from the position `start` on. The list may grow."""
        with self._lock:
            self._add_appended(messages)
            while self._delayed and self._delayed[0][0] <= now_seconds:
                self._activate(self._delayed.pop(0)[1])
            number = bisect_left(self._entries, start, key=lambda entry: entry.position)

        while (found := self._next_due(messages, now_seconds, number)) is not None:
            number, entry = found
            yield entry
            number += 1

    def _next_due(self, messages: list[RecordedMessage], now_seconds: float, first: int) -> tuple[int, Entry] | None:
        """Later passes skip the completed and delayed messages that this search meets."""
        with self._lock:
            self._add_appended(messages)
            at = bisect_left(self._active, first)
            while at < len(self._active):
                number = self._active[at]
                due_seconds = self._due_seconds_of(self._entries[number].message)
                if due_seconds is not None and due_seconds <= now_seconds:
                    return number, self._entries[number]

                del self._active[at]
                if due_seconds is not None:
                    insort(self._delayed, (due_seconds, number))
            return None

    def delayed(self) -> Iterator[tuple[float, RecordedMessage]]:
        """Yield the messages that a pass has found delayed, with their due times of then, the earliest first."""
        entries = self._entries
        return ((due_seconds, entries[number].message) for due_seconds, number in self._delayed)

    def on_new_due_time(self, message_id: str) -> None:
        """Call this after changing the due time of a waiting message, so that a pass looks at the message again."""
        with self._lock:
            if (number := self._number_by_id.get(message_id)) is not None:
                self._activate(number)

    def _activate(self, number: int) -> None:
        at = bisect_left(self._active, number)
        if self._active[at : at + 1] != [number]:
            self._active.insert(at, number)
