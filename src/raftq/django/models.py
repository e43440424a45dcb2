"""The Django models of the outbox: one table for Django's own tasks, and one for all other messages."""

import uuid
from typing import TYPE_CHECKING, Any

from django.db import models

from raftq.outbox.schema import TABLE

if TYPE_CHECKING:

    class Manager:
        """What raftq uses of Django's class, which has no types."""

        def get_queryset(self) -> Any: ...

else:
    from django.db.models import Manager


class OutboxTask(models.Model):  # type: ignore[misc]
    """A task in the outbox. A row without `expires_at` is pending: the relay (`raftq.django.relay`) will send it."""

    #: Tasks are sent in the order of this number.
    number = models.BigAutoField(primary_key=True)
    #: Id of the task's result, and also the dedup id of its message. `number` cannot be the dedup id, since it may
    #: repeat, for example after a backup is restored.
    result_id = models.UUIDField(unique=True, default=uuid.uuid4, editable=False)
    enqueued_at = models.DateTimeField(auto_now_add=True)
    backend = models.CharField(max_length=128)
    queue = models.CharField(max_length=128)
    #: The fields of a `Job`, and the trace context of the program that enqueued it.
    job = models.JSONField()
    trace = models.JSONField(default=dict)
    message_id = models.CharField(max_length=64, blank=True)
    #: Why the cluster refused the task.
    refusal = models.TextField(blank=True)
    #: When the row of a sent task may be deleted. A held or refused row has a distant expiry (`task_rows.py`).
    expires_at = models.DateTimeField(null=True)

    class Meta:
        verbose_name = "task in the outbox"
        verbose_name_plural = "tasks in the outbox"
        indexes = [models.Index(fields=["expires_at", "queue", "number"], name="raftq_outbox")]  # noqa: RUF012

    def __str__(self) -> str:
        return f"{self.job['task']} {self.result_id}"


class _NoRows(Manager):
    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class OutboxMessage(models.Model):  # type: ignore[misc]
    """Makes the table of `raftq.outbox.enqueue` known to Django, so that `flush` empties it. The ORM never uses it.

    The SQL of `raftq.outbox.schema` creates the table. The model shows no rows, since loading a dump of them would send
    their messages again.
    """

    number = models.BigAutoField(primary_key=True)

    objects = _NoRows()

    class Meta:
        db_table = TABLE
        base_manager_name = "objects"
        default_permissions = ()
        #: Of Django's databases, only PostgreSQL and SQLite have this feature, and the table.
        required_db_features = ["supports_partial_indexes"]  # noqa: RUF012
