"""Adoption: a queue that has waiting messages gets its first `max_leased_per_group`.

No message may be leased at that moment, and none is leased until all older messages are sorted into their groups. That
is the first phase of a regrouping (see `group_limits`), so it needs no table and no timer of its own. The messages keep
their blocks and ids. A block may therefore mix messages with and without a group key, but a leased range never does.
"""

import sys
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

from raftq.queues import keys, records
from raftq.queues.features.groups.fair_rotation import Rotation
from raftq.queues.features.groups.fair_subqueues import SUBQUEUE_ENTRY, Subqueues
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.records import MessageRange, QueueRecord
from raftq.queues.state import State

#: Reading this many bytes costs as much as sorting one message.
_BYTES_PER_UNIT: Final = 16 * 1024
#: The cursor of a regrouping while it adopts: a zero byte, which sorts before all groups, the sequence number of the
#: first message that needs no adoption, and the next key in DELAYED, SUBQUEUE_ENTRY or RETURNED, in this order.
_KEY_OFFSET: Final = 9


def first_cursor(queue: QueueRecord) -> bytes:
    return b"\0" + queue.next_number.to_bytes(8, "big") + keys.queue_prefix(keys.DELAYED, queue.number)


def is_running(queue: QueueRecord) -> bool:
    return len(queue.regroup_cursor) > 1 and not queue.regroup_cursor[0]


def awaits_delayed(queue: QueueRecord, message_range: MessageRange) -> bool:
    """Return whether these delayed messages are not yet counted in their groups."""
    cursor = queue.regroup_cursor[_KEY_OFFSET:]
    return is_running(queue) and cursor[:1] == keys.DELAYED and _key(keys.DELAYED, queue, message_range) >= cursor


def is_mixed(state: State, queue: QueueRecord, message_range: MessageRange) -> bool:
    """Return whether only some of these messages have a group key, which needs a block from before the limit."""
    groups = _groups(state, queue, message_range)
    return any(groups) and not all(groups)


def _groups(state: State, queue: QueueRecord, message_range: MessageRange) -> Sequence[bytes]:
    start = message_range.first - message_range.block
    return state.blocks.block_of(queue.number, message_range).groups()[start : start + message_range.count]


def runs(state: State, queue: QueueRecord, message_range: MessageRange) -> Iterator[MessageRange]:
    """Split a range into single messages with a group key, and runs of messages without one."""
    offset = 0
    for has_group, run in groupby(_groups(state, queue, message_range), key=bool):
        count = len(list(run))
        for size in [1] * count if has_group else [count]:
            yield state.blocks.subrange(queue.number, message_range, offset, size)
            offset += size


def step(state: State, queue: QueueRecord, count_max: int) -> int:
    """Adopt the next messages, and return the work done. After the last one, the regrouping begins."""
    budget = count_max
    while budget > 0 and is_running(queue):
        cursor = queue.regroup_cursor[_KEY_OFFSET:]
        table = cursor[:1]
        found = next(iter(state.txn.scan(cursor, keys.queue_prefix(table, queue.number + 1))), None)
        if found is not None and table == keys.DELAYED:
            budget -= _adopt_delayed(state, queue, records.decode_delayed(found[1]), budget)
        elif found is not None and table == SUBQUEUE_ENTRY:
            budget -= _adopt_subqueue_entry(state, queue, found[0], budget)
        elif found is not None:
            budget -= _adopt_returned(state, queue, records.decode_range(found[1]), budget)
        elif table == keys.DELAYED:
            _move_cursor(queue, keys.queue_prefix(SUBQUEUE_ENTRY, queue.number))
        elif table == keys.RETURNED:
            queue.regroup_cursor = b"\0"
        elif state.waiting.ready.return_next_block(queue, int.from_bytes(queue.regroup_cursor[1:_KEY_OFFSET], "big")):
            budget -= 1
        else:
            _move_cursor(queue, keys.queue_prefix(keys.RETURNED, queue.number))
    return count_max - budget


def _adopt_delayed(state: State, queue: QueueRecord, delayed: records.DelayedRange, budget: int) -> int:
    """Delay retries again, so that their groups count them. A first delay blocks no group, and stays as it is."""
    message_range = delayed.message_range
    if not message_range.deliveries:
        _pass(keys.DELAYED, queue, message_range)
        return 1

    removed = state.waiting.remove_delayed(queue, message_range.priority, message_range.first, budget)
    assert removed is not None, message_range
    _pass(keys.DELAYED, queue, removed)
    for run in runs(state, queue, removed):
        state.waiting.delay(queue, run, delayed.due_ms)
    return _cost(removed)


def _adopt_subqueue_entry(state: State, queue: QueueRecord, key: bytes, budget: int) -> int:
    """Take messages from a fair queue's own lists. Those without a group key stay there."""
    subqueues = state.component(Subqueues)
    group, entry = subqueues.entry_at(queue, key)
    _move_cursor(queue, key + b"\0")
    if not group:
        return 1

    selection = LeaseSelection(budget, sys.maxsize)
    count = subqueues.take(queue, group, entry, selection, budget)
    state.component(Rotation).remove(queue.number, entry.priority, group, count)
    state.waiting.ready.place(queue, selection.ranges[0])
    return _cost(selection.ranges[0])


def _adopt_returned(state: State, queue: QueueRecord, message_range: MessageRange, budget: int) -> int:
    removed = state.waiting.ready.remove(queue, message_range.priority, message_range.first, budget)
    assert removed is not None, message_range
    _pass(keys.RETURNED, queue, removed)
    state.waiting.ready.add(queue, removed)
    return _cost(removed)


def _cost(message_range: MessageRange) -> int:
    return message_range.count + message_range.bytes // _BYTES_PER_UNIT


def _key(table: bytes, queue: QueueRecord, message_range: MessageRange, offset: int = 0) -> bytes:
    return keys.position_key(table, queue.number, message_range.priority, message_range.first + offset)


def _pass(table: bytes, queue: QueueRecord, message_range: MessageRange) -> None:
    _move_cursor(queue, _key(table, queue, message_range, message_range.count))


def _move_cursor(queue: QueueRecord, key: bytes) -> None:
    queue.regroup_cursor = queue.regroup_cursor[:_KEY_OFFSET] + key
