"""Keeps message ids unique after a restore or a forced recovery, by skipping ahead in the sequence numbers.

The lost cluster issued ids that the restored tables do not know, and so did every other cluster restored from the same
backup. Programs may have stored these ids. So sequence numbers continue from a value derived from the wall time, in
existing queues and in all later queues. No queue gets 1,024 messages per millisecond on average, so this value stays
ahead of all numbers in use, however often a backup is restored. Queue numbers have only 32 bits, and skip a fixed
distance.

Each node is restored separately, and all must write the same log entry, so that entry cannot contain the current time.
`SkipIds` therefore only requests the skip. The skip happens before the first command of the next entry, which carries a
leader's time.

Owns the tables ID_SKIP and ID_CLOCK. Invariant: no command of a later entry issues an id before the requested skip has
happened.
"""

from typing import Final

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.command_base import Effect, QueueCommand, Reply, handles
from raftq.queues.features.control_commands import IDS_SKIPPED, first_unused_id
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.state import State
from raftq.replication.state_machine import Meta, Tables

#: Table with a single IdSkipRecord, which exists only in a cluster that was restored or recovered.
ID_SKIP = table(b"\x88")
#: Table with a single record: the milliseconds that are added to the wall time from which ids are derived. It exists
#: only after a restore that has set the time back, see `on_clock_reset`.
ID_CLOCK = table(b"\xde")
#: 2025-01-01, which is before the real time of every backup.
_BEFORE_ALL_BACKUPS_MS: Final = 1_735_689_600_000

QUEUE_NUMBERS_SKIPPED: Final = 1_000_000
#: A restore does not advance queue numbers beyond this value, because the sequence numbers of the SNS API have only
#: nine digits for the queue number. Message ids stay unique even then, because their sequence numbers still skip ahead.
SKIPPED_QUEUE_NUMBER_MAX: Final = 500_000_000


class SkipIds(QueueCommand, tag=68):
    """Make message ids skip ahead from the next log entry on, after a restore or a forced recovery.

    This avoids the ids that the lost cluster, or another cluster restored from the same backup, has issued.
    """

    since = versions.SKIPPED_IDS


class IdSkipRequested(Reply, tag=68):
    pass


class IdSkipRecord(msgspec.Struct, array_like=True, gc=False):
    #: Sequence number of the first message of a newly created queue.
    first_number: int = 1
    #: True if a skip was requested, and happens at the start of the next log entry.
    pending: bool = False


decode_id_skip = msgspec.msgpack.Decoder(IdSkipRecord).decode


class IdSkips(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        value = state.txn.get(ID_SKIP)
        self._use(IdSkipRecord() if value is None else decode_id_skip(value))

    def _use(self, record: IdSkipRecord) -> None:
        self._state.queues.first_number = record.first_number
        self.pending = record.pending

    def _put(self, record: IdSkipRecord) -> None:
        self._state.txn.put(ID_SKIP, records.encode(record))
        self._use(record)

    def request(self) -> None:
        self._put(IdSkipRecord(self._state.queues.first_number, pending=True))

    def skip(self, meta: Meta) -> None:
        """Advance the sequence numbers of all queues, and the counters of queue numbers and lease ids.

        This is done at once, however many queues there are. That is acceptable because the restored cluster has not
        served a write yet.
        """
        cluster = self._state.cluster
        queues = self._state.queues
        numbers = [keys.queue_of(key) for key, _ in self._state.txn.scan(keys.QUEUE, keys.QUEUE + b"\xff")]
        existing = [queue for queue in map(queues.by_number, numbers) if queue is not None]
        highest = max([queues.first_number, *[queue.next_number for queue in existing]])
        by_clock = first_unused_id(0, meta.wall_ms + _id_clock_ms(self._state.txn))
        # Prefer the value derived from the clock: a fixed distance would give the same ids for each restore of one
        # backup.
        first_number = by_clock if by_clock > highest else highest + IDS_SKIPPED
        for queue in existing:
            queue.next_number = first_number
            queues.mark_changed(queue)
        if cluster.last_queue + QUEUE_NUMBERS_SKIPPED <= SKIPPED_QUEUE_NUMBER_MAX:
            cluster.last_queue += QUEUE_NUMBERS_SKIPPED
        # The earlier `Incarnate` command also advances lease ids by the clock, but it may have had only the time of the
        # backup.
        cluster.last_lease = max(cluster.last_lease, by_clock)
        self._put(IdSkipRecord(first_number))


def _id_clock_ms(txn: Tables) -> int:
    value = txn.get(ID_CLOCK)
    return 0 if value is None else records.decode_int(value)


def on_clock_reset(txn: Tables, old_ms: int) -> None:
    """Keep ids ahead of those from the wall time `old_ms`, in tables whose time a restore sets back.

    Other clusters have continued from `old_ms`, but for less than the real time since `_BEFORE_ALL_BACKUPS_MS`.
    """
    txn.put(ID_CLOCK, records.encode(_id_clock_ms(txn) + max(old_ms - _BEFORE_ALL_BACKUPS_MS, 0)))


@handles(SkipIds)
def skip_ids(state: State, _meta: Meta, _command: SkipIds) -> tuple[IdSkipRequested, list[Effect]]:
    state.component(IdSkips).request()
    return IdSkipRequested(), []


class IdSkipReads(Reads):
    """Queries about the id skip after the last restore or recovery."""

    __slots__ = ()

    def skipped_numbers(self) -> int:
        """Return how far sequence numbers were advanced by restores, or 0 if there was none.

        Add it to another counter, such as the log index, so that the counter's values are not repeated after a restore.
        """
        return self._state.queues.first_number - 1

    def is_skip_pending(self) -> bool:
        """Return whether the next log entry changes `skipped_numbers`."""
        return self._state.component(IdSkips).pending
