"""Compares the replies of the state machine between the leader and its followers, by running sums of their hashes.

Each node adds a hash for every entry that it applies. A follower sends its sum with its append responses, and the
leader compares the growth since the last response with that of its own sum. So a lost response leaves no gap.

A mismatch only starts a digest: it does not show which of the two nodes is wrong.
"""

from typing import Any, Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftq.replication.state_machine import DetailedReply

#: A node keeps the sums of one to two times this many entries. A follower that lags further is not compared.
_ENTRIES: Final = 2048
_MASK: Final = (1 << 62) - 1

#: (first log index, last log index, sum of the hashes of these entries).
ReplySum = tuple[int, int, int]

_encode = msgspec.msgpack.Encoder().encode


class ReplyHashes:
    def __init__(self) -> None:
        #: Follower -> its last sum that was compared.
        self._compared: dict[str, ReplySum] = {}
        self.reset()

    def reset(self) -> None:
        """Start new sums, because a snapshot has skipped entries."""
        #: The sum of all entries since the start or the reset, or None.
        self.total: ReplySum | None = None
        #: Log index -> the sum before and after that entry, in two generations.
        self._sums: dict[int, tuple[int, int]] = {}
        self._older_sums: dict[int, tuple[int, int]] = {}
        self._rotate_at = 0

    def add(self, index: int, replies: list[Any]) -> None:
        """Add the replies of an applied entry. An entry that is replayed after a rollback counts only once."""
        first, last, before = self.total or (index, 0, 0)
        if index <= last:
            return
        try:
            # Only the node that was asked has the details of a reply.
            encoded = _encode([reply.reply if type(reply) is DetailedReply else reply for reply in replies])
        except OverflowError, TypeError, UnicodeError:  # a diagnostic must not stop the node
            encoded = b""
        after = (before + xxh3_64_intdigest(encoded, index)) & _MASK
        if index >= self._rotate_at:
            self._older_sums = self._sums
            self._sums = {}
            self._rotate_at = index + _ENTRIES
        self._sums[index] = before, after
        self.total = first, index, after

    def differs(self, node: str, theirs: ReplySum) -> bool:
        """Return whether the replies of `node` differ from this node's, in the entries that were not compared yet."""
        previous = self._compared.get(node)
        if previous == theirs:
            return False
        first, last, total = theirs
        own = self._sums.get(last) or self._older_sums.get(last)
        if own is None:
            return False
        self._compared[node] = theirs
        is_continued = previous is not None and previous[0] == first and previous[1] < last
        if previous and is_continued:
            since, their_base = previous[1:]
        else:
            since = first
            their_base = 0
        base = self._sums.get(since) or self._older_sums.get(since)
        return base is not None and (own[1] - base[is_continued] - total + their_base) & _MASK != 0
