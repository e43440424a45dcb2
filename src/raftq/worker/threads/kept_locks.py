"""`KeptLocks`: keeps the lease of a job that has timed out until its threads have ended, if that lease is a lock.

Python cannot stop a thread. If the lease ended at the timeout, the queue would start the retry, and then the next job,
beside that thread. Only a limit of one is a lock. A few calls that hang would use up a higher limit.

Such a job holds no slot. Its failure is settled when the wait is over. A worker that stops keeps its locks while it
waits for other jobs anyway, but never waits for a lock alone.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import Context
from typing import Any

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.connection.worker_identity import LockReport
from raftq.client.consuming import leases
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.consuming.lease import Lease
from raftq.client.log import Log
from raftq.worker.job_state import job_of

#: The first and the longest interval between two checks of the threads.
CHECK_SECONDS = 0.05
CHECK_SECONDS_MAX = 0.5

_log = Log("raftq.worker")


class KeptLocks:
    """The leases of a worker that wait for timed-out threads.

    count_jobs: returns the number of the worker's unsettled deliveries, including those that keep a lock.
    """

    def __init__(self, stopping: asyncio.Event, count_jobs: Callable[[], int]) -> None:
        self._stopping = stopping
        self._count_jobs = count_jobs
        #: Set for all locks at once, since the settlement of one would look like another job to the rest.
        self._ending = asyncio.Event()
        #: The task that waits for the threads of a call -> the leases that it keeps.
        self._waits: dict[asyncio.Task[None], list[Lease]] = {}
        #: By client and queue: the report of each of these tasks. The oldest is first.
        self._reports: dict[tuple[AsyncClient, str], dict[asyncio.Task[None], LockReport]] = {}

    def __len__(self) -> int:
        return sum(lease.keeper.is_held(lease) for kept in self._waits.values() for lease in kept)

    def __contains__(self, lease: Lease) -> bool:
        return any(lease in kept for kept in self._waits.values())

    def keep(
        self,
        client: AsyncClient,
        name: str,
        deliveries: Sequence[Delivery],
        settings: Mapping[str, Any],
        still_runs: Callable[[], bool],
        timeout: TimeoutError,
    ) -> bool:
        """Keep those leases of a timed-out call that are locks, and return whether there are any.

        Their deliveries must go through `wait_for_threads` before they are settled.
        """
        locks = [delivery for delivery in deliveries if _holds_lock(delivery, settings)]
        if not locks or not still_runs():
            return False

        kept = list(map(lease_of, locks))
        subject = kept[0].subject if len(kept) == 1 else f"{len(kept)} messages of {kept[0].queue}"
        _log.warning(
            "%s has timed out with %s, but its code still runs. It keeps its lock until that code has ended, for at "
            "most %g s",
            name,
            subject,
            leases.CANCELLED_SECONDS_MAX,
        )
        wait = asyncio.create_task(self._wait(name, subject, kept, still_runs), context=Context())
        self._waits[wait] = kept
        wait.add_done_callback(self._waits.pop)
        error = str(timeout) if internals.codec_of(client) is None else ""  # a codec hides each failure's reason
        self._report(client, locks[0].queue, wait, LockReport(name, len(kept), time.time_ns() // 1_000_000, error))

        for delivery, lease in zip(locks, kept, strict=True):
            job_of(delivery).kept_lock = wait
            lease.shield()  # a cancellation of the message must not end the lease either
            lease.limit_guard(leases.CANCELLED_SECONDS_MAX)
        return True

    def _report(self, client: AsyncClient, queue: str, wait: asyncio.Task[None], report: LockReport) -> None:
        """Name the locks in the queue's lease requests until `wait` is done. The nodes see no failure before then."""
        reports = self._reports.setdefault((client, queue), {})

        def update_header() -> None:
            oldest = next(iter(reports.values()), None)
            count = sum(each.locks for each in reports.values())
            internals.headers_of(client).report_locks(queue, oldest and oldest._replace(locks=count))

        def withdraw(_wait: object) -> None:
            del reports[wait]
            update_header()

        reports[wait] = report
        update_header()
        wait.add_done_callback(withdraw)

    async def _wait(self, name: str, subject: str, kept: list[Lease], still_runs: Callable[[], bool]) -> None:
        now = asyncio.get_running_loop().time
        began = now()
        while still_runs() and any(lease.keeper.is_held(lease) for lease in kept):
            seconds = now() - began
            seconds_left = leases.CANCELLED_SECONDS_MAX - seconds
            if seconds_left <= 0 or self._is_worker_ending():
                _log.error("%s still runs with %s, but gives up its lock: other jobs may run beside it", name, subject)
                return

            if self._stopping.is_set():
                event = self._ending
                check_seconds = CHECK_SECONDS
            else:
                event = self._stopping
                check_seconds = min(max(seconds / 20, CHECK_SECONDS), CHECK_SECONDS_MAX)
            with suppress(TimeoutError):
                async with asyncio.timeout(min(check_seconds, seconds_left)):
                    await event.wait()

    def _is_worker_ending(self) -> bool:
        if self._stopping.is_set() and self._count_jobs() <= sum(map(len, self._waits.values())):
            self._ending.set()
        return self._ending.is_set()


async def wait_for_threads(delivery: Delivery) -> None:
    """Wait while the delivery keeps its lock. If its message was cancelled meanwhile, its lease is then lost."""
    wait = job_of(delivery).kept_lock
    assert wait is not None
    try:
        await asyncio.wait([wait])  # unlike `await`, a cancellation leaves the wait to the call's other messages
    except asyncio.CancelledError:  # the grace period is over, but the worker still waits for other jobs to clean up
        await asyncio.wait([wait])
        raise
    lease_of(delivery).unshield()


def _holds_lock(delivery: Delivery, settings: Mapping[str, Any]) -> bool:
    """Return whether the message is still leased under a limit of one. `strict_order` implies one for each group."""
    lease = lease_of(delivery)
    if lease.is_settling or not lease.keeper.is_held(lease):
        return False

    has_group_lock = delivery.group is not None and settings.get("max_leased_per_group") == 1
    return has_group_lock or settings.get("max_leased") == 1
