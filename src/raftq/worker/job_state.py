"""`JobState`: what a worker knows of one attempt, apart from its message and its lease. `job_of` is the way to it."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import Any

from raftq.client.consuming.delivery import Delivery
from raftq.worker.worker_loop import WorkerLoop


class JobState:
    """Only the worker reads and writes it. All calls of a handler with one delivery share it."""

    #: The name of the task or handler, once the worker has called it with this message.
    name: str | None = None
    #: The arguments of a task, from the check of its message until a call takes them.
    checked_arguments: dict[str, Any] | None = None

    #: True if the handler's circuit breaker was open, or protected or spared this message, when the job began. If the
    #: job then raises, its message is released without counting a failure.
    breaker_was_open = False
    #: Limits the delay of that release. The circuit breaker sets it.
    release_seconds_max = math.inf

    #: While the worker stands back from the job's handler, it either runs the job as a trial, or releases it unstarted.
    is_trial = False
    was_left_to_others = False

    #: True if the handler's latest call with this message has lasted as long as its timeout, or has stalled.
    has_timed_out = False
    #: Set if that call still runs, and the lease is a lock: the task that waits for the call. See `KeptLocks`.
    kept_lock: asyncio.Task[None] | None = None
    #: True once the job or a middleware has read `signal` or `timed_out`.
    was_signal_read = False
    #: The `error.type` of the job's span, if the handler has reported a failure itself, as with a nack.
    own_failure: str | None = None

    #: The event loop of the lease. None until a handler has got the delivery, and in a handler process.
    loop: WorkerLoop | None = None
    #: Where the handler's function is running, unless that is the event loop.
    thread_id: int | None = None
    read_process_stack: Callable[[], Awaitable[str]] | None = None
    #: For a job in a handler process: returns the seconds since that process's last `heartbeat`.
    read_heartbeat_age: Callable[[], float] | None = None
    #: The handler's `traceback` method.
    find_traceback: Callable[[Delivery, BaseException], str | None] | None = None

    def __init__(self) -> None:
        #: The job checkpoints that this attempt has begun in this process, by name.
        self.checkpoint_names: dict[str, object] = {}
        #: The job checkpoints that have raised since the last one began. Their room in the progress is free again.
        self.failed_checkpoints: list[str] = []


def attach_job(delivery: Delivery) -> None:
    """Called once, when the worker gets the delivery."""
    delivery._job_state = JobState()  # noqa: SLF001 - the client keeps this link for the worker


#: Returns the state of a delivery's job.
job_of: Callable[[Delivery], JobState] = attrgetter("_job_state")
