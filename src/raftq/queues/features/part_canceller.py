"""Builds the commands with which the leader cancels the parts of cancelled batches, one bounded step at a time.

The scan is not part of the replicated state: a new leader starts it again, and finds only what is left. Parts can move
behind the scan, as dead letters or by a redrive, so it is repeated until a whole pass finds nothing. The passes end
because a cancelled batch gets no further parts. Parts in quarantine wait.
"""

from dataclasses import dataclass
from typing import Final

from raftq.queues import versions
from raftq.queues.features.batches.batches import Batches
from raftq.queues.features.batches.cancelled_parts import CancelMessages
from raftq.queues.features.batches.part_reads import PartReads
from raftq.queues.features.message_options import consecutive_runs
from raftq.queues.features.quarantine import owners
from raftq.queues.features.quarantine.quarantines import Quarantines
from raftq.queues.state import State

#: Number of parts, and of records of other batches, that one step reads.
STEP_PARTS_MAX = 250
#: Pause of a scan that has met a quarantine, or has raised an exception.
RETRY_MS: Final = 5_000


@dataclass
class _Scan:
    #: Lease time of the next step. None: no part is left to cancel.
    due_ms: int | None = 0
    cursor: bytes | None = None
    #: What the current pass has met so far.
    has_parts: bool = False
    has_quarantine: bool = False


class PartCanceller:
    def __init__(self, state: State) -> None:
        self._state = state
        self._batches = state.component(Batches)
        self._quarantined = state.component(Quarantines).by_owner
        self._scans: dict[int, _Scan] = {}

    def due(self, now_ms: int) -> tuple[list[CancelMessages], int | None]:
        """Return the commands to propose now, and the lease time at which to call again. The batches take turns."""
        if not self._batches.cancelled or self._state.cluster.version < versions.CANCELLED_PARTS:
            return [], None
        self._scans = {batch: self._scans.get(batch) or _Scan() for batch in self._batches.cancelled}
        waiting = [(scan.due_ms, batch) for batch, scan in self._scans.items() if scan.due_ms is not None]
        if not waiting:
            return [], None
        due_ms, batch = min(waiting)
        return ([], due_ms) if due_ms > now_ms else (self._step(batch, self._scans[batch], now_ms), now_ms + 1)

    def _step(self, batch: int, scan: _Scan, now_ms: int) -> list[CancelMessages]:
        def is_quarantined(queue: str) -> bool:
            found = owners.of_queue(self._state, queue) in self._quarantined
            scan.has_quarantine |= found
            return found

        scan.due_ms = now_ms + RETRY_MS  # set first, so that an exception below does not stop the other timers
        if owners.owner("batch", self._batches.read(batch).key) in self._quarantined:
            return []
        parts, scan.cursor = PartReads(self._state).parts_to_cancel(batch, STEP_PARTS_MAX, scan.cursor, is_quarantined)
        scan.has_parts |= bool(parts)
        if scan.cursor is not None or scan.has_parts:
            scan.due_ms = now_ms
        elif not scan.has_quarantine:
            scan.due_ms = None
        if scan.cursor is None:
            scan.has_parts = scan.has_quarantine = False
        return [
            CancelMessages(parts[offset].queue, *position, self._batches.cancelled[batch], count)
            for position, offset, count in consecutive_runs([part.position for part in parts])
        ]
