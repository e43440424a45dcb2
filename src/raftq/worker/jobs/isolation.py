"""`Isolation`: gives the suspected poison messages of a worker their lone attempts, by the rule in `poison.py`.

The transport for Celery uses it too, with its own kind of `Work`.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol

from raftq.client.client import AsyncClient
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.errors import Busy, RaftqError, Refused, is_foreign
from raftq.client.log import Log
from raftq.worker.failures import circuit_breaker, poison
from raftq.worker.failures.decision import DeliveryOutcome
from raftq.worker.failures.failure_log import label
from raftq.worker.jobs.handler import Handler
from raftq.worker.jobs.handler_context import HandlerContext
from raftq.worker.jobs.job_attempt import JobAttempt
from raftq.worker.threads.kept_locks import KeptLocks

#: In each round, a suspect waits this long for the other jobs. If they still run, the worker leases again.
WAIT_SECONDS = 60.0
#: After such a round, suspects are released for this long. The delay doubles with each round.
DELAY_SECONDS = 20.0
#: After this many rounds in a row, the worker lets its jobs finish. With long jobs, it might never be alone.
ROUNDS_MAX = 3
#: A job may be waiting for the suspect itself. After this long, the suspect runs beside it, and not as a lone attempt.
LAST_ROUND_SECONDS = 4 * 3600.0
#: The suspect may itself be waiting for a job that only this worker can run. After this long, other jobs start again.
ALONE_SECONDS = 4 * 3600.0
#: The rounds are forgotten if no suspect comes for this long after the delay. Another worker has taken it.
FORGET_SECONDS = 600.0
#: How long a suspect waits for calls that the worker has cancelled or abandoned. They may never return.
ABANDONED_WAIT_SECONDS = 1.0
#: How long a finished lone attempt without a settlement stops the queues of other clusters, and those of its own.
OTHER_CLUSTERS_SECONDS = 10.0
OWN_CLUSTER_SECONDS = 300.0
#: The first and the longest interval between two checks during a wait.
POLL_SECONDS = 0.05
POLL_SECONDS_MAX = 1.0
#: Maximum number of suspects that the worker remembers.
REMEMBERED_MAX = 10_000

_log = Log("raftq.worker")


class Counts(Protocol):
    @property
    def in_hand(self) -> Mapping[str, int]:
        """Queue -> the number of messages that the worker handles, including the suspect whose turn it is."""


class Work(Protocol):
    """A leased message, and the means to run it."""

    @property
    def delivery(self) -> Delivery: ...

    @property
    def client(self) -> AsyncClient: ...

    @property
    def source(self) -> Hashable:
        """Tells apart the messages of different queues, whose ids may be equal."""

    async def retries(self) -> int | None:
        """Return the consumer's own limit, if it has one."""

    async def queue_settings(self) -> Mapping[str, Any]: ...

    async def run(self, after_lone_job: Callable[[], None] | None = None) -> DeliveryOutcome:
        """after_lone_job: called when the job has ended, or the worker has stopped waiting for it."""

    async def give_up(self, reason: str) -> DeliveryOutcome: ...

    async def on_work_done(self) -> None: ...


class Job(NamedTuple):
    """A leased message with its handler. `free_slot` is the `on_work_done` of `JobAttempt`."""

    handler: Handler
    delivery: Delivery
    context: HandlerContext
    free_slot: Callable[[], Awaitable[None]]

    @property
    def client(self) -> AsyncClient:
        return self.context.client

    @property
    def source(self) -> Hashable:
        return self.handler

    async def retries(self) -> int | None:
        retries, _ = await self.handler.options(self.delivery, self.context)
        return retries.maximum

    async def queue_settings(self) -> Mapping[str, Any]:
        return await self.handler.settings.cached(self.client, self.delivery.queue)

    async def run(self, after_lone_job: Callable[[], None] | None = None) -> DeliveryOutcome:
        if after_lone_job is not None and not self.context.has_capacity():  # the suspect may have waited for hours
            await self.delivery.release()
            return "released"
        return await JobAttempt(self.handler, self.delivery, self.context, self.free_slot).run(after_lone_job)

    async def give_up(self, reason: str) -> DeliveryOutcome:
        return await self.handler.settler.give_up(self.delivery, reason, self.context)

    async def on_work_done(self) -> None:
        await self.free_slot()


