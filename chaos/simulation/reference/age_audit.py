"""Audits the tables that record from when each message's age counts (see `queues/message_age.py`)."""

from raftq.queues import keys, records
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.message_age import AGE, DELAY_END, decode_delay_end, parse_age_key
from raftq.queues.records import QueueRecord
from raftq.replication.state_machine import Tables

#: A message's position in its queue: (priority, sequence number).
_Position = tuple[int, int]


def positions_in_bitmap(priority: int, first: int, bits: int) -> list[_Position]:
    """Return the positions of the messages in a bitmap whose lowest bit is the sequence number `first`."""
    return [(priority, first + offset) for offset in range(bits.bit_length()) if bits >> offset & 1]


def check(txn: Tables, queue: QueueRecord, enqueued_ms: dict[_Position, int], ready: set[_Position]) -> int | None:
    """Check one queue's age records (the tables DELAY_END and AGE). Raises InvariantBroken.

    Return the time from which the age of the oldest ready message counts, or None if no message is ready. `enqueued_ms`
    has the enqueue time of every live message.
    """
    ended_ms: dict[_Position, int] = {}
    for key, value in txn.scan(
        keys.queue_prefix(DELAY_END, queue.number), keys.queue_prefix(DELAY_END, queue.number + 1)
    ):
        record = decode_delay_end(value)
        live = [
            position
            for position in positions_in_bitmap(*keys.position_of(key), (1 << record.count) - 1)
            if position in enqueued_ms
        ]
        if not live or len(live) != record.live_count or not ended_ms.keys().isdisjoint(live):
            raise_invariant_broken(f"{record} at {key.hex()} has the live messages {live}, or overlaps another record")
        ended_ms |= dict.fromkeys(live, record.ended_ms)
    start_ms = enqueued_ms | ended_ms
    indexed: set[_Position] = set()
    for key, value in txn.scan(keys.queue_prefix(AGE, queue.number), keys.queue_prefix(AGE, queue.number + 1)):
        priority, ms, block = parse_age_key(key)
        positions = positions_in_bitmap(priority, block, records.decode_bits(value))
        if not positions or any(position not in ready or start_ms[position] != ms for position in positions):
            raise_invariant_broken(f"{key.hex()} indexes {positions}, which are not all ready with that start")
        indexed.update(positions)
    if missing := (ready & ended_ms.keys()) - indexed:
        raise_invariant_broken(f"{sorted(missing)} of {queue.key} are ready after a delay, and not indexed")
    return min((start_ms[position] for position in ready), default=None)
