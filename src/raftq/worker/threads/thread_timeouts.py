"""Warns that a job which times out in a thread escapes the queue's limits on concurrent jobs.

Python cannot stop a thread. At the timeout the message fails and its lease ends, so the queue starts another job while
the thread is still running.
"""

from collections.abc import Iterable

from raftq.client.client import AsyncClient
from raftq.client.consuming.lease import WorkSpec
from raftq.client.errors import RaftqError
from raftq.client.log import Log

_log = Log("raftq.worker")


async def warn_if_limited(client: AsyncClient, queue: str, in_threads: Iterable[WorkSpec]) -> None:
    """Log a warning for each of these functions that has a timeout, if the queue limits its leases."""
    with_timeout = [work for work in in_threads if work.timeout_seconds is not None]
    if not with_timeout:
        return

    try:
        settings = await client.queue_settings(queue)
    except RaftqError:  # the worker reports a missing queue or an unreachable cluster when it leases
        return

    limits = [f"{name}={limit}" for name in ("max_leased", "max_leased_per_group") if (limit := settings.get(name))]
    for work in with_timeout if limits else ():
        _log.warning(
            "%s has timeout_seconds=%g and runs in threads, which keep running after a timeout. More calls may then "
            "run at once than %s of %s allows. Run the handler in processes (process=True or --processes), which are "
            "stopped at the timeout",
            work.name,
            work.timeout_seconds,
            " or ".join(limits),
            queue,
        )
