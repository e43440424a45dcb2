"""The tables, keys and records of group limits and rate limits."""

import msgspec

from raftq.queues.keys import QUEUE_PREFIX_BYTES, queue_prefix, table

#: Table: (queue, priority, sequence number) -> MessageRange, for each ready message with a group key in a queue that
#: limits groups.
MEMBER = table(b"m", cleanup_order=14)
#: Table: (queue, priority, sequence number) -> group key, for the ready messages that their group's limit allows to be
#: leased now.
ELIGIBLE = table(b"e", cleanup_order=15)
#: Table with two kinds of records. (queue, key length, group key) -> GroupRecord. The same key followed by (priority,
#: sequence number) -> empty: the group's ready messages in order. For a message that has a place (see `strict_order`),
#: (priority, place) precedes that suffix.
GROUP = table(b"j", cleanup_order=16)
#: Table: (queue, key length, group key) -> GroupLeaseRecord, the messages of a group that one lease took together.
GROUP_LEASE = table(b"J", cleanup_order=17)
#: Table: (queue, priority, sequence number) -> group key, for a ready message that is ahead of all leased messages of
#: its group.
RETURNED_HEAD = table(b"E", cleanup_order=18)
#: Table: (queue, key length, group key) -> RateWindowRecord, the recent leases that count towards a group's rate limit.
#: An empty group key stands for the whole queue.
RATE_WINDOW = table(b"D", cleanup_order=22, survives_purge=True)
#: Table: (queue, key length, group key) -> GroupPauseRecord, see `group_pauses`.
GROUP_PAUSE = table(b"\xc0", cleanup_order=192, survives_purge=True)
#: Appended to a group's key in the table GROUP, this byte sorts after all messages of the group.
GROUP_END = b"\xff"
#: Size of a (priority, sequence number). The key of a message in GROUP ends with its own.
POSITION_BYTES = 9


def group_record_key(queue: int, group_key: bytes) -> bytes:
    """Return the key of a group's record. The group key has at most 255 bytes.

    Appending the result of `position_in_group` gives the key of one of the group's messages.
    """
    return b"%b%c%b" % (queue_prefix(GROUP, queue), len(group_key), group_key)


def rate_window_key(queue: int, group_key: bytes) -> bytes:
    return b"%b%c%b" % (queue_prefix(RATE_WINDOW, queue), len(group_key), group_key)


def group_pause_key(queue: int, group_key: bytes) -> bytes:
    return b"%b%c%b" % (queue_prefix(GROUP_PAUSE, queue), len(group_key), group_key)


def group_of(key: bytes) -> bytes:
    """Return the group key within a key made by `group_record_key`, `rate_window_key` or `group_pause_key`."""
    return key[QUEUE_PREFIX_BYTES + 1 :]


def position_in_group(position_key: bytes) -> bytes:
    """Return the (priority, sequence number) suffix of a key made by `keys.position_key`, which orders the messages of
    a group.
    """
    return position_key[QUEUE_PREFIX_BYTES:]


class GroupRecord(msgspec.Struct, array_like=True, gc=False):
    """The message counts of one group. The record exists while any count is above 0."""

    leased: int = 0
    #: Number of messages that were requeued with a delay, and are still delayed.
    held_back: int = 0
    #: Number of ready messages that can be leased now, and number that the group's limit blocks.
    eligible: int = 0
    blocked: int = 0
    #: Boundary within the group: messages whose `position_in_group` is lower can be leased now, and the others are
    #: blocked by the group's limit.
    frontier: bytes = b"\0"


class GroupLeaseRecord(msgspec.Struct, array_like=True, gc=False):
    """The messages of one group that were leased together, as sorted values of `position_in_group`.

    The record exists while any of them is leased.
    """

    positions: list[bytes]
    #: Position of the group's first requeued message, if it is ahead of all the leased messages and may be leased again
    #: (see the table RETURNED_HEAD). Otherwise b"".
    returned_head: bytes = b""


decode_group_lease = msgspec.msgpack.Decoder(GroupLeaseRecord).decode


class RateWindowRecord(msgspec.Struct, array_like=True, gc=False):
    """The sliding window of a rate limit: how many messages of a queue, or of one group, were leased recently."""

    #: Key of the queue.
    queue: str
    window_ms: int
    #: (time, number of messages leased) for each bucket, the earliest first. Never empty. Times are on the monotonic
    #: clock that times leases, not wall time.
    buckets: list[tuple[int, int]]

    @property
    def slides_ms(self) -> int:
        """Time, on the monotonic clock that times leases, at which the oldest bucket leaves the window."""
        return self.buckets[0][0] + self.window_ms


decode_rate_window = msgspec.msgpack.Decoder(RateWindowRecord).decode


decode_group = msgspec.msgpack.Decoder(GroupRecord).decode
