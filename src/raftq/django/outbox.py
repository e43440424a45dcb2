"""Stores Django tasks in the transactional outbox, the table of `OutboxTask`, and looks them up.

`put` inserts a task as a row in the current transaction. A relay (`raftq.django.relay`) sends it after the commit.
"""

from datetime import datetime
from functools import partial
from typing import Any
from uuid import UUID

import msgspec
from django.conf import settings
from django.core.exceptions import ValidationError
from django.db import DatabaseError, connections, router, transaction
from django.tasks import TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist

from raftq.client.connection.request_ids import unique_id
from raftq.client.encoding import tracing
from raftq.client.values.writing import encode_hook
from raftq.django.jobs import Job, new_result
from raftq.django.models import OutboxTask
from raftq.django.transactions import is_read_only_error, warn_if_row_begins_transaction
from raftq.outbox import task_rows
from raftq.outbox.schema import DJANGO_TABLE_ADVICE, is_table_missing
from raftq.worker.enqueuing.django_commits import after_commit


def put(backend: str, instructions: task_rows.RelayInstructions, queue: str, job: Job) -> str | None:
    """Store the task in the outbox table and return the id of its result. Outside a transaction, return None, since the
    caller can then send the task directly.

    The row is part of the transaction in the outbox's database. If other databases have open transactions, the task is
    not sent until they have committed too. Raises TransactionManagementError if their commit cannot be observed,
    or if the row cannot be written because the database is read-only.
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
    instructions.enqueued_at = None if settings.USE_TZ else datetime.now().astimezone()
    row.backend, row.job = task_rows.pack(backend, msgspec.to_builtins(job, enc_hook=encode_hook), instructions)
    row.expires_at = database_time(task_rows.HELD_EXPIRY) if others else None
    warn_if_row_begins_transaction(own)
    try:
        row.save(using=own.alias)
    except DatabaseError as error:
        if is_read_only_error(own, error):
            raise transaction.TransactionManagementError(
                f"the task cannot wait for the commit: the outbox is in the database {own.alias!r}, which is read-only "
                "here. Enqueue it in transaction.on_commit(), or outside the transaction"
            ) from error
        if is_table_missing(error, task_rows.TASK_TABLE):
            error.add_note(DJANGO_TABLE_ADVICE)
        raise

    if others:
        release = _Release(row, {each.alias for each in others})
        for other in others:
            after_commit(other, partial(release.on_commit, other.alias))
    return job.result_id


def _has_transaction(connection: Any) -> bool:
    """Return whether a transaction is open.

    This does not connect, so that `enqueue` outside a transaction works without the database.
    """
    return connection.in_atomic_block or (connection.connection is not None and not connection.autocommit)


class _Release:
    """Makes a held row pending once the transactions in all of the databases have committed."""

    def __init__(self, row: OutboxTask, databases: set[str]) -> None:
        self._row = row
        self._waiting = databases
        self._is_done = False

    def on_commit(self, database: str) -> None:
        self._waiting.discard(database)
        if not self._waiting and not self._is_done:
            # Filter by `result_id`: if the row was rolled back, SQLite reuses its number for another row.
            rows = OutboxTask.objects.using(self._row._state.db)
            rows.filter(result_id=self._row.result_id, message_id="", refusal="").update(expires_at=None)
            self._is_done = True


def database_time(time: datetime) -> datetime:
    """Return the time as the ORM takes it: without a time zone, unless the project uses time zones."""
    return time if settings.USE_TZ else time.astimezone().replace(tzinfo=None)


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
    """Return the `TaskResult` of a task that is still in the outbox, pending, held or refused."""
    job = unpack_job(row)
    backend = row.backend.removesuffix(task_rows.ESCAPED)
    fields: dict[str, Any] = {"id": str(row.result_id), "enqueued_at": row.enqueued_at}
    if row.refusal:
        error = TaskError(exception_class_path="raftq.Refused", traceback=row.refusal)
        fields |= {"status": TaskResultStatus.FAILED, "errors": [error]}
    return new_result(job.task_or_placeholder(queue=row.queue, backend=backend), job.args, job.kwargs, **fields)
