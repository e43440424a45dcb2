"""Records in the cluster that a task without `acks_late` starts, before it does, so that a crash cannot repeat it.

From then on, the cluster dead-letters the task if its lease ends without an ack. `lookahead.py` decides which tasks are
recorded before their turn. A record that its task does not use is withdrawn: soon, and before the task is released.

Invariant: a task starts only after the response to its record, and while no withdrawal can still take effect.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import partial
from itertools import islice
from typing import Any
from weakref import WeakSet

from raftq.celery.lookahead import UNUSED_SECONDS, Lookahead
from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.consuming.lease import Lease
from raftq.client.consuming.settlements import REPEAT_PAUSE_SECONDS
from raftq.client.errors import NotFound, OutcomeUnknown, RaftqError, Unavailable, is_foreign
from raftq.client.log import Log, RateLimitedLog
from raftq.requests import NOT_STARTED, STARTED_ONCE

#: First receipt -> task.
Tasks = dict[str, Delivery]
Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]

_log = RateLimitedLog(Log("raftq.celery"))


class StartRecords:
    """Celery's threads may use `claim`. All else belongs to the background thread.

    upcoming: returns the waiting tasks with their first receipts, in the order in which they will probably start.
    """

    def __init__(
        self, client: AsyncClient, upcoming: Callable[[], Iterable[tuple[str, Delivery]]], spawn: Spawn
    ) -> None:
        self._client = client
        self._upcoming = upcoming
        self._spawn = spawn
        self._lookahead = Lookahead()
        #: First receipt -> the request that is recording or withdrawing its start. A task has one at a time.
        self._requests: dict[str, asyncio.Task[None]] = {}
        #: The records that the cluster has confirmed. Whoever pops an entry decides between start and withdrawal.
        self._unused: Tasks = {}
        #: The leases that get no further record. Their tasks are released when their turn comes.
        self._abandoned: WeakSet[Lease] = WeakSet()

    def claim(self, receipt: str) -> bool:
        """Return whether the task may start. Its record is then withdrawn only after `on_unstarted`."""
        task = self._unused.pop(receipt, None)
        return task is not None and not lease_of(task).is_lost

    def on_start(self, task: Delivery) -> None:
        lease_of(task).precede_return(None)
        self._lookahead.on_start(task)

    def on_unstarted(self, receipt: str, task: Delivery) -> None:
        """Called if it is certain that a task has not started after its `claim`, and never will."""
        self._unused[receipt] = task
        lease_of(task).precede_return(partial(self._withdraw_and_wait, receipt))

    async def wait_for_record(self, receipt: str, held: Mapping[str, Delivery], timeout_seconds: float) -> None:
        """Record the start of a task, unless Celery has settled it, and so removed it from `held`."""
        try:
            async with asyncio.timeout(timeout_seconds):
                while receipt in self._requests and self._may_record(held.get(receipt)):
                    await asyncio.wait([self._requests[receipt]])

                if receipt not in self._unused and self._may_record(held.get(receipt)):
                    await asyncio.wait([self._request(self._record, {receipt: held[receipt]})])
        except TimeoutError:
            self._abandon_upcoming(f"no node has responded within {round(timeout_seconds, 2):g} s")

    def record_ahead(self) -> None:
        """Refill the unused records in one request, once half of them are used."""
        goal = self._lookahead.goal()
        stock = len(self._unused) + len(self._requests)
        if not goal or 2 * stock > goal:
            return

        due = ((receipt, task) for receipt, task in self._upcoming() if self._is_due(task))
        if tasks := dict(islice(due, goal - stock)):
            self._request(self._record, tasks)

    def _may_record(self, task: Delivery | None) -> bool:
        return task is not None and lease_of(task) not in self._abandoned

    def _is_due(self, task: Delivery) -> bool:
        """A task is recorded ahead only once, since a rate limit or a long task may keep it waiting."""
        is_new = lease_of(task).before_return is None
        return is_new and self._lookahead.includes(task) and self._may_record(task)

    def _abandon_upcoming(self, why: str) -> None:
        """Otherwise each of the waiting tasks would wait for the cluster in turn, and block Celery's main loop."""
        _log.warning(f"cannot record the start of a task, so the waiting tasks return to their queues: {why}")
        self._abandoned.update(lease_of(task) for _, task in self._upcoming())

    def _request(self, send: Callable[[Tasks], Coroutine[Any, Any, None]], tasks: Tasks) -> asyncio.Task[None]:
        request = self._spawn(send(tasks))
        for receipt, task in tasks.items():
            self._requests[receipt] = request
            lease_of(task).precede_return(partial(self._withdraw_and_wait, receipt))

        request.add_done_callback(partial(self._forget, list(tasks)))
        return request

    def _forget(self, receipts: list[str], request: asyncio.Task[None]) -> None:
        for receipt in receipts:
            if self._requests.get(receipt) is request:
                del self._requests[receipt]

    async def _record(self, tasks: Tasks) -> None:
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        recorded, errors = await self._extend(tasks, STARTED_ONCE)

        if recorded:
            self._unused.update(recorded)
            self._lookahead.on_response(loop.time() - sent_at)
            loop.call_later(UNUSED_SECONDS, self._withdraw_unused, list(recorded))

        if errors:
            self._abandon_upcoming(str(next(iter(errors.values()))))
            await asyncio.sleep(REPEAT_PAUSE_SECONDS)  # a refusal may be immediate, and the tasks return at once
            await self._withdraw(
                {key: tasks[key] for key, error in errors.items() if isinstance(error, OutcomeUnknown)}
            )

    async def _withdraw_and_wait(self, receipt: str) -> None:
        """With its record, a task would not return to its queue, but become a dead letter."""
        self._withdraw_unused([receipt])
        while receipt in self._requests:
            await asyncio.wait([self._requests[receipt]])
            self._withdraw_unused([receipt])

    def _withdraw_unused(self, receipts: list[str]) -> None:
        if tasks := {key: task for key in receipts if (task := self._unused.pop(key, None)) is not None}:
            self._request(self._withdraw, tasks)

    async def _withdraw(self, tasks: Tasks) -> None:
        """Repeat the request until a node responds."""
        while tasks:
            _, errors = await self._extend(tasks, NOT_STARTED)
            for receipt, error in errors.items():
                _log.warning(f"cannot withdraw the start of a task, so it may become a dead letter: {error}")
                # The request may still arrive, and would withdraw a later record of this lease.
                self._abandoned.add(lease_of(tasks[receipt]))

            tasks = {receipt: tasks[receipt] for receipt, error in errors.items() if _is_temporary(error)}
            if tasks:
                await asyncio.sleep(REPEAT_PAUSE_SECONDS)

    async def _extend(self, tasks: Tasks, reason: str) -> tuple[Tasks, dict[str, RaftqError]]:
        """Return the tasks that the cluster has extended, and the errors. The others are cancelled or not leased."""
        if self._client.leases.is_closed:  # the worker exits during an outage
            return {}, {}

        futures = {}
        for receipt, task in tasks.items():
            lease = lease_of(task)
            options = {"lease_seconds": lease.seconds, "expiry_reason": reason}
            futures[receipt] = self._client.leases.settle(lease, "extend", options)

        extended = {}
        errors = {}
        for receipt, future in futures.items():
            try:
                if await future == "done":
                    extended[receipt] = tasks[receipt]
            except NotFound:  # the queue was deleted
                continue
            except RaftqError as error:
                errors[receipt] = error
        return extended, errors


def _is_temporary(error: RaftqError) -> bool:
    return isinstance(error, Unavailable | OutcomeUnknown) or is_foreign(error)
