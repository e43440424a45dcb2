"""`HandlerContext`: what the handlers of a running worker share."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.worker.threads.thread_pool import (
    ThreadPool,
)
from raftq.worker.worker_loop import WorkerLoop

if TYPE_CHECKING:  # a program that only enqueues does not need them
    from raftq.worker.calls.shared_timer import SharedTimer
    from raftq.worker.failures.circuit_breaker import CircuitBreakers
    from raftq.worker.failures.failure_log import FailureLog
    from raftq.worker.failures.pause_log import PauseLog
    from raftq.worker.failures.standing_back import StandingBack
    from raftq.worker.logs.log_sender import LogSender
    from raftq.worker.processes.pool import ProcessPool
    from raftq.worker.threads.kept_locks import KeptLocks

#: Wraps every call of a handler: `async def middleware(delivery, proceed): await proceed()`.
Middleware = Callable[[Delivery, Callable[[], Awaitable[None]]], Awaitable[None]]


class HandlerContext(NamedTuple):
    """Everything that the handlers of a running worker share."""

    client: AsyncClient
    loop: WorkerLoop
    threads: ThreadPool
    failures: FailureLog
    middlewares: list[Middleware]
    #: The pool of handler processes, or None if no handler runs in a process.
    processes: ProcessPool | None
    breakers: CircuitBreakers
    standing_back: StandingBack
    pauses: PauseLog
    timer: SharedTimer
    logs: LogSender
    kept_locks: KeptLocks
    #: Creates the task of a call. With `Worker.capacity`, this and `has_capacity` are methods of the queue's `Slots`.
    start_call: Callable[..., asyncio.Task[None]]
    is_stopping: Callable[[], bool] = lambda: False
    has_capacity: Callable[[], bool] = lambda: True
