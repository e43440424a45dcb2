"""What remains of a lease whose only message was acked: one bit, so that a repeated ack still returns DONE.

Owns the tables ACKED_LEASE and ACKED_LEASE_TIMER. From `versions.ACKED_LEASE_BITS` on, such a lease loses its record
and its timer at its ack. So the lease of a short job never reaches the disk, and its deadline needs no log entry.

The timers of the bitmaps cause no `Expire` command. Each new bitmap removes two that have expired, so the table never
grows while it contains expired bitmaps. `Expire` commands that run for other reasons remove the rest.

Invariants: a bit counts at least until the deadline of its lease, and only if the lease has no record. An expired
bitmap has no effect, whether or not it was removed yet.
"""

from itertools import islice
from typing import Final

import msgspec

from raftq.queues import keys, records
from raftq.queues.records import Cluster
from raftq.queues.timer_index import TimerIndex
from raftq.replication.state_machine import Tables

#: Table: (queue, lease id // 256) -> (lease time at which the bitmap expires, bitmap of the acked leases).
ACKED_LEASE: Final = keys.table(b"\xd8")
#: Timer table: (lease time, key in ACKED_LEASE) -> empty.
ACKED_LEASE_TIMER: Final = keys.table(b"\xd9")
#: A bitmap expires at a multiple of this interval, so that its timer seldom moves.
INTERVAL_MS: Final = 10_000

decode_bitmap = msgspec.msgpack.Decoder(tuple[int, bytes]).decode


def _key(queue: int, part: int) -> bytes:
    return ACKED_LEASE + keys.lease(queue, part)[1:]


class AckedLeases:
    __slots__ = ("_cluster", "_deadlines", "_timers", "_txn", "pending")

    def __init__(self, txn: Tables, cluster: Cluster, deadlines: TimerIndex) -> None:
        self._txn = txn
        self._cluster = cluster
        self._deadlines = deadlines
        self._timers = TimerIndex(txn, ACKED_LEASE_TIMER)
        #: (queue, lease id // 256) -> [latest deadline, bits], for the acks of the current log entry.
        self.pending: dict[tuple[int, int], list[int]] = {}

    def replace(self, queue: int, lease_id: int, key: bytes, deadline_ms: int) -> None:
        """Replace the lease's record, which is stored at `key`, by a bit."""
        self._txn.delete(key)
        self._deadlines.remove(deadline_ms, key)
        if (part := self.pending.get((queue, lease_id >> 8))) is None:
            self.pending[queue, lease_id >> 8] = [deadline_ms, 1 << (lease_id & 255)]
            return
        part[1] |= 1 << (lease_id & 255)
        if deadline_ms > part[0]:
            part[0] = deadline_ms

    def contains(self, queue: int, lease_id: int) -> bool:
        _, bits = self.pending.get((queue, lease_id >> 8), (0, 0))
        if (value := self._txn.get(_key(queue, lease_id >> 8))) is not None:
            expires_ms, stored = decode_bitmap(value)
            if expires_ms > self._cluster.lease_ms:
                bits |= records.decode_bits(stored)
        return bool(bits >> (lease_id & 255) & 1)

    def flush(self) -> None:
        """Write the bits of the current log entry."""
        now_ms = self._cluster.lease_ms
        new_bitmaps = 0
        for (queue, part), (deadline_ms, bits) in self.pending.items():
            key = _key(queue, part)
            expires_ms = 0
            if (value := self._txn.get(key)) is None:
                new_bitmaps += 1
            else:
                expires_ms, stored = decode_bitmap(value)
            all_bits = bits | records.decode_bits(stored) if expires_ms > now_ms else bits
            if expires_ms <= deadline_ms or expires_ms <= now_ms:
                if value is not None:
                    self._timers.remove(expires_ms, key)
                expires_ms = keys.after(max(deadline_ms, now_ms) // INTERVAL_MS * INTERVAL_MS, INTERVAL_MS)
                self._timers.add(expires_ms, key)
            self._txn.put(key, records.encode((expires_ms, records.encode_bits(all_bits))))
        self.pending.clear()
        if new_bitmaps:
            self.remove_expired(2 * new_bitmaps)

    def remove_expired(self, count_max: int) -> None:
        for expires_ms, key in islice(self._timers.due(self._cluster.lease_ms), count_max):
            self._timers.remove(expires_ms, key)
            self._txn.delete(key)
