"""Checks the tables of `queues/features/copy_records.py`."""

from raftq.queues import keys, records
from raftq.queues.features.copy_records import (
    COPIED,
    COPY_COUNT,
    COPY_PAGE,
    COPY_SOURCE,
    PageRecord,
    decode_copied,
    decode_page,
    source_key,
)
from raftq.queues.invariants import raise_invariant_broken
from raftq.replication.state_machine import Tables


def _pages(txn: Tables) -> list[tuple[bytes, PageRecord]]:
    return [(key, decode_page(value)) for key, value in txn.scan(COPY_PAGE, COPY_PAGE + b"\xff" * 5)]


def expected_cleanup_timers(txn: Tables) -> list[tuple[int, bytes]]:
    return [(page.expires_ms, key) for key, page in _pages(txn)]


def check(txn: Tables) -> None:
    """Check that the count is right, and that a page will remove each record."""
    listed = [(entry, keys.queue_of(key), page.expires_ms) for key, page in _pages(txn) for entry in page.record_keys()]
    if txn.get(COPY_COUNT) != (records.encode(len(listed)) if listed else None):
        raise_invariant_broken(f"the pages list {len(listed)} copies, and the count is {txn.get(COPY_COUNT)!r}")
    removable = set(listed)
    for key, value in txn.scan(COPIED, COPIED + b"\xff" * 5):
        record = decode_copied(value)
        if (key, record.queue_number, record.expires_ms) not in removable:
            raise_invariant_broken(f"no page lists the copy {key.hex()}")
    source_keys = {source_key(key) for key, _ in _pages(txn)}
    for key, _ in txn.scan(COPY_SOURCE, COPY_SOURCE + b"\xff" * 5):
        if key not in source_keys:
            raise_invariant_broken(f"no page has the source {key.hex()}")
