"""`Cleanup`: lets a job in a process run its `finally` blocks before a shutdown kills that process.

Invariant: the job holds its leases while it cleans up, and cannot settle them. They are released after the kill, so the
job is never acked, never fails, and never runs beside its next attempt.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from raftq.client.consuming.delivery import lease_of
from raftq.client.log import Log, RateLimitedLog
from raftq.worker.delivery import HandlerDelivery
from raftq.worker.processes.messages import JobCrashed

#: A lost lease cancels no bulk call, so the wait looks for one this often.
LEASE_CHECK_SECONDS = 0.1

_log = Log("raftq.worker")


class Cleanup:
    """seconds: how long an interrupted job may take. 0: it is killed without an interruption."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._is_grace_over = False
        self._skipped: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        #: The jobs of one task share a warning.
        self._log = RateLimitedLog(_log)

    def on_end_of_grace(self) -> None:
        """Must be called before the shutdown cancels the jobs."""
        self._is_grace_over = True

    def skip(self) -> None:
        """End the grace period and all cleanups at once, as a second signal does."""
        self._is_grace_over = True
        if not self._skipped.done():
            self._skipped.set_result(None)

    async def before_kill(
        self, name: str, deliveries: Sequence[HandlerDelivery], call: asyncio.Future[Any], interrupt: Callable[[], None]
    ) -> None:
        """Interrupt a cancelled job, and wait for its `call`, if it was the shutdown that has cancelled it."""
        # After a lost lease, a cleanup could free a lock of the job's next attempt.
        if not self._is_grace_over or call.done() or _has_lost_lease(deliveries):
            return

        try:
            if self._seconds and not self._skipped.done():
                for delivery in deliveries:
                    delivery.revoke()
                interrupt()
                await self._wait(call, deliveries)
        finally:
            if not call.done() or _has_crashed(call):
                why = self._why_skipped(call, deliveries)
                self._log.warning(f"{name} is killed, so its `finally` and `with` blocks may not run: {why}")

    async def _wait(self, call: asyncio.Future[Any], deliveries: Sequence[HandlerDelivery]) -> None:
        now = asyncio.get_running_loop().time
        until = now() + self._seconds
        while not (call.done() or self._skipped.done() or _has_lost_lease(deliveries)) and now() < until:
            seconds = min(LEASE_CHECK_SECONDS, until - now())
            await asyncio.wait([call, self._skipped], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)

    def _why_skipped(self, call: asyncio.Future[Any], deliveries: Sequence[HandlerDelivery]) -> str:
        if call.done():
            return "its process has ended at the interruption. Let the job leave the handler of SIGTERM in place"
        if _has_lost_lease(deliveries):
            return "it has lost its lease, so its next attempt may have begun"
        if self._skipped.done():
            return "a second signal allows no cleanup, not even with --cleanup"
        if self._seconds:
            return (
                f"it had {self._seconds:g} s to clean up. Raise --cleanup or cleanup_seconds, unless it was in a long "
                "call in C, such as a query of psycopg2, which does not see the interruption"
            )
        return "to interrupt it first, pass --cleanup 5s or Worker(cleanup_seconds=5), or raise --grace"


def _has_crashed(call: asyncio.Future[Any]) -> bool:
    return not call.cancelled() and isinstance(call.exception(), JobCrashed)


def _has_lost_lease(deliveries: Sequence[HandlerDelivery]) -> bool:
    """A revoked delivery calls itself lost, so this asks its lease."""
    return any(lease_of(delivery).is_lost for delivery in deliveries)
