"""Message ids after a restore or a forced recovery.

The lost cluster issued ids that the restored tables do not know, and so did every other cluster from the same backup.
Programs may have stored them. So message numbers continue from a number that is derived from the wall time, in existing
queues and in all later ones. No queue gets 1,024 messages per millisecond on average, so the clock stays ahead of all
numbers in use, however often a backup is restored. Queue numbers have only 32 bits, and skip a fixed distance.

Each node is restored separately, and all must write the same log entry. So that entry cannot contain the current time.
`SkipIds` only requests the skip. It happens before the first command of the next entry, which has the time of a leader.

Owns the table ID_SKIP. Invariant: no command of a later entry issues an id before the requested skip.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftq.queues import keys, records
from raftq.queues.command_base import Effect, QueueCommand, Reply, handles
from raftq.queues.features.control_commands import IDS_SKIPPED, first_unused_id
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: (empty) -> IdSkipRecord, in a cluster that was restored or recovered
ID_SKIP = table(b"\x88")

QUEUE_NUMBERS_SKIPPED: Final = 1_000_000
#: No skip goes beyond this queue number: sequence numbers of SNS have nine digits for it. Ids stay unique without the
#: skip, by their message numbers.
SKIPPED_QUEUE_NUMBER_MAX: Final = 500_000_000


class SkipIds(QueueCommand, tag=68):
    """From the next entry on, issue no message id that another cluster with the same history has issued."""

    since = 11
    feature_name = "Restores"


class IdSkipRequested(Reply, tag=68):
    pass


class IdSkipRecord(msgspec.Struct, array_like=True, gc=False):
    #: Number of the first message of a new queue.
    first_number: int = 1
    #: The next entry begins with a skip.
    pending: bool = False


decode_id_skip = msgspec.msgpack.Decoder(IdSkipRecord).decode


class IdSkips(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        value = state.txn.get(ID_SKIP)
        self._use(IdSkipRecord() if value is None else decode_id_skip(value))

    def _use(self, record: IdSkipRecord) -> None:
        self._state.queues.first_number, self.pending = record.first_number, record.pending

    def _put(self, record: IdSkipRecord) -> None:
        self._state.txn.put(ID_SKIP, records.encode(record))
        self._use(record)

    def request(self) -> None:
        self._put(IdSkipRecord(self._state.queues.first_number, pending=True))

    def skip(self, meta: Meta) -> None:
        """Change all queues in one step, however many there are: the cluster has not served a write yet."""
        cluster, queues = self._state.cluster, self._state.queues
        numbers = [keys.queue_of(key) for key, _ in self._state.txn.scan(keys.QUEUE, keys.QUEUE + b"\xff")]
        existing = [queue for queue in map(queues.by_number, numbers) if queue is not None]
        highest = max([queues.first_number, *[queue.next_number for queue in existing]])
        by_clock = first_unused_id(0, meta.wall_ms)
        # The clock comes first: a fixed distance would be the same for each restore of one backup.
        first_number = by_clock if by_clock > highest else highest + IDS_SKIPPED
        for queue in existing:
            queue.next_number = first_number
            queues.mark_changed(queue)
        if cluster.last_queue + QUEUE_NUMBERS_SKIPPED <= SKIPPED_QUEUE_NUMBER_MAX:
            cluster.last_queue += QUEUE_NUMBERS_SKIPPED
        cluster.last_lease = max(cluster.last_lease, by_clock)  # `Incarnate` may have had only the time of the backup
        self._put(IdSkipRecord(first_number))


@handles(SkipIds)
def skip_ids(state: State, _meta: Meta, _command: SkipIds) -> tuple[IdSkipRequested, list[Effect]]:
    state.component(IdSkips).request()
    return IdSkipRequested(), []


class IdSkipReads(Reads):
    """Reads of the last skip."""

    __slots__ = ()

    def skipped_numbers(self) -> int:
        """Return what to add to another counter, such as the log index, so that no restore repeats its values."""
        return self._state.queues.first_number - 1

    def is_skip_pending(self) -> bool:
        """Return whether the next entry changes `skipped_numbers`."""
        return self._state.component(IdSkips).pending