class _Turn:
    """One suspect's claim on the whole worker."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        #: The message of the lone attempt, once the attempt has begun.
        self.delivery: Delivery | None = None
        #: False if the worker has stopped waiting for its other jobs.
        self.is_alone = True
        #: When the job ended, or the worker stopped waiting for it.
        self.ended_at = math.inf


class Isolation:
    """consumers: the worker's open consumers.
    has_running_calls: returns whether any handler function still runs, even if its message was settled.
    kept_locks: the leases that only wait for timed-out threads. Like these threads, they hold up no suspect.
    """

    def __init__(
        self,
        consumers: Collection[Consumer],
        counts: Counts,
        has_running_calls: Callable[[], bool],
        stopping: asyncio.Event,
        kept_locks: KeptLocks | tuple[()] = (),
    ) -> None:
        self._consumers = consumers
        self._counts = counts
        self._stopping = stopping
        self._has_running_calls = has_running_calls
        self._kept_locks = kept_locks
        #: The number of released deliveries that stay in hand while their message is leased again and handled.
        self.released_suspects = 0
        self._withdrawals: set[asyncio.Task[None]] = set()
        self._loop = asyncio.get_running_loop()
        #: The turn that stops all queues.
        self._turn: _Turn | None = None
        #: The earlier turns that still stop the queues of their own cluster.
        self._unsettled: dict[AsyncClient, _Turn] = {}
        self._changed = asyncio.Event()
        #: The number of rounds in a row in which other jobs outlasted the wait, and the earliest start of the next.
        self._rounds = 0
        self._next_round_at = -math.inf
        #: (source, id, number of failures) -> how to treat the message if it returns without a further failure.
        #: Oldest first.
        self._remembered: dict[tuple[Hashable, str, int], poison.Treatment] = {}

    def blocks(self, client: AsyncClient) -> bool:
        """Return whether the queues of this client must neither lease messages nor start jobs."""
        return self._turn is not None or client in self._unsettled

    async def until_over(self, client: AsyncClient) -> None:
        while self.blocks(client):
            await self._changed.wait()

    def resume_early(self) -> None:
        """Let all queues lease again, although the lone attempt is still running."""
        assert self._turn is not None
        self._turn.delivery = None
        self._end(self._turn)

    async def handle(self, job: Work, lease_again: Callable[[], Awaitable[None]] | None) -> DeliveryOutcome:
        """Like `JobAttempt.run`, for a message with earlier failures.

        lease_again: leases the queue's next message, and handles it. None in that nested call, which has the turn.
        """
        delivery = job.delivery
        treatment = await self.treatment(job)
        if treatment == "none":
            return await job.run()
        if treatment == "give up":
            return await _give_up(job)
        if lease_again is None:
            return await self._run_alone(job)
        if self.blocks(job.client):
            await delivery.release()
            return "released"
        if self._loop.time() < self._next_round_at:
            return await self._release_until_next_round(job)
        self._turn = turn = _Turn(job.client)
        try:
            _log.warning("%s may crash workers: it is handled alone", label(delivery))
            closing = [consumer.close_soon() for consumer in self._consumers]
            if treatment == "lease again" and self._has_other_messages():
                await delivery.release()
                if await self._wait_for_other_jobs(delivery, closing):
                    self._remember(job, "alone")  # release it only once, since the lease may return another message
                    await self._lease_again(lease_again)
                return "released"
            if await self._wait_for_other_jobs(delivery, closing):
                return await self._run_alone(job)
        finally:
            self._end(turn)
        return await self._release_until_next_round(job)

    async def _lease_again(self, lease_again: Callable[[], Awaitable[None]]) -> None:
        self.released_suspects += 1
        try:
            await lease_again()
        finally:
            self.released_suspects -= 1

    async def treatment(self, job: Work) -> poison.Treatment:
        delivery = job.delivery
        if (known := self._remembered.get((job.source, delivery.id, delivery.failures))) is not None:
            return known
        retries = await job.retries()
        treatment = poison.treatment(delivery, delivery.queue, await job.queue_settings(), retries)
        if treatment in ("alone", "lease again") and not await _may_have_been_in_a_crash(job):
            return "none"
        return treatment

    def _remember(self, job: Work, treatment: poison.Treatment) -> None:
        self._remembered[job.source, job.delivery.id, job.delivery.failures] = treatment
        if len(self._remembered) > REMEMBERED_MAX:
            del self._remembered[next(iter(self._remembered))]

    def _has_other_messages(self) -> bool:
        return sum(self._counts.in_hand.values()) - len(self._kept_locks) > 1

    async def _wait_for_other_jobs(self, suspect: Delivery, closing_consumers: list[asyncio.Task[None]]) -> bool:
        """Wait for one round. Return whether the suspect may run now."""
        await asyncio.gather(*map(asyncio.shield, closing_consumers))
        if self._loop.time() > self._next_round_at + FORGET_SECONDS:
            self._rounds = 0
        is_last_round = self._rounds >= ROUNDS_MAX
        if is_last_round and self._has_other_messages():
            _log.warning(
                "%s must run alone, but other jobs were still running after %d waits of %g s: this worker leases "
                "nothing until they have finished, for at most %g hours. If one of them may hang or wait for this "
                "message, give its handler timeout_seconds",
                label(suspect),
                self._rounds,
                WAIT_SECONDS,
                LAST_ROUND_SECONDS / 3600,
            )
        await self._wait_while(self._has_other_messages, LAST_ROUND_SECONDS if is_last_round else WAIT_SECONDS)
        if self._stopping.is_set():
            return False
        if self._has_other_messages() and not is_last_round:
            self._next_round_at = self._loop.time() + DELAY_SECONDS * 2**self._rounds
            self._rounds += 1
            _log.info("%s cannot run alone yet, because other jobs are still running", label(suspect))
            return False
        assert self._turn is not None
        self._turn.is_alone = not self._has_other_messages()
        self._rounds = 0
        await self._wait_while(self._has_running_calls, ABANDONED_WAIT_SECONDS)
        return not self._stopping.is_set()

    async def _wait_while(self, condition: Callable[[], bool], seconds: float) -> None:
        began = self._loop.time()
        while condition() and not self._stopping.is_set() and self._loop.time() < began + seconds:
            await asyncio.sleep(self._poll_seconds(began))

    def _poll_seconds(self, began: float) -> float:
        return min(max(POLL_SECONDS, (self._loop.time() - began) / 20), POLL_SECONDS_MAX)

    async def _release_until_next_round(self, job: Work) -> DeliveryOutcome:
        seconds = self._next_round_at - self._loop.time()
        is_delayed = seconds > 0 and not self._stopping.is_set()
        await job.on_work_done()
        await circuit_breaker.release(job.delivery, math.ceil(seconds) if is_delayed else None)
        return "released"

    async def _run_alone(self, job: Work) -> DeliveryOutcome:
        delivery = job.delivery
        turn = self._turn
        assert turn is not None
        turn.delivery = delivery
        # Beside another call, a crash proves nothing. The next worker has no such call, and records its attempt.
        is_alone = turn.is_alone and not self._has_running_calls()
        verdict = await record_lone_attempt(delivery, job.client) if is_alone else "run"
        if verdict == "release" or lease_of(delivery).expires_at <= self._loop.time():
            await delivery.release()
            return "released"
        time_limit = asyncio.create_task(self._limit_lone_attempt(job, turn))
        try:
            return await job.run(partial(self._after_lone_job, job, turn))
        finally:
            time_limit.cancel()

    async def _limit_lone_attempt(self, job: Work, turn: _Turn) -> None:
        await asyncio.sleep(ALONE_SECONDS)
        delivery = job.delivery
        await _replace_record(job, f"it ran for over {ALONE_SECONDS / 3600:g} hours, and then beside other jobs")
        if turn.ended_at == math.inf:
            _log.warning("%s is no longer handled alone, since it may be waiting for another job", label(delivery))
            self.resume_early()

    def _after_lone_job(self, job: Work, turn: _Turn) -> None:
        # If the attempt counts no failure, as behind an open circuit breaker, the next ones run normally.
        if not lease_of(job.delivery).is_lost:
            self._remember(job, "none")
        self._end(turn)

        if lease_of(job.delivery) in self._kept_locks:
            withdrawal = asyncio.create_task(self._resume_beside_lock(job, turn))
            self._withdrawals.add(withdrawal)
            withdrawal.add_done_callback(self._withdrawals.discard)

    async def _resume_beside_lock(self, job: Work, turn: _Turn) -> None:
        """The settlement of a job that keeps its lock is minutes away, which is too long to stop the worker."""
        if await _replace_record(job, "it had timed out, and still ran beside other jobs"):
            turn.delivery = None
            self._resume_if_settled(turn)

    def _end(self, turn: _Turn) -> None:
        if turn.ended_at == math.inf:
            turn.ended_at = self._loop.time()
            self._poll_settlement(turn)
        else:
            self._resume_if_settled(turn)

    def _poll_settlement(self, turn: _Turn) -> None:
        if not self._resume_if_settled(turn):
            self._loop.call_later(self._poll_seconds(turn.ended_at), self._poll_settlement, turn)

    def _resume_if_settled(self, turn: _Turn) -> bool:
        """Let queues lease again, and return whether all may. Until the cluster has the settlement of a lone attempt,
        its message would be blamed for any crash.
        """
        client = turn.client
        seconds = self._loop.time() - turn.ended_at
        is_over = (
            self._stopping.is_set()  # checked first, because the client of a stopped worker may be closed
            or seconds >= OWN_CLUSTER_SECONDS
            or turn.delivery is None
            or not client.leases.is_pending(lease_of(turn.delivery))
        )
        if self._turn is turn and (is_over or seconds >= OTHER_CLUSTERS_SECONDS):
            self._turn = None
            self._unsettled[client] = turn
            self._notify()
        if is_over and self._unsettled.get(client) is turn:
            del self._unsettled[client]
            self._notify()
        return is_over

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()


async def record_lone_attempt(delivery: Delivery, client: AsyncClient) -> Literal["run", "release"]:
    """Record in the cluster that the message is about to run alone. Return what to do with the message."""
    lease = lease_of(delivery)
    options = {"lease_seconds": lease.seconds, "expiry_reason": poison.expiry_reason(delivery.queue)}
    try:
        return "run" if await client.leases.settle(lease, "extend", options) == "done" else "release"
    except Busy:
        return "release"
    except Refused as refusal:
        return "release" if is_foreign(refusal) else "run"
    except RaftqError:
        return "release"


async def _replace_record(job: Work, reason: str) -> bool:
    """Replace the record of a lone attempt, so that no other job's crash counts as its. Return False after an error."""
    lease = lease_of(job.delivery)
    try:
        await job.client.leases.settle(lease, "extend", {"lease_seconds": lease.seconds, "expiry_reason": reason})
    except RaftqError:
        return False
    return True


async def _may_have_been_in_a_crash(job: Work) -> bool:
    """Return False if the cluster shows no expired lease among the message's recent attempts."""
    delivery = job.delivery
    with suppress(RaftqError):
        if not (await job.client.stats(delivery.queue))["totals"]["expired"]:
            return False
        if not poison.may_have_crashed(delivery):
            history = await job.client.story(delivery.id)
            return any(event.did == "expired" for event in history.events)
    return True


async def _give_up(job: Work) -> DeliveryOutcome:
    return await job.give_up(poison.reason_to_give_up(job.delivery, job.delivery.queue))
