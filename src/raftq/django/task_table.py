"""The relay's access to the outbox table of tasks, through the ORM. `raftq.outbox.task_table` does without Django.

Each write first reads the numbers of its rows. In MySQL, a statement that locks a range would wait for every open
transaction that has enqueued a task.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from itertools import takewhile
from typing import Any

from django.db.models import Count, F, Min, Q, TextField, Value
from django.db.models.fields.json import KT
from django.db.models.functions import Cast, Coalesce
from django.utils import timezone

from raftq.django.models import OutboxTask
from raftq.django.outbox import database_time, unpack_job
from raftq.django.relay_connection import RelayConnection
from raftq.outbox import task_rows
from raftq.outbox.connections import Query
from raftq.outbox.interfaces import Backlog, Outcome, Row, Table
from raftq.outbox.task_rows import (
    ESCAPED,
    HELD_EXPIRY,
    INDEX_ORDER,
    KEPT_FROM,
    REFUSED_EXPIRY,
    REFUSED_FROM,
    TASK_TABLE,
)

#: Number of rows that one statement changes, and the time after which a cleaning leaves the rest to the next.
_CHANGED_ROWS = 500
_CLEANING_SECONDS = 0.5
#: `+ 0` keeps the database from walking the primary key, past all rows that were sent.
_FIRST = Min(F("number") + 0)


class AllTasks:
    """The tasks of all backends in one database."""

    def __init__(self, connection: RelayConnection) -> None:
        self._connection = connection

    @property
    def _all(self) -> Any:
        return OutboxTask.objects.using(self._connection.connect()).order_by()

    @property
    def _kept(self) -> Any:
        return self._all.filter(expires_at__gte=database_time(KEPT_FROM), message_id="")

    def _for_write(self, rows: Any) -> Any:
        """Call this inside a write transaction, where the database's own alias names the relay's connection."""
        return rows.using(self._connection.label)

    def backlog(self) -> Backlog:
        number, seconds = self._oldest(self._all.filter(expires_at=None))
        counts = self._kept.aggregate(unsent=Count("number"), held=Count("number", filter=Q(refusal="")))
        return Backlog(number, seconds, counts["unsent"] - counts["held"], counts["held"])

    def _oldest(self, rows: Any) -> tuple[int | None, float]:
        number = rows.aggregate(first=_FIRST)["first"]
        stored = self._all.filter(number=number).values_list("enqueued_at", flat=True).first()
        return (None, 0.0) if stored is None else (number, (timezone.now() - stored).total_seconds())

    def long_held(self) -> dict[str, int]:
        """Return the warning for held tasks with the number of the oldest, if it is old enough."""
        number, seconds = self._oldest(self._kept.filter(refusal=""))
        is_old = seconds >= task_rows.HELD_WARNING_SECONDS
        return {task_rows.held_warning(f"{TASK_TABLE} of {self._connection.name}"): number or 0} if is_old else {}

    def oldest_by_backend(self) -> dict[str, int]:
        found = self._all.filter(expires_at=None).values_list("backend").annotate(first=_FIRST).order_by("-first")
        return {backend.removesuffix(ESCAPED): first for backend, first in found}

    def keep_unsent_rows(self) -> None:
        """Give a distant expiry to the rows that raftq 0.9.0 and older have refused or held. This scans the table."""
        unsent = self._all.filter(expires_at__lt=database_time(KEPT_FROM), message_id="")
        self._set_expiry(unsent.exclude(refusal=""), REFUSED_EXPIRY)
        self._set_expiry(unsent.filter(refusal=""), HELD_EXPIRY)

    def _set_expiry(self, rows: Any, expiry: datetime | None) -> None:
        with self._connection.transaction():
            numbers = list(rows.values_list("number", flat=True))
        for start in range(0, len(numbers), _CHANGED_ROWS):
            with self._connection.write_transaction():
                some = rows.filter(number__in=numbers[start : start + _CHANGED_ROWS])
                self._for_write(some).update(expires_at=expiry and database_time(expiry))


class BackendTasks(AllTasks, Table):
    """The tasks of one backend. `namespace` returns the relay's namespace; tasks that name another one are skipped."""

    name = TASK_TABLE

    def __init__(
        self, connection: RelayConnection, backend: str, keep_seconds: float, namespace: Callable[[], str]
    ) -> None:
        super().__init__(connection)
        self._backend = backend
        self._keep_seconds = keep_seconds
        self._namespace = namespace

    @property
    def _rows(self) -> Any:
        return self._all.filter(backend__in=[self._backend, self._backend + ESCAPED])

    @property
    def _pending(self) -> Any:
        """The pending rows, with the alias `namespace`. A row that names no namespace gets the relay's."""
        named = Cast(KT("job__relay__destination__namespace"), TextField())
        namespace = Coalesce(named, Value(self._namespace()), output_field=TextField())
        return self._rows.filter(expires_at=None).alias(namespace=namespace)

    def left_to_other_relays(self) -> dict[str, int]:
        """Find the rows that this relay must not send. Return warning text -> number of the oldest such row."""
        first = self._pending.exclude(namespace=self._namespace()).aggregate(first=_FIRST)["first"]
        warning = (
            f"tasks of the backend {self._backend} wait in {TASK_TABLE}, since they are not for the namespace "
            f"{self._namespace()}: run `manage.py raftq_worker` with their namespace"
        )
        return {} if first is None else {warning: first}

    def queues(self) -> list[str]:
        # Only `claim_oldest` filters by namespace. Here, that would parse the JSON of every pending row in each poll.
        with self._connection.transaction():
            return list(self._rows.filter(expires_at=None).values_list("queue", flat=True).distinct())

    @property
    def _cleared(self) -> Any:
        return self._rows.filter(expires_at__gte=database_time(REFUSED_FROM), refusal="", message_id="")

    @property
    def _expired(self) -> Any:
        return self._rows.filter(expires_at__lt=timezone.now()).exclude(message_id="")

    def work_queries(self, *, is_cleaning_due: bool) -> list[Query]:
        """Return queries whose values are NULL unless `queues` or a due `clean` would find a row."""
        found = [self._rows.filter(expires_at=None)]
        if is_cleaning_due:
            found += [self._cleared, self._expired]
        firsts = (self._in_index_order(rows).values("number")[:1] for rows in found)
        return [Query(*first.query.get_compiler(first.db).as_sql()) for first in firsts]

    def _in_index_order(self, rows: Any, *for_mysql: str) -> Any:
        """MySQL sorts all rows if the order names a column that must be NULL."""
        return rows.order_by(*(for_mysql if self._connection.dialect == "mysql" else INDEX_ORDER))

    def clean(self) -> None:
        self._set_expiry(self._cleared, None)
        deadline = time.monotonic() + _CLEANING_SECONDS
        expired = self._expired
        while time.monotonic() < deadline:
            with self._connection.transaction():
                numbers = list(expired.values_list("number", flat=True)[:_CHANGED_ROWS])
            if not numbers:  # in SQLite, even a DELETE of no rows takes the write lock
                return
            with self._connection.write_transaction():
                locked = list(self._locked(expired.filter(number__in=numbers)).values_list("number", flat=True))
                # MySQL may scan a small table for a list of rows, and would then wait for uncommitted rows.
                is_scan_likely = self._connection.dialect == "mysql"
                for some in ([number] for number in locked) if is_scan_likely else [locked]:
                    self._for_write(self._all.filter(number__in=some)).delete()
            if len(locked) < _CHANGED_ROWS:
                return

    def _locked(self, rows: Any) -> Any:
        """Lock the rows, and leave out those that another transaction has locked."""
        return rows.select_for_update(skip_locked=self._connection.wrapper.features.has_select_for_update_skip_locked)

    @contextmanager
    def claim_oldest(self, queue: str, count: int) -> Iterator[Sequence[Row] | None]:
        """Lock and yield the oldest pending rows.

        They end before the first row that is already locked, which preserves the order. SQLite has no row locks, so two
        relays may send the same row; the queue drops the duplicate by its dedup id.
        """
        with self._connection.send_transaction():
            self._connection.prefer_index_order()
            waiting = self._pending.filter(namespace=self._namespace(), queue=queue)
            numbers = list(self._in_index_order(waiting, "number").values_list("number", flat=True)[:count])
            if not numbers:
                yield []
                return
            # A time such as `infinity` cannot be loaded, and would stop the whole queue.
            found = self._locked(self._all.filter(number__in=numbers).defer("enqueued_at"))
            locked = {each.number: each for each in found if each.expires_at is None}
            yield [_row(locked[number]) for number in takewhile(locked.__contains__, numbers)] or None

    def record_outcomes(self, outcomes: Sequence[Outcome]) -> set[int]:
        changed = []
        for row, message_id, refusal in outcomes:
            expiry = REFUSED_EXPIRY if refusal else task_rows.sent_expiry(row.extra, self._keep_seconds)
            changed.append(
                OutboxTask(number=row.number, message_id=message_id, refusal=refusal, expires_at=database_time(expiry))
            )
        with self._connection.write_transaction():
            rows = self._all.filter(result_id__in=[each.row.id for each in outcomes])
            # Without `Coalesce`, the database may search the index of all pending rows.
            pending = rows.alias(expiry=Coalesce("expires_at", "expires_at")).filter(expiry=None)
            self._for_write(pending).bulk_update(changed, ["message_id", "refusal", "expires_at"])
            return {number for number, expiry in rows.values_list("number", "expires_at") if expiry is None}


def _row(stored: OutboxTask) -> Row:
    key = str(stored.result_id)
    try:
        job = unpack_job(stored)
        message = job.message(attributes=stored.trace, dedup_id=key)
    except Exception as error:  # the row was written by hand or by another program
        return Row(stored.number, key, error, f"the task {key}")
    return Row(stored.number, key, message, f"the task {stored}", message.eta)
