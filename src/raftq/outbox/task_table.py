"""Access to the outbox table of Django's tasks, for a relay that runs without Django.

`raftq.django.relay` does the same with the ORM, which also works with other databases. Both lock and mark rows in the
same way.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from uuid import UUID

from raftq.client.encoding.recipients import PLAIN, addressed
from raftq.client.models import NewMessage
from raftq.outbox import task_rows
from raftq.outbox.connections import Connection
from raftq.outbox.relay_thread import Outcomes, Row, Table
from raftq.outbox.schema import SET_IDLE_TIMEOUT, number_in, qualified_name
from raftq.outbox.task_rows import ESCAPED, REFUSED_SECONDS, TASK_TABLE, Destination, RelayInstructions

#: Dialect -> SQL expression for the namespace in a row's instructions. NULL for a row without instructions.
_NAMESPACE = {
    "postgresql": (
        "CASE WHEN job->'relay' IS NOT NULL THEN coalesce(job#>>'{relay,destination,namespace}', 'default') END"
    ),
    "sqlite": (
        "CASE WHEN json_type(job, '$.relay') IS NOT NULL "
        "THEN coalesce(json_extract(job, '$.relay.destination.namespace'), 'default') END"
    ),
}


class TaskTable(Table):
    """The outbox table of Django tasks in one database schema.

    The relay skips the tasks of other namespaces. It sends the remaining tasks of a Django backend if the newest of
    them is for the relay's own cluster.
    """

    def __init__(self, connection: Connection, schema: str | None, destination: Destination) -> None:
        self.name = f"{schema}.{TASK_TABLE}" if schema else TASK_TABLE
        self._connection, self._destination = connection, destination
        self._table = qualified_name(schema, TASK_TABLE).replace("%", "%%")
        #: SQL condition for the rows of the relay's namespace, which is its parameter.
        self._is_ours = f"coalesce({_NAMESPACE[connection.dialect]} = %s, true)"
        self._namespace = destination.namespace or "default"
        #: Each Django backend whose tasks this relay sends -> how long its rows are kept after sending.
        self._keep_seconds: dict[str, float] = {}

    def queues(self) -> list[str]:
        # Parsing the JSON of every pending row is slow, so do that only if tasks of another namespace wait.
        waiting = self._newest_rows("true")
        if not all(is_ours for *_, is_ours in waiting):
            waiting = self._newest_rows(self._is_ours, self._namespace)
        newest = {backend.removesuffix(ESCAPED): number for backend, _, number, _ in waiting}
        for backend, number in newest.items():
            instructions = self._instructions(number)
            if instructions is None:
                continue
            if instructions.destination.is_served_by(self._destination):
                self._keep_seconds[backend] = instructions.keep_seconds
            else:
                self._keep_seconds.pop(backend, None)
        return sorted({queue for backend, queue, *_ in waiting if self._serves(backend.removesuffix(ESCAPED))})

    def _newest_rows(self, condition: str, *parameters: str) -> list[tuple[str, str, int, bool]]:
        """For each backend and queue, find the newest pending row that meets the condition.

        Return its backend, queue and number, and whether it is for the relay's namespace.
        """
        numbers = (
            f"SELECT max(number) FROM {self._table} WHERE expires_at IS NULL AND {condition} GROUP BY backend, queue"
        )
        return self._connection.execute(
            f"SELECT backend, queue, number, {self._is_ours} FROM {self._table} "
            f"WHERE {number_in(self._connection.dialect, numbers)} ORDER BY number",
            self._namespace,
            *parameters,
        )

    def _instructions(self, number: int) -> RelayInstructions | None:
        found = self._connection.execute(f"SELECT CAST(job AS text) FROM {self._table} WHERE number = %s", number)
        return task_rows.unpack(json.loads(found[0][0]))[1] if found else None

    def _serves(self, backend: str) -> bool:
        return backend in self._keep_seconds

    def first_waiting(self) -> int | None:
        """Return the number of the oldest pending row."""
        [(number,)] = self._connection.execute(f"SELECT min(number) FROM {self._table} WHERE expires_at IS NULL")
        return None if number is None else int(number)

    def left_to_other_relays(self) -> dict[str, int]:
        """Find the rows that this relay must not send. Return warning text -> number of the oldest such row."""
        waiting = self._connection.execute(
            f"SELECT backend, {self._is_ours}, min(number) FROM {self._table} WHERE expires_at IS NULL GROUP BY 1, 2",
            self._namespace,
        )
        return {
            f"tasks of the backend {backend} wait in {self.name}, but they are for another cluster or namespace, or "
            f"from an older raftq: run `manage.py raftq_worker --backend {backend}`": number
            for column, is_ours, number in waiting
            if not (self._serves(backend := column.removesuffix(ESCAPED)) and is_ours)
        }

    @contextmanager
    def claim_oldest(self, queue: str, count: int) -> Iterator[Sequence[Row]]:
        """Yield the oldest pending rows of the queue.

        In PostgreSQL they are locked with FOR UPDATE, so other relays wait for them. FOR UPDATE also fails if this
        connection may not update the rows, so no row is sent that could not be marked as sent.
        """
        backends = [backend + suffix for backend in self._keep_seconds for suffix in ("", ESCAPED)]
        has_row_locks = self._connection.dialect == "postgresql"
        with self._connection.send_transaction():
            if has_row_locks:
                self._connection.execute(f"SELECT {SET_IDLE_TIMEOUT}")
            found = self._connection.execute(
                f"SELECT number, backend, result_id, CAST(job AS text), CAST(trace AS text) FROM {self._table} "
                f"WHERE expires_at IS NULL AND queue = %s AND backend IN ({', '.join(['%s'] * len(backends))}) "
                f"AND {self._is_ours} ORDER BY number LIMIT %s{' FOR UPDATE' if has_row_locks else ''}",
                queue,
                *backends,
                self._namespace,
                count,
            )
            yield [_row(*columns) for columns in found]

    def record_outcomes(self, outcomes: Outcomes) -> None:
        now = datetime.now(UTC)
        with self._connection.write_transaction():
            for row, refusal in outcomes.refused:
                self._mark(row, "refusal", refusal, now + timedelta(seconds=REFUSED_SECONDS))
            for row, message_id in outcomes.sent:
                kept = timedelta(seconds=self._keep_seconds[row.key[1]])
                self._mark(row, "message_id", message_id, max(now, row.message.eta or now) + kept)

    def _mark(self, row: Row, column: str, value: str, expires_at: datetime) -> None:
        is_sqlite = self._connection.dialect == "sqlite"
        self._connection.execute(
            f"UPDATE {self._table} SET {column} = %s, expires_at = %s WHERE number = %s",
            value,
            # Django stores naive UTC text in SQLite
            str(expires_at.astimezone(UTC).replace(tzinfo=None)) if is_sqlite else expires_at,
            row.key[0],
        )


def _row(number: int, backend: str, result_id: object, column: str, trace: str) -> Row:
    job, instructions = task_rows.unpack(json.loads(column))
    key, eta = str(UUID(str(result_id))), instructions.eta if instructions else None
    if eta is None and job.get("run_after"):
        eta = datetime.fromisoformat(job["run_after"]).astimezone()
    priority = task_rows.priority(job.get("priority", 0))
    attributes = addressed(json.loads(trace), PLAIN)  # Django's workers have no codec
    message = NewMessage(body=job, priority=priority, eta=eta, attributes=attributes, dedup_id=key)
    return Row((number, backend.removesuffix(ESCAPED)), key, message, f"the task {job['task']} {key}")
