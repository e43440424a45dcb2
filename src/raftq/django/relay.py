"""Gives the relay of a Django worker access to the project's outbox tables: tasks, and messages of `outbox.enqueue`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from django.db import DEFAULT_DB_ALIAS, connections, router, transaction
from django.db.models import Min, TextField, Value
from django.db.models.fields.json import KT
from django.db.models.functions import Cast, Coalesce
from django.utils import timezone

from raftq.client.log import Log
from raftq.django.models import OutboxTask
from raftq.django.outbox import unpack_job
from raftq.outbox.connections import POSTGRES_DEFAULTS, Connection, begin_when_idle, check_writable
from raftq.outbox.message_table import MessageTable
from raftq.outbox.relay_thread import LIST_SECONDS, Outbox, Outcomes, Row, Table
from raftq.outbox.schema import DIALECTS, SET_IDLE_TIMEOUT, TABLE
from raftq.outbox.table_discovery import other_schema_warning, read_catalog
from raftq.outbox.task_rows import ESCAPED, REFUSED_SECONDS, TASK_TABLE, Destination
from raftq.outbox.task_table import TaskTable

#: This worker leaves the outbox messages to a dedicated relay process (`raftq outbox relay`) while one is connected to
#: the database, and for this long afterwards, so that the process can restart. That process may have a codec or a
#: namespace that this worker does not know.
TAKEOVER_SECONDS = 60.0
#: How long outbox messages for a missing queue wait before sending them creates the queue. The queue's worker may still
#: be starting, and some settings, such as `max_leased_per_group`, can only be set while the queue is empty.
DEFINITION_SECONDS = 30.0

_log = Log("raftq.worker")


class WorkerScope(NamedTuple):
    """Which outbox rows the relay threads of one worker send: the Django tasks of `backends` and, if `has_messages` is
    true, the messages stored by `outbox.enqueue`.
    """

    backends: frozenset[str]
    has_messages: bool


class ProjectOutbox(Outbox):
    """The outbox of one task backend, accessed through Django's database connections.

    keep_seconds: how long the row of a sent task is kept.
    sends_messages: also send the messages stored by `outbox.enqueue`, in the database of the tasks and in the default
    database.
    surveyed: all rows that this worker sends. If it is given, pending rows outside of it cause a warning. Only one
    relay thread of a worker gets it.
    """

    def __init__(
        self, backend: str, keep_seconds: float, *, sends_messages: bool = False, surveyed: WorkerScope | None = None
    ) -> None:
        self._connection = _DjangoConnection(router.db_for_write(OutboxTask))
        self.name = self._connection.name
        self._tasks = _Tasks(self._connection, backend, keep_seconds, lambda: self.sender.namespace)
        self._sends_messages, self._surveyed = sends_messages, surveyed
        self._message_aliases = sorted({self._connection.alias, DEFAULT_DB_ALIAS})
        self._messages: list[Table] = []
        self._message_tables: dict[str, MessageTable] = {}
        self._next_listing = 0.0
        #: Database alias -> monotonic time until which this worker leaves that database's outbox messages to a
        #: dedicated relay process.
        self._takeovers: dict[str, float] = {}
        self._has_checked_settings = surveyed is None

    def tables(self) -> list[Table]:
        self._connection.prepare()
        if self._sends_messages and time.monotonic() >= self._next_listing:
            self._messages = [table for alias in self._message_aliases if (table := self._message_table(alias))]
            self._next_listing = time.monotonic() + LIST_SECONDS
        return [self._tasks, *self._messages]

    def _message_table(self, alias: str) -> Table | None:
        connection = _DjangoConnection(alias)
        if connection.dialect not in DIALECTS:
            return None
        connection.prepare()
        if connection.dialect == "postgresql" and connection.execute(
            "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND application_name = %s",
            POSTGRES_DEFAULTS["application_name"],
        ):
            self._takeovers[alias] = time.monotonic() + TAKEOVER_SECONDS
        if self._is_left_to_another(alias):
            return None
        if not any(entry.name == TABLE and entry.is_visible for entry in read_catalog(connection)):
            return None
        # Keep the table, since it remembers which namespaces it has seen, and whether it has warned of them.
        table = self._message_tables.setdefault(alias, MessageTable(connection, None, self.sender))
        table.name = f"{TABLE} of {connection.name}"
        table.definition_seconds = DEFINITION_SECONDS
        return table

    def _is_left_to_another(self, alias: str) -> bool:
        return time.monotonic() < self._takeovers.get(alias, 0.0)

    def clean(self) -> None:
        self._connection.prepare()
        if not self._has_checked_settings:
            self._connection.warn_about_settings()
            self._has_checked_settings = True
        self._tasks.delete_expired()

    def unserved(self) -> dict[str, int]:
        found = self._tasks.left_to_other_relays()
        if self._surveyed is None:
            return found
        waiting = OutboxTask.objects.using(self._connection.alias).filter(expires_at=None).order_by()
        for column, first in waiting.values_list("backend").annotate(Min("number")):
            if (backend := column.removesuffix(ESCAPED)) not in self._surveyed.backends:
                found[
                    f"tasks of the backend {backend} wait in {TASK_TABLE}, and the relay of this worker does not send "
                    f"them: run `manage.py raftq_worker --backend {backend}`"
                ] = first
        for alias in connections:
            connection = _DjangoConnection(alias)
            with suppress(Exception):  # another database may be down, which does not concern this worker
                found |= self._unserved_in(connection, self._surveyed)
            if alias not in self._message_aliases:
                connection.close()
        return found

    def _unserved_in(self, connection: _DjangoConnection, scope: WorkerScope) -> dict[str, int]:
        if not connection.may_have_outbox():
            return {}
        found: dict[str, int] = {}
        is_served = scope.has_messages and connection.alias in self._message_aliases
        for entry in read_catalog(connection):
            if not entry.is_readable:
                continue
            if not entry.is_visible:
                warning = other_schema_warning(entry)
            elif entry.name == TABLE and is_served and self._is_left_to_another(connection.alias):
                warning = (
                    f"messages wait in {TABLE} of {connection.name}, and this worker leaves them to a separate relay: "
                    "see the log of that relay, which sends only the messages of its own namespace"
                )
            elif entry.name == TABLE and not is_served:
                warning = (
                    f"messages wait in {TABLE} of {connection.name}, and the relay of this worker does not send them: "
                    "run `raftq outbox relay` for that database"
                )
            else:
                if entry.name == TABLE:
                    messages = MessageTable(connection, entry.schema, self.sender)
                    messages.name = f"{TABLE} of {connection.name}"
                    found |= messages.left_to_other_relays()
                continue
            table = (
                MessageTable(connection, entry.schema, self.sender)
                if entry.name == TABLE
                else TaskTable(connection, entry.schema, Destination())
            )
            if first := table.first_waiting():
                found[warning] = first
        return found

    def handle_error(self, _error: Exception) -> str | None:
        """Disconnect after an error. If the table is missing, return advice on how to create it."""
        self.close()
        alias = self._connection.alias
        with suppress(Exception):  # the database is unreachable
            if TASK_TABLE not in connections[alias].introspection.table_names():
                option = "" if alias == DEFAULT_DB_ALIAS else f" --database {alias}"
                return f"the table {TASK_TABLE} is missing: run `python manage.py migrate{option}`"
        connections[alias].close()
        return None

    def close(self) -> None:
        self._next_listing = 0.0
        for alias in self._message_aliases:
            _DjangoConnection(alias).close()


class _DjangoConnection(Connection):
    """Django's connection of the current thread, in a database of any vendor."""

    def __init__(self, alias: str) -> None:
        self.alias, self.name, self.dialect = alias, f"the database {alias}", connections[alias].vendor

    @property
    def _wrapper(self) -> Any:
        return connections[self.alias]

    def prepare(self) -> None:
        """Connect, and turn on autocommit if the project has turned it off."""
        if not self._wrapper.get_autocommit():
            self._wrapper.set_autocommit(True)

    def may_have_outbox(self) -> bool:
        """Return whether this database can have an outbox.

        A read replica does not count, since it only mirrors the rows of its primary. This check never creates an SQLite
        file.
        """
        if self.dialect == "sqlite":
            return Path(self._wrapper.settings_dict["NAME"]).is_file()
        return self.dialect == "postgresql" and not self.execute("SELECT pg_is_in_recovery()")[0][0]

    def warn_about_settings(self) -> None:
        """Warn if SQLite is in WAL mode with deferred transactions.

        In that mode the relay cannot detect an application transaction that has read and is about to write. If the
        relay writes in between, that transaction fails with "database is locked".
        """
        mode = self._wrapper.settings_dict["OPTIONS"].get("transaction_mode") or "DEFERRED"
        if (
            self.dialect == "sqlite"
            and mode.upper() == "DEFERRED"
            and self.execute("PRAGMA journal_mode") == [("wal",)]
        ):
            _log.warning(
                'transactions may fail with "database is locked" while this worker writes to SQLite: add '
                '"transaction_mode": "IMMEDIATE" to DATABASES[%r]["OPTIONS"]',
                self.alias,
            )

    def execute(self, sql: str, *parameters: Any) -> list[Any]:
        with self._wrapper.cursor() as cursor:
            cursor.execute(sql, parameters)
            return list(cursor.fetchall()) if cursor.description else []

    @contextmanager
    def send_transaction(self) -> Iterator[None]:
        if self.dialect == "sqlite":
            check_writable(Path(self._wrapper.settings_dict["NAME"]))
            yield
            return
        with transaction.atomic(self.alias):
            if self.dialect == "postgresql":
                self.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            yield

    @contextmanager
    def write_transaction(self) -> Iterator[None]:
        with ExitStack() as stack:
            if self.dialect == "sqlite":
                wrapper = self._wrapper
                wrapper.ensure_connection()
                with wrapper.execute_wrapper(_begin_exclusive):
                    begin_when_idle(wrapper.connection, lambda: stack.enter_context(transaction.atomic(self.alias)))
            yield

    def close(self) -> None:
        with suppress(Exception):
            self._wrapper.close()


