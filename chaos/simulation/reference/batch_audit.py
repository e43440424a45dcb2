"""Audits the tables of batch workflows, in which many jobs (the parts) complete together.

Every unfinished part must be exactly one live message, or be reserved for a follow-up message that another batch will
send when it completes.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from raftq.queues import keys, records
from raftq.queues.features import message_options
from raftq.queues.features.batches import parts_ahead, queues_with_parts
from raftq.queues.features.batches.batches import (
    BATCH,
    BATCH_COUNTERS,
    BATCH_NAME,
    BATCH_RETENTION_MS,
    DEAD_PARTS,
    PART_RESULTS,
    PARTS,
    UNFINISHED,
    BatchRecord,
    dead_parts_key,
    decode_batch,
    decode_counters,
    decode_parts,
    decode_results,
)
from raftq.queues.features.batches.cancellations import CANCELLED
from raftq.queues.features.batches.cancelled_parts import REMOVED_PARTS, decode_removed_parts
from raftq.queues.features.batches.commands import InBatch
from raftq.queues.features.batches.fail_fast import FAIL_FAST
from raftq.queues.features.batches.follow_up_backlog import BACKLOG
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.queues.features.batches.purged_steps import PURGED_STEPS
from raftq.queues.features.message_options import FollowUp
from raftq.queues.invariants import raise_invariant_broken
from raftq.replication.state_machine import Tables


def expected_timers(txn: Tables) -> Iterator[tuple[int, bytes]]:
    """Yield (due time, record key) for each timer that batches must have in the table WALL_TIMER."""
    for key, batch in _table(txn, BATCH, decode_batch):
        if batch.key and (batch.ended_ms is not None or not batch.closed):
            yield batch.due_ms, key
    yield from ((batch.ended_ms or 0, key) for key, batch in _table(txn, BACKLOG, decode_batch))
    owners = {key[1:9] for key, _ in _table(txn, DEAD_PARTS, bytes)}
    yield from ((0, dead_parts_key(int.from_bytes(owner))) for owner in owners if txn.get(BATCH + owner) is None)


def expected_cleanup_timers(txn: Tables) -> Iterator[tuple[int, bytes]]:
    return ((removed.expires_ms, key) for key, removed in _table(txn, REMOVED_PARTS, decode_removed_parts))


def check(txn: Tables, live: Mapping[int, Iterable[tuple[int, int]]], *, from_version_10: bool) -> None:
    """Check all batch tables. Raises InvariantBroken.

    `live` maps each queue number to the (priority, sequence number) of the queue's live messages. With
    `from_version_10`, accept wrong dead-letter counts in a batch that is being deleted, which machine version 10 can
    leave behind.
    """
    batches = {int.from_bytes(key[1:], "big"): batch for key, batch in _table(txn, BATCH, decode_batch)}
    running = {number: batch for number, batch in batches.items() if batch.ended_ms is None}
    names = {key[1:].decode(): number for key, number in _table(txn, BATCH_NAME, int.from_bytes)}
    counted = decode_counters(txn.get(BATCH_COUNTERS) or b"\x90")
    left = Counter(_future_parts(running.values()))
    dead = Counter[int]()
    left.update(
        number for _, batch in _table(txn, BACKLOG, decode_batch) for number in _parts_in_follow_ups(batch.then)
    )
    dead_letters = Counter[bytes]()
    ahead = _checked_parts_ahead(txn, running)
    for key, parts in _table(txn, PARTS, decode_parts):
        queue = keys.queue_of(key)
        priority, first = keys.position_of(key)
        positions = {(priority, first + offset) for offset in range(parts.count)}
        if not 0 < parts.live_count <= parts.count or (
            queue in live and len(positions.intersection(live[queue])) != parts.live_count
        ):
            raise_invariant_broken(f"{parts} at {priority}-{first} of queue {queue}")
        left[parts.batch] += parts.live_count
        if parts.dead and parts.batch in batches:
            parent = batches[parts.batch].parent
            owner = parts.batch if parent is None else parent[0]
            for number in [*{parts.batch, owner}, *ahead.get(parts.batch, ())]:
                dead[number] += parts.live_count
                if number in batches and batches[number].key:
                    dead_letters[number.to_bytes(8, "big") + queue.to_bytes(4, "big")] += parts.live_count
    for number, batch in running.items():
        ended = batch.acked + batch.cancelled + batch.lost
        found = batch.left, batch.dead, ended
        if found != (left[number], dead[number], batch.parts - batch.left) or (batch.closed and not batch.left):
            raise_invariant_broken(f"{batch}, with {left[number]} parts and {dead[number]} dead letters")
        if batch.key and batch.failed and not (batch.closed and _has_failure_message(batch.then)):
            raise_invariant_broken(f"{batch} has failed, and may wait for its parts only to send an error callback")
        if batch.key and batch.failed and batch.dead == batch.left:
            raise_invariant_broken(f"{batch} has failed, and waits only for dead letters")
        if not batch.key and batch.dead_letter_ends_part != _has_failure_message(batch.then):
            raise_invariant_broken(f"{batch} must stop at a dead letter if, and only if, it has a failure message")
    for number, batch in batches.items():
        if batch.ended_ms is not None and not batch.failed and left[number]:
            raise_invariant_broken(f"{batch} is done, and {left[number]} of its parts live")
    for key, results in _table(txn, PART_RESULTS, decode_results):
        batch = batches[int.from_bytes(key[1:9], "big")]
        if int.from_bytes(key[9:], "big") + len(results) > batch.parts or not batch.keep_ms:
            raise_invariant_broken(f"results {results} of {batch}")
    _check_part_queues(txn, batches)
    _check_fail_fast(txn, batches)
    for key, _ in _table(txn, PURGED_STEPS, bytes):
        if txn.get(keys.queue_prefix(keys.QUEUE, keys.queue_of(key))) is not None:
            raise_invariant_broken(f"queue {keys.queue_of(key)} exists, and is marked as purged")
    for key, _ in _table(txn, CANCELLED, bytes):
        cancelled = batches.get(int.from_bytes(key[1:], "big"))
        if cancelled is None or not cancelled.key or not (cancelled.closed or cancelled.failed):
            raise_invariant_broken(f"the cancellation of {cancelled}")
    named = {batch.key: number for number, batch in batches.items() if batch.key}
    undone = {key: number for key, number in named.items() if number in running or batches[number].failed}
    if undone != {key[1:].decode(): number for key, number in _table(txn, UNFINISHED, int.from_bytes)}:
        raise_invariant_broken(f"other batches run or have failed than {undone}")
    stored = {key[1:]: n for key, n in _table(txn, DEAD_PARTS, int.from_bytes) if int.from_bytes(key[1:9]) in batches}
    if dead_letters != stored:
        now_ms = records.decode_cluster(txn.get(keys.CLUSTER) or b"\x90").wall_ms
        wrong = {int.from_bytes(key[:8]) for key, _ in dead_letters.items() ^ stored.items()}
        if not (from_version_10 and all(_is_being_forgotten(batches[number], now_ms) for number in wrong)):
            raise_invariant_broken(f"other queues have dead letters of batches than {dead_letters}")
    named_running = sum(bool(batch.key) for batch in running.values())
    if named != names or max(batches, default=0) > counted.last or counted.running != named_running:
        raise_invariant_broken(f"batches {named}, with the names {names}, and {counted}")


def _checked_parts_ahead(txn: Tables, running: Mapping[int, BatchRecord]) -> dict[int, list[int]]:
    """Return the table PARTS_AHEAD. Each record must list the parts among the follow-ups of an unnamed batch."""
    found = _table(txn, parts_ahead.PARTS_AHEAD, parts_ahead.decode)
    ahead = {int.from_bytes(key[1:], "big"): numbers for key, numbers in found}
    for number, numbers in ahead.items():
        step = running.get(number)
        if step is None or step.key or numbers != list(_parts_in_follow_ups(step.then)):
            raise_invariant_broken(f"the batches {numbers} wait for {step}")
    return ahead


def _check_fail_fast(txn: Tables, batches: Mapping[int, BatchRecord]) -> None:
    for key, failure in _table(txn, FAIL_FAST, bytes):
        batch = batches.get(int.from_bytes(key[1:], "big"))
        if batch is None or not batch.key or not batch.dead_letter_ends_part:
            raise_invariant_broken(f"{batch} fails fast, but is no named batch that counts dead letters")
        if failure and txn.get(CANCELLED + key[1:]) is None:
            raise_invariant_broken(f"{batch} has a failed part, and is not cancelled")


def _is_being_forgotten(batch: BatchRecord, now_ms: int) -> bool:
    return batch.ended_ms is not None and max(batch.ended_ms + BATCH_RETENTION_MS, batch.due_ms) <= now_ms


def _check_part_queues(txn: Tables, batches: Mapping[int, BatchRecord]) -> None:
    """Check the table PART_QUEUES: only named batches have a record, and a batch's record lists every queue that
    contains one of the batch's messages.
    """
    found = _table(txn, queues_with_parts.PART_QUEUES, queues_with_parts.decode)
    listed = {int.from_bytes(key[1:], "big"): queues for key, queues in found}
    for number, queues in listed.items():
        if number not in batches or not batches[number].key or len(set(queues)) != len(queues):
            raise_invariant_broken(f"the queues {queues} of batch {number}")
    names = {queue.number: queue.key for _, queue in _table(txn, keys.QUEUE, records.decode_queue)}
    for key, parts in _table(txn, PARTS, decode_parts):
        parent = batches[parts.batch].parent if parts.batch in batches else None
        batch_queues = listed.get(parts.batch if parent is None else parent[0])
        queue = names.get(keys.queue_of(key))
        if batch_queues is None or queue is None or queue in batch_queues:
            continue
        if len("\n".join(["", *batch_queues, queue, ""])) <= queues_with_parts.RECORD_BYTES_MAX:
            raise_invariant_broken(f"{parts} are in {queue}, and their batch lists {batch_queues}")


def _future_parts(batches: Iterable[BatchRecord]) -> Iterator[int]:
    """Yield a batch number for each unfinished job of a batch that the table PARTS does not list under that batch.

    Such a job is either a follow-up message that is not sent yet, or a step of a chain, which is tracked as an unnamed
    batch of its own.
    """
    for batch in batches:
        if batch.parent is not None:
            yield batch.parent[0]
        yield from _parts_in_follow_ups(batch.then)


def _parts_in_follow_ups(then: list[FollowUp]) -> Iterator[int]:
    for option in [message_options.decode(option) for follow_up in then for option in follow_up.options]:
        if isinstance(option, InBatch):
            if option.part is not None:
                yield option.part[0]
            yield from _parts_in_follow_ups(option.then)


def _has_failure_message(then: list[FollowUp]) -> bool:
    return any(
        (isinstance(option, SendCondition) and option.when != "succeeded")
        or (isinstance(option, InBatch) and _has_failure_message(option.then))
        for option in [message_options.decode(option) for follow_up in then for option in follow_up.options]
    )


def _table[T](txn: Tables, table: bytes, decode: Callable[[bytes], T]) -> Iterator[tuple[bytes, T]]:
    return ((key, decode(value)) for key, value in txn.scan(table, table + b"\xff" * 32))
