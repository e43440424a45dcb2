"""`HeldMessage`: a message of a list, from its lease until its settlement."""

import asyncio
import pickle
from collections.abc import Awaitable, Callable

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.errors import RaftqError
from raftq.worker import log_fields
from raftq.worker.failures.decision import DeliveryOutcome
from raftq.worker.failures.failure_log import log_failed_settlement
from raftq.worker.job_state import attach_job, job_of
from raftq.worker.metrics import DeliveryCounts
from raftq.worker.threads.kept_locks import wait_for_threads

#: Settles a message, and returns the outcome for the metrics.
Settlement = Callable[[], Awaitable[DeliveryOutcome]]


class HeldMessage:
    """Each message has a task that waits for `settle`, so that the settlements of a list share their requests.

    Cancelling that task releases the message.
    """

    def __init__(self, delivery: Delivery, counts: DeliveryCounts, loop: asyncio.AbstractEventLoop) -> None:
        attach_job(delivery)
        self.delivery = delivery
        self.lease = lease_of(delivery)
        self._job = job_of(delivery)
        self.failures = delivery.failures
        self.group = delivery.group
        body = delivery.body
        self._pickled_body = None if isinstance(body, str | bytes) else pickle.dumps(body)
        self.body_bytes = len(self._pickled_body or body)
        #: Dropped when it has run, since it refers to the call's error, and the list may need many more calls.
        self._settlement: Settlement | None = None
        self._is_decided: asyncio.Future[None] = loop.create_future()
        self.task = loop.create_task(self._hold(counts))

    def is_open(self) -> bool:
        """Return whether the message still needs a call."""
        return not (self._is_decided.done() or self.lease.is_settling or self.lease.is_lost)

    @property
    def keeps_lock(self) -> bool:
        """Whether the message's call has timed out, and its settlement waits for that call's threads."""
        return self._job.kept_lock is not None

    def restore_body(self) -> None:
        """Undo what an earlier call or a validator has changed in the body, which could make a good message fail."""
        if self._pickled_body is not None:
            self.delivery.body = pickle.loads(self._pickled_body)  # noqa: S301 - pickled by this object

    def settle(self, settlement: Settlement) -> None:
        """Start the settlement, unless the message has one or its lease is lost."""
        if not self._is_decided.done():
            self._settlement = settlement
            self._is_decided.set_result(None)

    async def _hold(self, counts: DeliveryCounts) -> None:
        delivery = self.delivery
        with log_fields.delivery_context(delivery), counts.delivery(delivery.queue) as count:
            try:
                async with delivery:
                    await self._is_decided
                    assert self._settlement is not None
                    if self._job.kept_lock is not None:
                        await wait_for_threads(delivery)
                    if not self.lease.is_lost:
                        count.outcome = await self._settlement()
            except RaftqError as error:
                count.outcome = log_failed_settlement(delivery, error)
            finally:
                self._settlement = None
