"""Reference model and table audit for two per-message options: a time to live, and `dedup_until` (unique jobs)."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from raftq.chaos.simulation.reference.queue_state import Message, MessageId, Queue
from raftq.queues import keys, versions
from raftq.queues.dedup import decode_dedup
from raftq.queues.features import unique_jobs
from raftq.queues.features.copied_progress import CopiedProgress
from raftq.queues.features.message_options import consecutive_runs
from raftq.queues.features.message_ttl import EXPIRATION, ExpirationRecord, Expires, decode
from raftq.queues.features.signal_copies import RestoredWait
from raftq.queues.features.unique_jobs import HELD_ID, HELD_PREFIX, PREFIXES
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.replies import Refused
from raftq.replication.state_machine import Tables

# Reference model of the options


@dataclass(eq=False)
class ExpiringMessages:
    """Messages of one command with consecutive sequence numbers, whose time to live ends together."""

    messages: list[Message]
    #: Wall time at which those of the messages that are ready are discarded. None: the time to live has passed, and the
    #: remaining messages are leased or delayed, so no check is due until one of them is ready again.
    check_ms: int | None


@dataclass(eq=False)
class HeldDedupId:
    """A message with a `dedup_until` id, and the wall time of the next check whether that message is gone."""

    message: Message
    check_ms: int
    #: Only for a link: the sequence number that the message had before its first edit.
    first_number: int = 0


class MessageOptions:
    def __init__(self) -> None:
        self._expiring: list[ExpiringMessages] = []
        #: (queue number, dedup id, slot) -> a message with that id. The last one has the slot -1.
        self._held: dict[tuple[int, str, int], HeldDedupId] = {}

    def refusal(self, option: Any) -> Refused | None:
        return Refused("invalid") if isinstance(option, Expires) and option.after_ms < 1 else None

    def attach(self, option: Any, messages: dict[MessageId, Message]) -> None:
        """Apply an option to newly enqueued messages."""
        if isinstance(option, CopiedProgress):
            for message in messages.values():
                message.progress = option.progress
        elif isinstance(option, RestoredWait):
            for message in messages.values():
                message.restored_from = option.source
        elif isinstance(option, Expires):
            for (queue, priority, number), _, count in consecutive_runs(sorted(messages)):
                consecutive = [messages[queue, priority, number + offset] for offset in range(count)]
                self._expiring.append(ExpiringMessages(consecutive, consecutive[0].enqueued_at_ms + option.after_ms))

    def expire_at(self, message: Message, expires_ms: int) -> None:
        self._expiring.append(ExpiringMessages([message], expires_ms))

    def expires_ms(self, message: Message, now_ms: int) -> int | None:
        """Return when the message's time to live ends, but not before `now_ms`. None if it has none."""
        return next((max(entry.check_ms or 0, now_ms) for entry in self._expiring if message in entry.messages), None)

    def after_command(self, queues: Iterable[Queue]) -> None:
        """Called after each command. Schedule a check for expired messages that the command has made ready again."""
        for queue in queues:
            ready = queue.in_state("ready")
            for entry in self._expiring:
                if entry.check_ms is None and not set(entry.messages).isdisjoint(ready):
                    entry.check_ms = queue.now_ms + 1

    def is_overdue(self, queue: Queue, message: Message, version: int) -> bool:
        """Return whether a leased or delayed message has outlived its time to live, so that it must not
        become ready.
        """
        return version >= versions.OVERDUE_MESSAGES and any(
            message in entry.messages and (entry.check_ms is None or entry.check_ms <= queue.now_ms)
            for entry in self._expiring
        )

    def holder(self, queue: Queue, dedup_id: str, version: int) -> Message | None:
        """Return the message that currently holds this `dedup_until` id, or None if the id is free."""
        for slot in range(-1, unique_jobs.EARLIER_HOLDERS_MAX):
            held = self._live(queue, dedup_id, slot)
            if held is None or (held.message.cancelled and version >= versions.CANCELLED_UNIQUE_JOBS):
                continue
            if not (dedup_id.startswith(PREFIXES["leased"]) and held.message.state == "leased"):
                return held.message
        return None

    def _live(self, queue: Queue, dedup_id: str, slot: int) -> HeldDedupId | None:
        held = self._held.get((queue.number, dedup_id, slot))
        return held if held is not None and held.message in queue.messages else None

    def hold(self, queue: Queue, dedup_id: str | None, message: Message, version: int) -> None:
        if dedup_id is None or not dedup_id.startswith(HELD_PREFIX):
            return
        if version >= versions.EARLIER_ID_HOLDERS and (previous := self._live(queue, dedup_id, -1)):
            free = [slot for slot in range(unique_jobs.EARLIER_HOLDERS_MAX) if not self._live(queue, dedup_id, slot)]
            if free:
                self._held[queue.number, dedup_id, free[0]] = previous
        self._held[queue.number, dedup_id, -1] = HeldDedupId(message, queue.now_ms + unique_jobs.CHECK_DELAY_MS)

    def follow_edit(self, queue: Queue, older: Message, copy: Message) -> None:
        """Pass the id of an edited message on to its copy. The links matter only because they have timers."""
        if not any(number == queue.number for number, _, _ in self._held):
            return
        link = self._held.pop((queue.number, f"{unique_jobs.FIRST_LINK}{older.number}", -1), None)
        for held in self._held.values():
            held.message = copy if held.message is older else held.message
        first = older.number if link is None else link.first_number
        check_ms = queue.now_ms + unique_jobs.CHECK_DELAY_MS
        for name in (f"{unique_jobs.COPY_LINK}{first}", f"{unique_jobs.FIRST_LINK}{copy.number}"):
            self._held[queue.number, name, -1] = HeldDedupId(copy, check_ms, first)

    def due(self, queue: Queue) -> Iterator[tuple[Any, ExpiringMessages | HeldDedupId]]:
        """Yield (sort key, record) for each timer of the queue's message options.

        The sort key begins with the due time. Its negative constant only decides the order among timers of different
        kinds that are due at the same time.
        """
        for entry in self._expiring:
            live = [message for message in entry.messages if message in queue.messages]
            if live and entry.check_ms is not None:
                yield (entry.check_ms, -2.7, queue.number, entry.messages[0].sort_key), entry
        for (number, dedup_id, slot), held in self._held.items():
            if number == queue.number:
                suffix = b"" if slot < 0 else unique_jobs.EARLIER + bytes([slot])
                yield (held.check_ms, -2.5, number, dedup_id.encode() + suffix), held

    def check_held_id(self, queue: Queue, held: HeldDedupId) -> int:
        """Delete the `dedup_until` id if the message that reserved it is gone, or else schedule the next check.

        Return the number of deleted ids: 1 or 0.
        """
        if held.message in queue.messages:
            held.check_ms = queue.now_ms + max(queue.now_ms - held.message.enqueued_at_ms, unique_jobs.CHECK_DELAY_MS)
            return 0
        self._held = {key: entry for key, entry in self._held.items() if entry is not held}
        return 1


