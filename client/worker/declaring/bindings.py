"""What a `Worker` hands to its run loop: the queues with their handlers, and the limits."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from raftq.client.client import AsyncClient
from raftq.client.consuming.leases import WorkSpec
from raftq.client.worker.jobs.handler import Handler


class QueueBinding(NamedTuple):
    """A queue with its handlers, their concurrency, and the options of its consumer."""

    queue: str
    #: The queue's handlers, one for each value of the message attribute `kind`.
    handlers: list[Handler]
    concurrency: int | None
    options: dict[str, Any]
    #: A separate client for this queue, which may be in another cluster. That cluster may be down while the other
    #: queues keep working. None: use the worker's client.
    client: AsyncClient | None = None

    @property
    def work(self) -> WorkSpec:
        """The combined name and the longest timeout of all handlers of the queue."""
        timeouts = [handler.work.timeout_seconds or math.inf for handler in self.handlers]
        longest = max(timeouts)
        name = ", ".join(handler.name for handler in self.handlers)
        return WorkSpec(name, None if longest == math.inf else longest)

    @property
    def may_have_breaker(self) -> bool:
        return any(each.retries.circuit_breaker_seconds or each.has_options_per_message for each in self.handlers)

    @property
    def key(self) -> tuple[str, tuple[str, ...]]:
        return self.queue, tuple(self.options["groups"] or ())


class Limits(NamedTuple):
    """A worker's concurrency limits."""

    #: Default number of concurrent jobs per handler.
    concurrency: int
    #: Maximum number of concurrent jobs of all handlers together, not counting those in processes.
    total_concurrency: int | None
    #: Number of handler processes. None: one per core, used only by handlers with `process=True`. 0: no processes, even
    #: for those handlers.
    processes: int | None
    #: A handler process is replaced after this many jobs, or above this size.
    max_jobs_per_process: int | None = None
    max_process_memory_bytes: int | None = None
