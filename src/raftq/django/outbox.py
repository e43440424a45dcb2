"""Stores Django tasks in the transactional outbox, the table of `OutboxTask`, and looks them up.

`put` inserts a task as a row in the current transaction. A relay (`raftq.django.relay`) sends it after the commit.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from typing import Any
from uuid import UUID

import msgspec
from django.core.exceptions import ValidationError
from django.db import connections, router, transaction
from django.utils import timezone

from raftq.client.connection.request_ids import unique_id
from raftq.client.encoding import tracing
from raftq.django.jobs import Job, new_result
from raftq.django.models import OutboxTask
from raftq.django.tasks_api import TaskError, TaskResult, TaskResultDoesNotExist, TaskResultStatus
from raftq.outbox import task_rows

#: A task's outbox row is not sent while transactions in other databases are still open. If one of them rolls back, the
#: row is never sent, and is deleted after this time.
HELD_SECONDS = 86_400.0


def put(backend: str, instructions: task_rows.RelayInstructions, queue: str, job: Job) -> str | None:
    """Store the task in the outbox table and return the id of its result. Outside a transaction, return None, since the
    caller can then send the task directly.

    The row is part of the transaction in the outbox's database. If other databases have open transactions, the task is
    not sent until they have committed too. Raises TransactionManagementError if their commit cannot be observed.
    """
    own = connections[router.db_for_write(OutboxTask)]
    others = [each for each in connections.all(initialized_only=True) if each is not own and _has_transaction(each)]
    if not others and not _has_transaction(own) and own.settings_dict["AUTOCOMMIT"]:
        return None
    for other in others:
        if not (other.in_atomic_block and other.commit_on_exit):
            using = f"using={other.alias!r}"
            raise transaction.TransactionManagementError(
                f"the program manages the transactions of the database {other.alias!r} itself, so raftq cannot learn "
                f"whether this one commits: call enqueue after transaction.commit({using}) and "
                f"transaction.set_autocommit(True, {using})"
            )
    row = OutboxTask(result_id=UUID(unique_id(), version=4), queue=queue, trace=dict(tracing.outgoing_attributes()))
    job.result_id = str(row.result_id)
    instructions.eta = job.run_after and job.run_after.astimezone()
    row.backend, row.job = task_rows.pack(backend, msgspec.to_builtins(job), instructions)
    row.expires_at = timezone.now() + timedelta(seconds=HELD_SECONDS) if others else None
    row.save(using=own.alias)
    if others:
        _release_after({each.alias for each in others}, row)
    return job.result_id


def _has_transaction(connection: Any) -> bool:
    """Return whether a transaction is open.

    This does not connect, so that `enqueue` outside a transaction works without the database.
    """
    return connection.in_atomic_block or (connection.connection is not None and not connection.autocommit)


def _release_after(databases: set[str], row: OutboxTask) -> None:
    """Mark the outbox row as ready to send once the transactions in all of these databases have committed."""
    waiting = set(databases)

    def committed(database: str) -> None:
        waiting.remove(database)
        if not waiting:
            # Filter by `result_id`: if the row was rolled back, SQLite reuses its number for another row.
            OutboxTask.objects.using(row._state.db).filter(result_id=row.result_id).update(expires_at=None)

    for database in databases:
        transaction.on_commit(partial(committed, database), using=database)


def find(result_id: str) -> OutboxTask:
    """Return the outbox row with this result id. Raises TaskResultDoesNotExist."""
    try:
        # Read from the primary: a replica may not have the row yet, or may not show that it was sent.
        row: OutboxTask = OutboxTask.objects.using(router.db_for_write(OutboxTask)).get(result_id=result_id)
        return row
    except (OutboxTask.DoesNotExist, ValidationError) as error:
        raise TaskResultDoesNotExist(result_id) from error


def unpack_job(row: OutboxTask) -> Job:
    return msgspec.convert(task_rows.unpack(row.job)[0], Job)


def result(row: OutboxTask) -> TaskResult:
    """Return the `TaskResult` of a task that is still in the outbox, either pending or refused."""
    job, backend = unpack_job(row), row.backend.removesuffix(task_rows.ESCAPED)
    fields: dict[str, Any] = {"id": str(row.result_id), "enqueued_at": row.enqueued_at}
    if row.refusal:
        error = TaskError(exception_class_path="raftq.Refused", traceback=row.refusal)
        fields |= {"status": TaskResultStatus.FAILED, "errors": [error]}
    return new_result(job.task_or_placeholder(queue=row.queue, backend=backend), job.args, job.kwargs, **fields)
