"""Keeps one job's Django transaction from taking the work of other jobs with it.

Async jobs share the connection of `sync_to_async`, and each thread serves one job after another. A transaction that
stays open across an `await`, or after its job, therefore catches the queries and enqueues of others.
"""

import asyncio
from collections.abc import Collection
from contextvars import ContextVar
from typing import Any

from raftq.client.integrations import imported, report_failure
from raftq.client.log import Log

_log = Log("raftq.worker")


class _Job:
    def __init__(self) -> None:
        self.connections: set[Any] = set()
        #: After the job's end, the connections on which its transaction counts as left open. A task that the job has
        #: started may still use the others.
        self.abandoned: Collection[Any] = ()


_job: ContextVar[_Job | None] = ContextVar("raftq_database_job", default=None)
#: The running clean-ups. The event loop keeps only weak references to tasks.
_clean_ups: set[asyncio.Task[None]] = set()


def begin_job() -> None:
    _job.set(_Job())


def note_use(connection: Any) -> None:
    """Called in the connection's thread, before each query and before a transaction begins."""
    job = _job.get()
    if job is not None:
        job.connections.add(connection)

    owners = _jobs_in_transaction(connection)
    is_left = bool(owners) and owners[0] is not job and connection in owners[0].abandoned
    if is_left and not connection.allow_thread_sharing:
        _roll_back_before_use(connection)

    if not _is_open(connection):
        connection._raftq_jobs = [] if job is None else [job]
    elif is_of_other_job(connection):
        connection._raftq_jobs.append(job)
        _log.warning_once(
            "a job has made a query in the open transaction of another job, whose rollback would undo it. Async jobs "
            "share one database connection: keep each transaction within one function, and pass that to sync_to_async"
        )


def _roll_back_before_use(connection: Any) -> None:
    """`end_job` cannot reach an executor's thread, and misses a transaction that begins after a job's timeout."""
    was_in_block = connection.in_atomic_block
    _roll_back(connection)
    if was_in_block:  # the caller may be entering what it takes for a nested block, which would now not be atomic
        raise imported("django.db").InterfaceError(
            "an earlier job has left transaction.atomic() open on this connection, which was now closed: try again"
        )


def is_of_other_job(connection: Any) -> bool:
    """Return whether another job has begun the open transaction, and the current job has made no query in it."""
    job = _job.get()
    jobs = _jobs_in_transaction(connection)
    return job is not None and bool(jobs) and job not in jobs


def _jobs_in_transaction(connection: Any) -> list[_Job]:
    """The first has begun the transaction. The list is empty if that was no job."""
    return getattr(connection, "_raftq_jobs", []) if _is_open(connection) else []


def _is_open(connection: Any) -> bool:
    """With the setting AUTOCOMMIT off, every query begins a transaction, which is then no job's own."""
    is_manual = connection.connection is not None and not connection.autocommit
    return bool(connection.in_atomic_block or (is_manual and connection.settings_dict["AUTOCOMMIT"]))


def end_job() -> None:
    """The clean-up precedes the queries of later jobs, but delays no settlement."""
    job = _job.get()
    if job is None:
        return
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:  # in a handler process, where `roll_back_left` follows
        return

    # The function of an interrupted job goes on in its thread, and may still open a connection or a transaction.
    left_open = [each for each in job.connections.copy() if _jobs_in_transaction(each)[:1] == [job]]
    own_task = asyncio.current_task()
    was_interrupted = own_task is not None and own_task.cancelling() > 0
    job.abandoned = job.connections if was_interrupted else left_open
    if not left_open:
        return

    task = loop.create_task(imported("asgiref.sync").sync_to_async(_roll_back_own)(job))
    _clean_ups.add(task)
    task.add_done_callback(_clean_ups.discard)


def _roll_back_own(job: _Job) -> None:
    for connection in imported("django.db").connections.all(initialized_only=True):
        if _jobs_in_transaction(connection)[:1] == [job]:
            _roll_back(connection)


def roll_back_left() -> None:
    """Called in a thread whose call has ended. A connection that a test shares among threads may be in use."""
    for connection in imported("django.db").connections.all(initialized_only=True):
        if _jobs_in_transaction(connection) and not connection.allow_thread_sharing:
            _roll_back(connection)


def _roll_back(connection: Any) -> None:
    """Within an `atomic` block, Django's `close` would leave the connection unusable until that block ends."""
    if connection.in_atomic_block:
        _log.error("a job has ended within transaction.atomic(), so its transaction is rolled back")
    else:
        _log.warning_once("a job has ended with autocommit off, so whatever it has not committed is rolled back")

    connection.in_atomic_block = connection.needs_rollback = False
    connection.atomic_blocks = []
    connection.savepoint_ids = []
    try:
        connection.close()
    except Exception as error:
        report_failure("Django", error)