def _begin_exclusive(execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
    """Make Django's SQLite transaction exclusive. The option `transaction_mode` exists only since Django 5.1."""
    return execute("BEGIN EXCLUSIVE" if sql.startswith("BEGIN") else sql, *arguments)


class _Tasks(Table):
    """The tasks of one backend. `namespace` returns the relay's namespace; tasks that name another one are skipped."""

    name = TASK_TABLE

    def __init__(
        self, connection: _DjangoConnection, backend: str, keep_seconds: float, namespace: Callable[[], str]
    ) -> None:
        self._connection, self._backend, self._keep_seconds = connection, backend, keep_seconds
        self._namespace = namespace

    @property
    def _rows(self) -> Any:
        backends = [self._backend, self._backend + ESCAPED]
        return OutboxTask.objects.using(self._connection.alias).filter(backend__in=backends)

    @property
    def _pending(self) -> Any:
        """The pending rows, with the alias `namespace`. A row that names no namespace gets the relay's."""
        named = Cast(KT("job__relay__destination__namespace"), TextField())
        namespace = Coalesce(named, Value(self._namespace()), output_field=TextField())
        return self._rows.filter(expires_at=None).alias(namespace=namespace)

    def left_to_other_relays(self) -> dict[str, int]:
        """Find the rows that this relay must not send. Return warning text -> number of the oldest such row."""
        first = self._pending.exclude(namespace=self._namespace()).aggregate(first=Min("number"))["first"]
        warning = (
            f"tasks of the backend {self._backend} wait in {TASK_TABLE}, since they are not for the namespace "
            f"{self._namespace()}: run `manage.py raftq_worker` with their namespace"
        )
        return {} if first is None else {warning: first}

    def queues(self) -> list[str]:
        # Only `claim_oldest` filters by namespace. Here, that would parse the JSON of every pending row in each poll.
        return list(self._rows.filter(expires_at=None).order_by().values_list("queue", flat=True).distinct())

    def delete_expired(self) -> None:
        expired = self._rows.filter(expires_at__lt=timezone.now())
        if not expired.exists():  # in SQLite, even a DELETE of no rows takes the write lock
            return
        unsent = list(expired.filter(message_id="", refusal=""))
        with self._connection.write_transaction():
            expired.delete()
        for row in unsent:
            _log.warning(
                "the task %s was not sent: another database did not commit, or the process was killed in between", row
            )

    @contextmanager
    def claim_oldest(self, queue: str, count: int) -> Iterator[Sequence[Row]]:
        """Lock and yield the oldest pending rows.

        Other relays wait for the locks, which preserves the order. SQLite has no row locks, so two relays may send the
        same row; the queue drops the duplicate by its dedup id.
        """
        waiting = self._pending.filter(namespace=self._namespace(), queue=queue)
        with self._connection.send_transaction():
            if self._connection.dialect == "postgresql":
                self._connection.execute(f"SELECT {SET_IDLE_TIMEOUT}")
            yield [_row(row) for row in waiting.order_by("number").select_for_update()[:count]]

    def record_outcomes(self, outcomes: Outcomes) -> None:
        now = timezone.now()
        for row, refusal in outcomes.refused:
            row.key.refusal, row.key.expires_at = refusal, now + timedelta(seconds=REFUSED_SECONDS)
        for row, message_id in outcomes.sent:
            row.key.message_id = message_id
            row.key.expires_at = max(now, row.message.body.run_after or now) + timedelta(seconds=self._keep_seconds)
        settled = [row.key for row, _ in outcomes.refused + outcomes.sent]
        with self._connection.write_transaction():
            self._rows.bulk_update(settled, ["message_id", "refusal", "expires_at"])


def _row(stored: OutboxTask) -> Row:
    job = unpack_job(stored)
    message = job.message(attributes=stored.trace, dedup_id=job.result_id)
    return Row(stored, str(stored.result_id), message, f"the task {stored}")
