"""A worker that holds one job of a healthy queue for the whole run, and extends its lease as a real worker does."""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq.chaos.simulation.clients import Clients, SimClient
from raftq.chaos.simulation.containment_nemesis import COLD, COLD_BODY
from raftq.chaos.simulation.history import Op
from raftq.queues import commands, message_format
from raftq.queues.commands import Command, Enqueue, EnqueuePart, Extend, Lease
from raftq.queues.replies import Leased, Settled

#: In its own namespace, so that no planted defect names it.
_QUEUE: Final = "healthy/held"
LEASE_MS: Final = 1000
_EXTEND_SECONDS: Final = 0.2


def _enqueue(queue: str, body: bytes) -> Enqueue:
    message = message_format.pack_message(body, kind=message_format.BINARY)
    return Enqueue(queue, [EnqueuePart(0, None, message_format.pack([message]))])


class Bystander(SimClient):
    def __init__(
        self, clients: Clients, serving_seconds: Callable[[], float], on_lost: Callable[[float], None]
    ) -> None:
        """`serving_seconds` is a clock that runs while the cluster may serve clients. `on_lost` is called with the time
        on that clock between the last extension and the loss of the lease.
        """
        super().__init__(clients, "c98", clients.cluster.rng_for("c98"), 0.0)
        self._serving_seconds = serving_seconds
        self._on_lost = on_lost

    async def run(self) -> None:
        # A lookup that misses reads the neighbouring records, so the cold record lies between two others.
        for body in (b"before", COLD_BODY, b"after"):
            await self._insist(_enqueue(COLD, body))
        while not self._clients.stopped:
            await self._insist(_enqueue(_QUEUE, b"%d" % next(self._serial)))
            op = await self._insist(Lease(_QUEUE, 1, lease_ms=2 * LEASE_MS + next(self._serial)))
            if op is not None and isinstance(op.reply, Leased) and op.reply.ranges and not op.may_be_wrong:
                await self._hold(op.reply)

    async def _hold(self, lease: Leased) -> None:
        extended_at = None
        while not self._clients.stopped:
            sent_at = self._serving_seconds()
            # The checker tells the commands apart by their lease times.
            op = await self._insist(
                Extend(_QUEUE, lease.queue_number, [self._receipts(lease)], LEASE_MS + next(self._serial))
            )
            if op is None or op.may_be_wrong or not isinstance(op.reply, Settled):
                return
            if op.reply.results != [bytes(1)]:
                if extended_at is not None:
                    self._on_lost(self._serving_seconds() - extended_at)
                return
            extended_at = sent_at
            await asyncio.sleep(_EXTEND_SECONDS)

    async def _insist(self, command: Command) -> Op | None:
        """Repeat the command until it succeeds. Return None if the run ends first."""
        encoded = commands.encode(command)
        while not self._clients.stopped:
            op = await self._attempt_write(command, encoded, 0.5)
            if op is not None and op.outcome == "ok":
                return op
            await asyncio.sleep(0.05)
        return None
