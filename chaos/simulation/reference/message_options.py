"""Options that few messages have: what the model knows of them, and the check of their tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from raftq.chaos.simulation.reference.queue_state import Message, MessageId, Queue
from raftq.queues import keys
from raftq.queues.dedup import decode_dedup
from raftq.queues.features import unique_jobs
from raftq.queues.features.message_options import consecutive_runs
from raftq.queues.features.message_ttl import EXPIRATION, OVERDUE_VERSION, ExpirationRecord, Expires, decode
from raftq.queues.features.unique_jobs import HELD_ID, HELD_PREFIX, PREFIXES
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.replies import Refused
from raftq.replication.state_machine import Tables

# The model


@dataclass(eq=False)
class ExpiringMessages:
    """New messages of one command with consecutive numbers, which expire together."""

    messages: list[Message]
    #: When to look for ready ones. None: when one of them is ready again.
    check_ms: int | None


@dataclass(eq=False)
class HeldDedupId:
    """The last message with an id, and when to look whether it is gone."""

    message: Message
    check_ms: int


class MessageOptions:
    def __init__(self) -> None:
        self._expiring: list[ExpiringMessages] = []
        #: Number of the queue and dedup id -> its last message.
        self._held: dict[tuple[int, str], HeldDedupId] = {}

    def refusal(self, option: Any) -> Refused | None:
        return Refused("invalid") if isinstance(option, Expires) and option.after_ms < 1 else None

    def attach(self, option: Any, messages: dict[MessageId, Message]) -> None:
        """New messages have this option."""
        if isinstance(option, Expires):
            for (queue, priority, number), _, count in consecutive_runs(sorted(messages)):
                consecutive = [messages[queue, priority, number + offset] for offset in range(count)]
                self._expiring.append(ExpiringMessages(consecutive, consecutive[0].enqueued_at_ms + option.after_ms))

    def after_command(self, queues: Iterable[Queue]) -> None:
        """The command has ended. It may have made messages ready that have expired."""
        for queue in queues:
            ready = queue.in_state("ready")
            for entry in self._expiring:
                if entry.check_ms is None and not set(entry.messages).isdisjoint(ready):
                    entry.check_ms = queue.now_ms + 1

    def is_overdue(self, queue: Queue, message: Message, version: int) -> bool:
        """Return whether a leased or delayed message is past its end, and must not become ready."""
        return version >= OVERDUE_VERSION and any(
            message in entry.messages and (entry.check_ms is None or entry.check_ms <= queue.now_ms)
            for entry in self._expiring
        )

    def holder(self, queue: Queue, dedup_id: str) -> Message | None:
        """Return the message that holds an id with `dedup_until`."""
        held = self._held.get((queue.number, dedup_id))
        if held is None or held.message not in queue.messages:
            return None
        return None if dedup_id.startswith(PREFIXES["leased"]) and held.message.state == "leased" else held.message

    def hold(self, queue: Queue, dedup_id: str | None, message: Message) -> None:
        if dedup_id is not None and dedup_id.startswith(HELD_PREFIX):
            self._held[queue.number, dedup_id] = HeldDedupId(message, queue.now_ms + unique_jobs.CHECK_DELAY_MS)

    def due(self, queue: Queue) -> Iterator[tuple[Any, ExpiringMessages | HeldDedupId]]:
        """Yield the order of each moment, which begins with its time, and what is due then."""
        for entry in self._expiring:
            live = [message for message in entry.messages if message in queue.messages]
            if live and entry.check_ms is not None:
                yield (entry.check_ms, -2.7, queue.number, entry.messages[0].sort_key), entry
        for (number, dedup_id), held in self._held.items():
            if number == queue.number:
                yield (held.check_ms, -2.5, number, dedup_id.encode()), held

    def check_held_id(self, queue: Queue, held: HeldDedupId) -> int:
        """Return how many ids are forgotten, because their message is gone."""
        if held.message in queue.messages:
            held.check_ms = queue.now_ms + max(queue.now_ms - held.message.enqueued_at_ms, unique_jobs.CHECK_DELAY_MS)
            return 0
        self._held = {key: entry for key, entry in self._held.items() if entry is not held}
        return 1


# The tables


def _records(txn: Tables) -> Iterator[tuple[bytes, ExpirationRecord]]:
    return ((key, decode(value)) for key, value in txn.scan(EXPIRATION, EXPIRATION + b"\xff" * 16))


def expected_timers(txn: Tables) -> Iterator[tuple[int, bytes]]:
    yield from ((record.due_ms, key) for key, record in _records(txn) if record.due_ms is not None)
    yield from ((decode_dedup(value).expires_ms, key) for key, value in txn.scan(HELD_ID, HELD_ID + b"\xff" * 16))


def check(txn: Tables, live: Mapping[int, Iterable[tuple[int, int]]]) -> None:
    """live: the places of the live messages of each queue, by its number."""
    last = b"", 0
    for key, record in _records(txn):
        queue, (priority, first) = keys.queue_of(key), keys.position_of(key)
        positions = {(priority, first + offset) for offset in range(record.count)}
        overlaps = last[0] == key[:-8] and first < last[1]
        if (
            overlaps
            or (queue in live and len(positions.intersection(live[queue])) != record.live_count)
            or not record.live_count
        ):
            raise_invariant_broken(f"{record} at {priority}-{first} of queue {queue}")
        last = key[:-8], first + record.count
