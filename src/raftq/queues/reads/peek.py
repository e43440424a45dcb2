"""Looks up single messages, and pages through the messages of a queue in any state, without leasing them.

A page of messages reads little more than it returns.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Literal

from raftq.queues import keys, message_format
from raftq.queues.reads import peeked_message
from raftq.queues.reads.base import PAGE_BYTES_MAX
from raftq.queues.reads.deliveries import read_delivery
from raftq.queues.reads.leased_messages import LeasedMessage, LeaseReads
from raftq.queues.reads.peeked_message import MessageState, PeekedMessage
from raftq.queues.reads.ready_and_delayed import WaitingMessage, WaitingReads
from raftq.queues.records import MessagePosition, QueueRecord

#: Special cursor for pages of messages in any state: start after the newest message.
END = "end"
#: Number of messages that `peek_delayed` examines in one call. It skips a message without reading its content.
_DELAYED_EXAMINED_MAX = 500


class PeekReads(WaitingReads, LeaseReads):
    """Queries about messages in any state."""

    __slots__ = ()

    def peek(
        self,
        key: str,
        state: MessageState | Literal["any"],
        limit: int,
        cursor: str | None = None,
        bytes_max: int = PAGE_BYTES_MAX,
    ) -> tuple[list[PeekedMessage], str | None]:
        """Return a page of messages in that state, without leasing them, and the cursor of the next page.

        Ready and delayed messages are sorted by position, and leased messages by lease. A page ends once it reaches
        `bytes_max`, and a page of leased messages may be empty although more follow. Messages in "any" state are in
        enqueue order; their cursor is never None, so that later messages can be read from it. Raises KeyError for an
        unknown queue, and ValueError for an invalid cursor.
        """
        queue = self._state.queues.get(key)
        if queue is None:
            raise KeyError(key)
        if state == "any":
            return self._any_page(queue, limit, cursor, bytes_max)
        if state == "leased":
            held, cursor = self.leased(key, limit, cursor, bytes_max)
            return [leased.message for leased in held], cursor
        priority, number = _parse_cursor(cursor, (keys.PRIORITY_MAX, 0))
        if priority > keys.PRIORITY_MAX:
            raise ValueError(f"invalid cursor: {cursor}")
        messages = self._delayed if state == "delayed" else self._ready
        return _page(messages(queue, priority, number), limit, bytes_max)

    def peek_newest(
        self, key: str, limit: int, cursor: str | None = None, bytes_max: int = PAGE_BYTES_MAX
    ) -> tuple[list[PeekedMessage], str | None]:
        """Return a page of messages in any state, the newest first, and the cursor of the older messages or None.

        Raises the same errors as `peek`.
        """
        queue = self._state.queues.get(key)
        if queue is None:
            raise KeyError(key)
        queue_number, start = _parse_cursor(cursor, (queue.number, queue.next_number))
        if queue_number != queue.number:  # a purge has removed the older messages
            return [], None
        count = size = 0
        next_cursor = None
        for number, message_bytes in self._state.blocks.live_below(queue.number, start):
            if count >= limit or size >= bytes_max:
                next_cursor = f"{queue.number}-{start}"
                break
            start = number
            count += 1
            size += message_bytes
        return list(islice(self._live_messages(queue, start), count))[::-1], next_cursor

    def peek_delayed(
        self, key: str, limit: int, cursor: str | None = None, *, retries: bool
    ) -> tuple[list[PeekedMessage], str | None]:
        """Return a page of delayed messages like `peek`: either those that were delivered before, or the others.

        The page may be empty although more messages follow. Raises the same errors as `peek`.
        """
        queue = self._state.queues.get(key)
        if queue is None:
            raise KeyError(key)
        priority, number = _parse_cursor(cursor, (keys.PRIORITY_MAX, 0))
        if priority > keys.PRIORITY_MAX:
            raise ValueError(f"invalid cursor: {cursor}")
        messages = self._delayed(queue, priority, number)
        examined = islice(messages, _DELAYED_EXAMINED_MAX)
        wanted = (message for message in examined if (message.source.message_range.deliveries > 0) == retries)
        found, cursor = _page(wanted, limit, PAGE_BYTES_MAX)
        if cursor is None and (following := next(messages, None)) is not None:
            cursor = f"{following.priority}-{following.number}"
        return found, cursor

    def leased(
        self, key: str, limit: int, cursor: str | None = None, bytes_max: int = PAGE_BYTES_MAX
    ) -> tuple[list[LeasedMessage], str | None]:
        """Return a page of leased messages like `peek`, each with its lease id and slot.

        Raises the same errors as `peek`.
        """
        queue = self._state.queues.get(key)
        if queue is None:
            raise KeyError(key)
        return self._leased_page(queue, limit, bytes_max, *_parse_cursor(cursor, (0, 0)))

    def message(self, key: str, priority: int, number: int) -> PeekedMessage | None:
        """Return one live message, or None."""
        return self.search(key, priority, number)[0]

    def search(
        self, key: str, priority: int, number: int, below: int = keys.NUMBER_MAX, above: int = 0
    ) -> tuple[PeekedMessage | None, int | None]:
        """Search for one live message, and return (message or None, continuation).

        One call scans a limited number of leases. If an older lease may hold the message, the continuation is the id of
        the last lease scanned: pass it as `below` to search on. Leases with ids up to `above` are not scanned.
        """
        queue = self._state.queues.get(key)
        if queue is None or not 0 <= priority <= keys.PRIORITY_MAX or not 0 < number < keys.NUMBER_MAX:
            return None, None
        found = self.waiting(queue, priority, number)
        if found is not None:
            return found.read(), None
        return self._leased_message(queue, priority, number, below, above)

    def is_live(self, position: MessagePosition) -> bool:
        """Return whether the message is still in its queue, in any state."""
        return self.key_of(position[0]) is not None and self._state.blocks.find_live(*position) is not None

    def state_of(self, position: MessagePosition) -> MessageState | None:
        """Return the state of a message without reading its content, or None if it is not in its queue."""
        queue = self._state.queues.by_number(position[0])
        if queue is None or not self.is_live(position):
            return None
        found = self.waiting(queue, *position[1:])
        return "leased" if found is None else found.source.state

    def record_bytes(self, position: MessagePosition) -> int:
        """Return the size of the record that stores this message and its neighbors, or 0 if the message
        does not exist.
        """
        message_range = None if self.key_of(position[0]) is None else self._state.blocks.find_live(*position)
        return 0 if message_range is None else message_range.bytes

    def _any_page(
        self, queue: QueueRecord, limit: int, cursor: str | None, bytes_max: int
    ) -> tuple[list[PeekedMessage], str]:
        """Return a page of messages in any state, and the cursor of the next page.

        A cursor is "<queue number>-<sequence number of the next message>". A purge changes the queue number, so a
        cursor from before a purge starts again at the first message.
        """
        found: list[PeekedMessage] = []
        size = 0
        if cursor != END:
            queue_number, number = _parse_cursor(cursor, (0, 0))
            for message in self._live_messages(queue, number if queue_number == queue.number else 0):
                found.append(message)
                size += message_format.plain_size(message.data)
                # stop without reading the next message, which may be large
                if len(found) >= limit or size >= bytes_max:
                    return found, f"{queue.number}-{message.number + 1}"
        return found, f"{queue.number}-{queue.next_number}"

    def _live_messages(self, queue: QueueRecord, number: int) -> Iterator[PeekedMessage]:
        """Yield all live messages from sequence number `number` on.

        A message that is neither ready nor delayed is reported as leased.
        """
        priorities = sorted(self._state.blocks.priorities(queue.number))
        heads = {head.priority: head.number for head in queue.heads}
        waiting = [messages for head in queue.heads for messages in self._outside_main_list(queue, head, number)]
        waiting += [self._delayed(queue, priority, number, priority) for priority in priorities]
        unread = merge(*waiting, key=itemgetter(0))
        found = next(unread, None)
        for live, message_range in self._state.blocks.live_from(queue.number, priorities, number):
            if found is not None and found.number == live:
                yield found.read()
                found = next(unread, None)
            elif not message_range.in_side_table and live >= heads.get(message_range.priority, keys.NUMBER_MAX):
                yield peeked_message.from_delivery(
                    read_delivery(self._state, queue.number, message_range, live), "ready"
                )
            else:
                yield self._leased_without_lease(queue, message_range, live)


def _page(messages: Iterator[WaitingMessage], limit: int, bytes_max: int) -> tuple[list[PeekedMessage], str | None]:
    """Return up to `limit` messages, fewer if they are large, and the cursor of the next message."""
    found: list[PeekedMessage] = []
    size = 0
    for message in messages:
        if len(found) >= limit or size >= bytes_max:
            return found, f"{message.priority}-{message.number}"
        found.append(message.read())
        size += message_format.plain_size(found[-1].data)
    return found, None


def _parse_cursor(cursor: str | None, start: tuple[int, int]) -> tuple[int, int]:
    """Return the two numbers of a cursor, or `start` if the cursor is None. Raises ValueError for an invalid cursor."""
    if cursor is None:
        return start
    first, dash, second = cursor.partition("-")
    if not (dash and first.isascii() and first.isdigit() and second.isascii() and second.isdigit()):
        raise ValueError(f"invalid cursor: {cursor}")
    position = int(first), int(second)
    if max(position) >= keys.NUMBER_MAX:
        raise ValueError(f"invalid cursor: {cursor}")
    return position
