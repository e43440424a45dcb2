"""The tables of group keys and of rate limits."""

from __future__ import annotations

import msgspec

from raftq.queues.keys import QUEUE_PREFIX_BYTES, queue_prefix, table

#: queue priority number -> Piece: ready message with a group key, if the queue limits groups
MEMBER = table(b"m", cleanup_order=14)
#: queue priority number -> group key: the same, only those that can be leased now
ELIGIBLE = table(b"e", cleanup_order=15)
#: queue length group key -> GroupRecord
#: queue length group key priority number -> (empty): the ready messages of a group key in order
GROUP = table(b"j", cleanup_order=16)
#: queue length group key -> TogetherRecord: leased messages of a group key that one lease has taken together
GROUP_LEASE = table(b"J", cleanup_order=17)
#: queue priority number -> group key: ready message before all leased ones of its group key
RETURNED_HEAD = table(b"E", cleanup_order=18)
#: queue length group key -> RecentRecord: messages of a group key, or without one of the whole queue, that were leased
#: lately, if there is a rate limit
RATE_WINDOW = table(b"D", cleanup_order=22, survives_purge=True)
#: Follows a group key in GROUP: sorts after all messages of the key.
GROUP_END = b"\xff"


def group_record_key(queue: int, group_key: bytes) -> bytes:
    """Return the key of a group's record. The group key has at most 255 bytes.

    Followed by `position_in_group`, it is the key of one of the group's messages.
    """
    return b"%b%c%b" % (queue_prefix(GROUP, queue), len(group_key), group_key)


def rate_window_key(queue: int, group_key: bytes) -> bytes:
    return b"%b%c%b" % (queue_prefix(RATE_WINDOW, queue), len(group_key), group_key)


def group_of(key: bytes) -> bytes:
    """Return the group key in a key made by `group` or `recent`."""
    return key[QUEUE_PREFIX_BYTES + 1 :]


def position_in_group(position_key: bytes) -> bytes:
    """Return the end of a key made by `place`, which sorts the messages of a group."""
    return position_key[QUEUE_PREFIX_BYTES:]


class GroupRecord(msgspec.Struct, array_like=True, gc=False):
    """Counts of one group key. It exists while any of them is above 0."""

    leased: int = 0
    #: Messages that came back with a delay.
    held_back: int = 0
    #: Ready messages that can be leased now, and those that cannot.
    eligible: int = 0
    blocked: int = 0
    #: Eligible messages have places (`keys.in_group`) before the frontier, blocked ones do not.
    frontier: bytes = b"\0"


class GroupLeaseRecord(msgspec.Struct, array_like=True, gc=False):
    """Leased messages of one group key, as places (`keys.in_group`) in order. It exists while there are any."""

    positions: list[bytes]
    #: Place of the group's message in FRONT, or b"".
    returned_head: bytes = b""


decode_group_lease = msgspec.msgpack.Decoder(GroupLeaseRecord).decode


class RateWindowRecord(msgspec.Struct, array_like=True, gc=False):
    """How many messages of a queue, or of one of its group keys, were leased in the last window of its rate limit."""

    #: Key of the queue.
    queue: str
    window_ms: int
    #: (lease time, number of messages), the earliest first. It is never empty.
    buckets: list[tuple[int, int]]

    @property
    def slides_ms(self) -> int:
        """Lease time at which the first of them leave the window."""
        return self.buckets[0][0] + self.window_ms


decode_rate_window = msgspec.msgpack.Decoder(RateWindowRecord).decode


decode_group = msgspec.msgpack.Decoder(GroupRecord).decode
