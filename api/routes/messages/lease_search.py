"""Finds a live message together with its lease, which alone has the counts and the deadline of a leased message.

No table leads from a message to its lease, so the queue's leases are scanned, the newest first, in a limited number of
steps. The jobs of a list share one such scan.
"""

from collections import defaultdict
from functools import partial
from typing import Final

from raftq.api.request.context import RequestContext
from raftq.queues import keys
from raftq.queues.reads.leased_messages import LeasedRun
from raftq.queues.records import MessagePosition
from raftq.queues.views.view import PeekedMessage

#: Maximum number of steps of a scan. A message in an older lease is returned without the fields of that lease.
_STEPS_MAX: Final = 11
#: How many consecutive sequence numbers share a bucket of a `_QueueScan`. One lease can hold thousands of messages.
_BUCKET_NUMBERS: Final = 64


async def search(ctx: RequestContext, queue: str, position: MessagePosition, above: int = 0) -> PeekedMessage | None:
    """Return the message, or None if it is not in the queue. Only the leases with ids above `above` are scanned."""

    def read(below: int) -> tuple[PeekedMessage | None, int | None]:
        return ctx.node.replica.stale().search(queue, *position[1:], below, above)

    message, below = read(keys.NUMBER_MAX)
    for _ in range(_STEPS_MAX - 1):
        if below is None:
            break
        message, below = await ctx.shared.scanner.step(partial(read, below))
    return message


class SharedLeaseScan:
    """Searches the messages of one request, and scans the leases of each queue only once for all of them."""

    def __init__(self, ctx: RequestContext) -> None:
        self._ctx = ctx
        #: Queue number -> the scan of its leases so far.
        self._scans: dict[int, _QueueScan] = {}

    async def search(self, queue: str, position: MessagePosition) -> PeekedMessage | None:
        """Like the function `search`. `position` must have the number of the queue."""
        ctx = self._ctx
        stale = ctx.node.replica.stale
        if stale().state_of(position) != "leased":
            return await search(ctx, queue, position)

        if position[0] not in self._scans:
            self._scans[position[0]] = _QueueScan(ctx, position[0])
        scan = self._scans[position[0]]
        lease_id = await scan.find_lease(*position[1:])

        if stale().key_of(position[0]) != queue:  # the queue was purged or deleted during the scan
            return None
        if lease_id is None:
            return await search(ctx, queue, position, above=scan.last_lease)

        message, _ = stale().search(queue, *position[1:], below=lease_id + 1, above=lease_id - 1)
        is_still_in_lease = message is not None and message.deadline_ms is not None
        return message if is_still_in_lease else await search(ctx, queue, position)


class _QueueScan:
    """A scan of the leases that a queue had at its start. It continues only as far as the searches need."""

    def __init__(self, ctx: RequestContext, queue_number: int) -> None:
        self._ctx = ctx
        self._queue_number = queue_number
        self.last_lease = ctx.node.replica.stale().last_lease
        #: The scan continues below this lease id. None once it is complete.
        self._below: int | None = self.last_lease + 1
        self._steps_left = _STEPS_MAX
        #: (priority, bucket) -> the runs that have a message in the bucket, the newest lease first.
        self._runs: defaultdict[tuple[int, int], list[LeasedRun]] = defaultdict(list)

    async def find_lease(self, priority: int, number: int) -> int | None:
        """Return the id of the newest lease that has delivered the message, or None if the scan finds none."""
        while True:
            for run in self._runs[priority, number // _BUCKET_NUMBERS]:
                if number in run.numbers:
                    return run.lease_id

            if self._below is None or not self._steps_left:
                return None
            await self._ctx.shared.scanner.step(partial(self._scan_step, self._below))

    def _scan_step(self, below: int) -> None:
        runs, self._below = self._ctx.node.replica.stale().leased_runs(self._queue_number, below)
        self._steps_left -= 1

        for run in runs:
            for bucket in range(run.numbers[0] // _BUCKET_NUMBERS, run.numbers[-1] // _BUCKET_NUMBERS + 1):
                self._runs[run.priority, bucket].append(run)
