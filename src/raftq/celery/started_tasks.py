"""Keeps the leases of the tasks that Celery acks before they run, so that a crash leaves a dead letter.

Such an ack means "never start this again". So the node is told that the task has started, and from then on it
dead-letters the task if the lease ends without an ack. Everything here runs in the background thread.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.consuming.lease import LINGER_SECONDS
from raftq.client.errors import RaftqError
from raftq.requests import STARTED_ONCE


class StartedTasks:
    """ack: acks a task whose start no node has recorded, as other brokers do."""

    def __init__(self, client: AsyncClient, ack: Callable[[Delivery], Awaitable[None]]) -> None:
        self._client = client
        self._ack = ack
        #: First receipt -> a task that is running. It outlasts its channel.
        self.running: dict[str, Delivery] = {}

    def add(self, receipt: str, delivery: Delivery) -> None:
        # Nothing extends a lost lease, so the running task would become a dead letter.
        if not lease_of(delivery).is_lost:
            self.running[receipt] = delivery

    async def record(self, receipts: Sequence[str]) -> None:
        """Tell the cluster of these starts. A task that ends within the usual delay of an ack needs only that ack."""
        await asyncio.sleep(LINGER_SECONDS)
        running = [receipt for receipt in receipts if receipt in self.running]
        await asyncio.gather(*[self._record(receipt, self.running[receipt]) for receipt in running])

    async def _record(self, receipt: str, delivery: Delivery) -> None:
        lease = lease_of(delivery)
        options = {"lease_seconds": lease.seconds, "expiry_reason": STARTED_ONCE}
        with suppress(RaftqError):
            if await self._client.leases.settle(lease, "extend", options) == "done":
                return

        if self.running.pop(receipt, None) is not None:
            await self._ack(delivery)