# Audit of the real state machine's tables


def _records(txn: Tables) -> Iterator[tuple[bytes, ExpirationRecord]]:
    return ((key, decode(value)) for key, value in txn.scan(EXPIRATION, EXPIRATION + b"\xff" * 16))


def expected_timers(txn: Tables) -> Iterator[tuple[int, bytes]]:
    yield from ((record.due_ms, key) for key, record in _records(txn) if record.due_ms is not None)
    yield from ((decode_dedup(value).expires_ms, key) for key, value in txn.scan(HELD_ID, HELD_ID + b"\xff" * 16))


def check(txn: Tables, live: Mapping[int, Iterable[tuple[int, int]]]) -> None:
    """Check the records of message TTLs.

    `live` maps each queue number to the positions of the queue's live messages.
    """
    last = b"", 0
    for key, record in _records(txn):
        queue = keys.queue_of(key)
        priority, first = keys.position_of(key)
        positions = {(priority, first + offset) for offset in range(record.count)}
        overlaps = last[0] == key[:-8] and first < last[1]
        if (
            overlaps
            or (queue in live and len(positions.intersection(live[queue])) != record.live_count)
            or not record.live_count
        ):
            raise_invariant_broken(f"{record} at {priority}-{first} of queue {queue}")
        last = key[:-8], first + record.count
