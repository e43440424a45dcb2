"""`Capacity`: lets the slots of each queue follow the function of `Worker.capacity`.

The function is called once a second for each queue, and never for a job. A queue has no slot until the first return.
A task takes a slot before it asks for a message, so a queue without slots sends no lease request.
"""

import asyncio
import inspect
import math
from collections.abc import Callable, Coroutine, Sequence
from contextlib import closing, suppress
from itertools import islice
from typing import Any

from raftq.client.consuming.consumer import Consumer
from raftq.client.errors import failure_text
from raftq.client.log import Log, RateLimitedLog
from raftq.worker.calls import per_job_context
from raftq.worker.concurrency_limit import ConcurrencyLimit
from raftq.worker.threads.thread_pool import ThreadPool, name_of

#: The pause between two calls for one queue.
POLL_SECONDS = 1.0
#: A call that takes longer seems to hang. No further call for its queue begins until it has ended.
HANG_SECONDS = 10.0

_HANG_HELP = ". It is not called again until it returns: restart this worker, and give the function's calls timeouts"

_log = Log("raftq.worker")


class Slots:
    """The slots of one binding. A queue has several if its handlers consume different groups.

    limit: has `concurrency` slots, all of them free.
    consumer: returns the binding's current consumer.
    """

    def __init__(self, limit: ConcurrencyLimit, concurrency: int, consumer: Callable[[], Consumer | None]) -> None:
        self._limit = limit
        self._consumer = consumer
        self._calls: set[asyncio.Task[None]] = set()
        self.concurrency = concurrency
        self.count = concurrency
        self.resize(0)

    def is_open(self) -> bool:
        return self.count > 0

    def start_call(self, call: Coroutine[Any, Any, None], *, name: str) -> asyncio.Task[None]:
        """Create the task of a job or a bulk call. A message that is released without a call is never `running`."""
        task = asyncio.create_task(call, name=name)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        return task

    @property
    def running(self) -> int:
        """An interrupted call is left out: it may have no slot, so `running + free` would start a job too many."""
        return sum(not task.done() and not task.cancelling() for task in self._calls)

    async def lower(self, count: int) -> None:
        """Close the consumer, which releases its prefetched messages, and ends the waits of the tasks that have a slot.

        No slot is free meanwhile, so that no new consumer overtakes the released messages.
        """
        self.resize(0)
        if (consumer := self._consumer()) is not None:
            await consumer.close()
        self.resize(count)

    def resize(self, count: int) -> None:
        for _ in range(self.count - count):
            self._limit.remove_slot()
        for _ in range(count - self.count):
            self._limit.release()
        self.count = count


class Capacity:
    """function: takes the name of a queue and the number of its running jobs.
    gauges: gets the capacity of each queue, for the metrics.
    """

    def __init__(self, function: Callable[[str, int], Any], gauges: dict[str, int]) -> None:
        self._function = function
        self._gauges = gauges
        self._slots: dict[str, list[Slots]] = {}
        self._limited_log = RateLimitedLog(_log)

    def add(self, queue: str, slots: Slots) -> None:
        """Called when a binding is set up. It has no slot until the function's next return."""
        self._slots.setdefault(queue, []).append(slots)

    async def follow(self, queue: str) -> None:
        """Cancel this call when the worker has closed its consumers for good. That never waits for the function."""
        self._gauges[queue] = 0
        bindings = self._slots.setdefault(queue, [])
        try:
            await self._poll(queue, bindings)
        finally:
            for slots in bindings:
                slots.resize(slots.concurrency)  # the tasks that wait for a slot must see the shutdown

    async def _poll(self, queue: str, bindings: Sequence[Slots]) -> None:
        has_returned = False
        turn = 0
        with closing(ThreadPool()) as threads:
            while True:
                if bindings and (capacity := await self._ask(queue, threads)) is not None:
                    if capacity != self._gauges[queue] or not has_returned:
                        concurrency = sum(slots.concurrency for slots in bindings)
                        _log.info("this worker's capacity for %s is %d of %d", queue, capacity, concurrency)
                    has_returned = True
                    self._gauges[queue] = capacity

                await _apply(self._gauges[queue], bindings, turn)
                if sum(slots.count for slots in bindings) == self._gauges[queue]:  # no binding waits for its share
                    turn += 1
                await asyncio.sleep(POLL_SECONDS)

    async def _ask(self, queue: str, threads: ThreadPool) -> int | None:
        """Return None if the function has failed."""
        bindings = self._slots[queue]
        call = asyncio.create_task(self._call(queue, sum(slots.running for slots in bindings), threads))
        try:
            while not (await asyncio.wait([call], timeout=HANG_SECONDS))[0]:
                self._warn(queue, "does not return", _HANG_HELP)
        finally:
            call.cancel()

        try:
            return _slot_count(call.result(), sum(slots.concurrency for slots in bindings))
        except (Exception, asyncio.CancelledError) as error:  # nothing is awaited here, so the function has raised it
            self._warn(queue, "has failed", f": {failure_text(error)}")
            return None

    async def _call(self, queue: str, running: int, threads: ThreadPool) -> Any:
        """Like a job, a call has its own context of Flask, and so its own database session."""
        if inspect.iscoroutinefunction(self._function):
            with per_job_context.app_context():
                return await threads.call(self._function, queue, running)
        return await threads.call(self._function, queue, running, scope=_in_app_context)

    def _warn(self, queue: str, problem: str, detail: str) -> None:
        line = f"the capacity for {queue} stays {self._gauges[queue]}, since {name_of(self._function)} {problem}"
        self._limited_log.warning(line, detail)


def _in_app_context(call: Callable[[], Any]) -> Any:
    with per_job_context.app_context():
        return call()


def _slot_count(value: Any, concurrency: int) -> int:
    """Raises TypeError for an unusable result of the function."""
    is_bool = type(value).__name__ == "bool"  # also that of NumPy, as from `free_bytes > needed_bytes`
    if value is None or (is_bool and value):
        return concurrency

    with suppress(TypeError, ValueError, ArithmeticError):
        return math.floor(max(min(value, concurrency), 0))
    raise TypeError(f"it must return a number, a bool or None, not {value!r}")


async def _apply(capacity: int, bindings: Sequence[Slots], turn: int) -> None:
    shares = share_out(capacity, [each.concurrency for each in bindings], [each.running for each in bindings], turn)
    changes = list(zip(bindings, shares, strict=True))
    for slots, share in changes:
        if share < slots.count:
            await slots.lower(share)
    for slots, share in changes:
        slots.resize(share)


def share_out(capacity: int, concurrencies: Sequence[int], running: Sequence[int], turn: int) -> list[int]:
    """Return the slots of each binding of a queue. They take turns at the remainder, so that none starves.

    A binding gets a further slot only when the jobs of the others have left room for it.
    """
    count = len(concurrencies)
    order = [(turn + offset) % count for offset in range(count)]
    shares = [0] * count
    dealt = (index for level in range(capacity) for index in order if level < concurrencies[index])
    for index in islice(dealt, capacity):
        shares[index] += 1

    free = max(capacity - sum(running), 0)
    for index in order:
        shares[index] = min(shares[index], running[index] + free)
        free -= max(shares[index] - running[index], 0)
    return shares
