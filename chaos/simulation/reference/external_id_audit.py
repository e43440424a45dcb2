"""Audits the table of external ids."""

from collections.abc import Iterator, Mapping

from raftq.queues import keys
from raftq.queues.features.external_ids import NAMED_JOB, NameRecord, decode_name
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.records import QueueRecord
from raftq.replication.state_machine import Tables


def _records(txn: Tables) -> Iterator[tuple[bytes, NameRecord]]:
    return ((key, decode_name(value)) for key, value in txn.scan(NAMED_JOB, NAMED_JOB + b"\xff" * 40))


def expected_cleanup_timers(txn: Tables) -> Iterator[tuple[int, bytes]]:
    return ((record.check_ms, key) for key, record in _records(txn))


def check(txn: Tables, queues: Mapping[int, QueueRecord], partitioned: Mapping[str, int]) -> None:
    """`queues` has the queues that exist, by number. Raises InvariantBroken."""
    seen: set[tuple[str, bytes]] = set()
    for key, record in _records(txn):
        if (queue := queues.get(keys.queue_of(key))) is None:
            continue

        if not 0 < record.number < queue.next_number:
            raise_invariant_broken(f"{record} of {queue.key} leads to a message that was never stored")
        is_bounded = record.expires_ms is not None and record.check_ms <= record.expires_ms
        if is_bounded != (record.source == "duplicate"):
            raise_invariant_broken(f"{record} of {queue.key}: exactly the names of duplicates must expire")

        whole = queue.key.rpartition(".")[0]
        name = whole if whole in partitioned else queue.key, key[keys.QUEUE_PREFIX_BYTES :]
        if name in seen:
            raise_invariant_broken(f"two partitions of {name[0]} have the name {name[1].hex()}")
        seen.add(name)
