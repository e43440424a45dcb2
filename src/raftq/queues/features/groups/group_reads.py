"""Read-only queries about message groups: how many messages of each group are waiting, and for how long."""

from collections.abc import Iterator
from itertools import islice

from raftq.queues.features.groups.fair_queues import FairQueues
from raftq.queues.features.groups.fair_rotation import Rotation
from raftq.queues.features.groups.group_limits import GroupLimits
from raftq.queues.features.groups.tables import GroupRecord
from raftq.queues.reads import Reads
from raftq.queues.records import QueueRecord


def sort_key(group: str) -> tuple[int, bytes]:
    """Return a sort key that orders group keys as the tables do: by length, then by bytes."""
    key = group.encode()
    return len(key), key


class GroupReads(Reads):
    __slots__ = ()

    def ready_of_group(self, key: str, group: str) -> int:
        """Return how many messages of this group key are ready, whether or not they can be leased."""
        return sum(self._state.component(GroupLimits).count_ready(queue, group) for queue in self._queue_records(key))

    def groups(self, key: str, limit: int, after: str | None = None) -> list[tuple[str, GroupRecord]]:
        """Return the counts of up to `limit` groups after the group `after`, short keys first.

        For a fair queue without `max_leased_per_group`, only ready messages are counted, and "" stands for messages
        without a group. The list is empty if the queue ignores group keys.
        """
        found: list[tuple[str, GroupRecord]] = []
        queue = self._state.queues.peek(key)
        if queue is not None and queue.settings.max_leased_per_group is None:
            return self._groups_of_fair_queue(queue, limit, after)
        while queue is not None and len(found) < limit:
            next_group = self._state.component(GroupLimits).next_group(queue, after)
            if next_group is None:
                break
            found.append(next_group)
            after = next_group[0]
        return found

    def _groups_of_fair_queue(self, queue: QueueRecord, limit: int, after: str | None) -> list[tuple[str, GroupRecord]]:
        found = dict(self._state.component(Rotation).groups(queue.number, limit, after))
        for head in queue.heads:
            for group, count in self._state.component(FairQueues).counts_outside_rotation(queue, head).items():
                if after is None or sort_key(group.decode()) > sort_key(after):
                    found.setdefault(group.decode(), GroupRecord()).eligible += count
        return sorted(found.items(), key=lambda item: sort_key(item[0]))[:limit]

    def oldest_of_group(self, key: str, group: str) -> int | None:
        """Return the wall time from which the age of the group's next ready message counts, or None if there is none.

        With several priorities, return the earliest time.
        """
        queue = self._state.queues.peek(key)
        if queue is None:
            return None
        return min(self._next_start_times(queue, group.encode()), default=None)

    def _next_start_times(self, queue: QueueRecord, group: bytes) -> Iterator[int]:
        """Yield the wall time from which the age of the group's next message counts, once for each priority and each
        table that may hold that message.
        """
        groups = self._state.component(GroupLimits)
        fair = self._state.component(FairQueues)
        blocks = self._state.blocks
        for head in queue.heads:
            for message_range in (
                groups.next_of_group(queue, group, head.priority),
                fair.next_of_group(queue, group, head.priority),
            ):
                if message_range is not None:
                    yield self._state.waiting.ages.start_ms(queue.number, message_range)
        for head in queue.heads if self._state.component(Rotation).is_active(queue) else ():
            in_main_list = blocks.blocks_from_head(queue.number, head)
            yield from islice(
                (block.enqueued_at_ms for block, offset in in_main_list if group in block.groups()[offset:]), 1
            )
