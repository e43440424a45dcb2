"""Collects the ready messages that one lease, or one step of background work, takes out of a queue."""

from raftq.queues.blocks import Block
from raftq.queues.records import MessageRange

#: Maximum number of messages that one lease may skip. After that, the lease returns the messages that it has found so
#: far.
SKIPS_MAX = 1_000
#: A selection keeps the blocks of this many ranges in memory. A range may be one small message of a full block.
_HELD_BLOCKS_MAX = 128


class LeaseSelection:
    """Collects the messages that a command takes out of a queue, up to a count and a size in bytes.

    The first message is taken even if it exceeds the size. With `whole_groups`, the first message of a group is
    followed by the group's other messages. The search for messages past retention sets `enqueued_ms_max`. It then takes
    all messages that were enqueued, or whose initial delay ended, by that time, whether or not they can be leased.
    """

    __slots__ = (
        "blocks",
        "bytes_left",
        "count_left",
        "enqueued_ms_max",
        "full",
        "ranges",
        "skips_left",
        "whole_groups",
    )

    def __init__(
        self, count_max: int, bytes_max: int, whole_groups: bool = False, enqueued_ms_max: int | None = None
    ) -> None:
        self.ranges: list[MessageRange] = []
        #: For each item of `ranges`: the storage record that contains its messages, or None if it is not in memory.
        self.blocks: list[Block | None] = []
        self.count_left = count_max
        self.bytes_left = bytes_max
        #: Number of messages that may still be skipped before the selection gives up.
        self.skips_left = SKIPS_MAX
        self.full = count_max <= 0
        self.whole_groups = whole_groups
        self.enqueued_ms_max = enqueued_ms_max

    def count_fitting(self, block: Block, start: int, count: int) -> int:
        """Return how many of `count` messages of the block, starting at index `start`, still fit.

        If none fits, mark the selection as full.
        """
        if count > self.count_left:
            count = self.count_left
        if block.bytes <= self.bytes_left:
            return count
        fitting = block.count_fitting(start, count, self.bytes_left)
        if fitting == 0 and not self.ranges:
            return 1
        self.full = fitting == 0
        return fitting

    def add(self, message_range: MessageRange, available: int, block: Block | None = None) -> None:
        """Add consecutive messages to the selection.

        `available` is how many consecutive messages the caller could have added. If it adds fewer, the rest did not
        fit, so the selection is marked as full.
        """
        self.ranges.append(message_range)
        self.blocks.append(block if len(self.blocks) < _HELD_BLOCKS_MAX else None)
        self.count_left -= message_range.count
        self.bytes_left -= message_range.bytes
        self.full = message_range.count < available or self.count_left == 0

    def extend(self, count: int, size: int, available: int) -> None:
        """Grow the last added range by the `count` messages that follow it, of `size` bytes.

        `available` is as in `add`.
        """
        last = self.ranges[-1]
        last.count += count
        last.bytes += size
        self.count_left -= count
        self.bytes_left -= size
        self.full = count < available or self.count_left == 0

    def record_skips(self, count: int) -> None:
        """Count skipped messages, and mark the selection as full after too many."""
        self.skips_left -= count
        self.full = self.skips_left <= 0
