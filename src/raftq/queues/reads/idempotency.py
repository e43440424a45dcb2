"""Read-only queries about repeated work: whether a request is a retry, and when a duplicate was first enqueued."""

from collections.abc import Iterator
from itertools import islice

from raftq.queues import dedup, keys, repeated_requests
from raftq.queues.command_base import QueueCommand, decode_reply
from raftq.queues.enqueue import Enqueue, Enqueued
from raftq.queues.reads.peek import PeekReads
from raftq.queues.reply_cache import decode_cached_reply


class IdempotencyReads(PeekReads):
    """Queries about the reply cache and dedup ids."""

    __slots__ = ()

    def has_cached_reply(self, command: QueueCommand) -> bool:
        """Return whether the reply cache has a reply for the command's request id. That reply may have expired."""
        key = repeated_requests.request_key(self._state, command)
        return key is not None and repeated_requests.find(self._state, key) is not None

    def cached_enqueues(self, key: str, prefix: str, limit: int) -> Iterator[tuple[str, Enqueued]]:
        """Yield the request ids with this prefix and their replies, up to `limit` for each type of enqueue.

        Only a reply that is cached for longer than `reply_cache.SHARED_MS_MAX` is found.
        """
        if (number := self._ids_number(key)) is None:
            return
        kinds: list[type[Enqueue]] = [Enqueue, *Enqueue.__subclasses__()]
        for tag in sorted({kind.request_tag() for kind in kinds}):
            start = len(keys.request(number, tag, ""))
            first = keys.request(number, tag, prefix)
            for request, value in islice(self._state.txn.scan(first, first + b"\xff"), limit):
                cached = decode_cached_reply(value)
                reply = decode_reply(cached.reply)
                if cached.expires_ms > self._state.cluster.wall_ms and isinstance(reply, Enqueued):
                    yield request[start:].decode(), reply

    def enqueued_before_ms(self, command: Enqueue, position: tuple[int, int, int], dedup_id: str | None) -> int | None:
        """Return the wall time at which an earlier command enqueued the message that `command` would enqueue again.

        If the message is gone, the time is derived from the record of its dedup id or its cached reply. Return None if
        that record is gone too. `position` is the message's (queue number, priority, sequence number).
        """
        queue = self._state.queues.peek_number(position[0])
        found = None if queue is None else self.message(queue.key, *position[1:])
        if found is not None:
            return found.enqueued_at_ms
        number = self._ids_number(command.queue)
        settings = self.settings(command.queue)
        if number is None or settings is None:
            return None
        if dedup_id is not None:
            value = self._state.txn.get(keys.dedup(number, dedup_id))
            return None if value is None else dedup.decode_dedup(value).expires_ms - settings.dedup_window_ms
        if command.request is None:
            return None
        first = repeated_requests.latest_reply(
            self._state, keys.request(number, Enqueue.request_tag(), command.request.id)
        )
        return None if first is None else first.expires_ms - command.request.keep_ms

    def _ids_number(self, key: str) -> int | None:
        """Return the queue number under which the queue's dedup ids and cached replies are stored."""
        queues = self._queue_records(key)
        name = self._state.partitioned.get(key)
        if not queues:
            return None
        return queues[0].ids_number if name is None else name.number
