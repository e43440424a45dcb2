"""Checks the tables of signals, see `queues/features/signals.py`."""

from collections.abc import Iterator, Mapping

from raftq.queues import keys, message_format, records
from raftq.queues.blocks import Block
from raftq.queues.features import signals
from raftq.queues.invariants import raise_invariant_broken
from raftq.replication.state_machine import Tables


def _table(txn: Tables, table: bytes) -> Iterator[tuple[bytes, bytes]]:
    return txn.scan(table, bytes([table[0] + 1]))


def expected_timers(txn: Tables) -> Iterator[tuple[int, bytes]]:
    for table in (signals.SIGNAL, signals.WAKING):
        yield from ((signals.decode(value).due_ms, key) for key, value in _table(txn, table))


def check(txn: Tables, queues: Mapping[int, object]) -> None:
    """Check that each waiter is a delayed message that waits for its name, and the totals of the stored signals."""
    waiting = set()
    for key, value in _table(txn, keys.DELAYED):
        held = records.decode_delayed(value).message_range
        position = (keys.queue_of(key), *keys.position_of(key))
        if position[0] in queues and held.block_count == 1 and held.in_side_table and not held.deliveries:
            [data] = Block(txn.get(keys.position_key(keys.SIDE_BLOCK, *position)) or b"").messages(0, 1)
            if (name := message_format.extension_of(data).awaited_name) is not None:
                waiting.add(signals.waiter_key(name, position))
    if stray := {key for key, _ in _table(txn, signals.WAITER) if keys.queue_of(key) in queues} - waiting:
        raise_invariant_broken(f"waiters without a waiting message: {sorted(stray)}")
    stored = {key: signals.decode(value) for key, value in _table(txn, signals.SIGNAL)}
    delivered = {key: record for key, record in stored.items() if record.is_delivered}
    _check_totals(txn, signals.SIGNAL_TOTALS, stored)
    _check_totals(txn, signals.DELIVERED_TOTALS, delivered)
    _check_indexes(txn, stored, delivered)


def _check_indexes(
    txn: Tables, stored: Mapping[bytes, object], delivered: Mapping[bytes, signals.TrackedSignal]
) -> None:
    cursors = dict(_table(txn, signals.COPY_CURSOR))
    for key, _ in _table(txn, signals.UNCOPIED):
        if txn.get(keys.queue_prefix(keys.DELETED, keys.queue_of(key))) is not None:
            continue
        name = key[9:]  # after the table and two queue numbers
        is_stored = keys.queue_prefix(signals.SIGNAL, keys.queue_of(key)) + name in stored
        if not is_stored or name > cursors.get(signals.COPY_CURSOR + key[1:9], b""):
            raise_invariant_broken(f"{key!r} is no stored signal behind the cursor of a move")
    index = {key for key, _ in _table(txn, signals.DELIVERED)}
    if wrong := index ^ {signals.delivered_key(key, record) for key, record in delivered.items()}:
        raise_invariant_broken(f"the index of delivered signals differs in {sorted(wrong)}")


def _check_totals(txn: Tables, table: bytes, counted: Mapping[bytes, signals.TrackedSignal]) -> None:
    totals: dict[str, tuple[int, int]] = {}
    for key, record in counted.items():
        count, size = totals.get(record.namespace, (0, 0))
        totals[record.namespace] = count + 1, size + signals.size_of(key, record)
    stored = {key[1:].decode(): signals.decode_totals(value) for key, value in _table(txn, table)}
    if stored != totals:
        raise_invariant_broken(f"the totals of signals are {stored} instead of {totals}")
