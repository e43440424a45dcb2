"""Audits the tables of fair queues: every leasable message must be counted for its group in the
round-robin rotation.
"""

from collections import Counter
from collections.abc import Callable

from raftq.queues import keys
from raftq.queues.features.groups import adoption, fair_rotation
from raftq.queues.features.groups.fair_queues import MAIN_LIST_MAX, MIGRATION
from raftq.queues.features.groups.fair_rotation import ROTATION, TURNS, decode_turns
from raftq.queues.features.groups.fair_schedule import FAIR_SCHEDULE, decode_schedule
from raftq.queues.features.groups.fair_subqueues import SUBQUEUE, SUBQUEUE_ENTRY, TAIL_POSITION, decode_entry
from raftq.queues.features.groups.tables import ELIGIBLE
from raftq.queues.features.queue_options import OPTIONS_TABLE
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.records import QueueRecord
from raftq.replication.state_machine import Tables


def check(
    txn: Tables, queue: QueueRecord, group_of: Callable[[tuple[int, int]], bytes], *, from_version_10: bool
) -> None:
    """Check the tables with which one fair queue serves its groups round robin. Raises InvariantBroken.

    `group_of` returns the group key of the live message at a (priority, sequence number). With `from_version_10`,
    accept counts that are too high for a group, which machine version 10 can leave behind.
    """

    def of_queue(table: bytes) -> dict[bytes, bytes]:
        return dict(txn.scan(keys.queue_prefix(table, queue.number), keys.queue_prefix(table, queue.number + 1)))

    is_fair = b"fair" in (txn.get(OPTIONS_TABLE + queue.key.encode()) or b"")
    expected = Counter[tuple[int, bytes]]()
    subqueues = dict[bytes, bytes]()
    behind = of_queue(TAIL_POSITION)
    for key, value in of_queue(SUBQUEUE_ENTRY).items():
        bits = decode_entry(value).bitmap()
        priority, first = keys.position_of(key)
        [group] = {group_of((priority, first + offset)) for offset in range(bits.bit_length()) if bits >> offset & 1}
        expected[priority, group] += bits.bit_count()
        position = behind.get(TAIL_POSITION + key[1:], key[-8:])
        slot = key[keys.QUEUE_PREFIX_BYTES : -8] + position
        subqueue_key = b"%b%c%b%b" % (keys.queue_prefix(SUBQUEUE, queue.number), len(group), group, slot)
        subqueues[subqueue_key] = b"" if position == key[-8:] else key[-8:]
    if is_fair:
        expected.update((keys.position_of(key)[0], group) for key, group in of_queue(ELIGIBLE).items())
    turns = {key: decode_turns(value) for key, value in of_queue(TURNS).items()}
    in_turn = [(key, entry) for key, entries in turns.items() for entry in entries]
    in_rotation = Counter(entry.priority for _, entry in in_turn)
    counted = Counter[tuple[int, bytes]]()
    for schedule in map(decode_schedule, of_queue(FAIR_SCHEDULE).values()):
        in_subqueue = {
            (schedule.priority, group): entry.in_subqueue
            for group, entry in schedule.groups.items()
            if entry.in_subqueue
        }
        counted.update(in_subqueue)
        is_exact = (
            in_subqueue == {slot: expected[slot] for slot in in_subqueue}
            and schedule.in_rotation == in_rotation[schedule.priority]
        )
        if not (is_exact or from_version_10):
            raise_invariant_broken(f"{schedule} in {queue.key}, for {dict(expected)}, and {in_rotation} in the ring")
    if queue.regroup_due_ms is None:
        groups = {fair_rotation.turns_key(queue.number, group): group for _, group in expected}
        counted.update({(entry.priority, groups.get(key, key)): entry.count for key, entry in in_turn})
        if not (counted >= expected if from_version_10 else counted == expected):
            raise_invariant_broken(f"turns {dict(counted)} in {queue.key}, for {dict(expected)}")
    rotation_keys = {
        keys.position_key(ROTATION, queue.number, entry.priority, entry.turn): key
        for key, entries in turns.items()
        for entry in entries
    }
    if {
        key: fair_rotation.turns_key(queue.number, group) for key, group in of_queue(ROTATION).items()
    } != rotation_keys:
        raise_invariant_broken(f"ring of {queue.key}, for the turns {turns}")
    in_main_list = 0 if adoption.is_running(queue) else sum(head.unread + head.returned for head in queue.heads)
    main_list_max = MAIN_LIST_MAX if queue.settings.max_leased_per_group is None else 0
    if of_queue(SUBQUEUE) != subqueues or (is_fair and in_main_list > main_list_max) > bool(of_queue(MIGRATION)):
        raise_invariant_broken(f"subqueues of {queue.key}, or no migration empties its main list")
