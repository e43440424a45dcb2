"""The relay's access to `raftq_outbox_messages`, the table that `outbox.enqueue` writes."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from raftq.client.log import Log
from raftq.client.models import NewMessage
from raftq.outbox import row_ids
from raftq.outbox.connections import Connection, Query
from raftq.outbox.interfaces import Backlog, Outcome, Row, Sender, Table
from raftq.outbox.message_json import from_json
from raftq.outbox.schema import TABLE, age_seconds, number_in, placeholders, qualified_name
from raftq.outbox.sqlite_lock import SqliteLock

#: No further message is added to an enqueue request once it has this size. By default, nodes accept up to 8 MiB.
BATCH_BYTES = 4 << 20
#: How many of each queue's oldest rows are searched for rows of other namespaces, which only cause a warning.
SURVEYED_ROWS = 1000
#: While the relay sends rows, it looks this often for rows of other namespaces, among this many rows of each queue.
GLANCE_SECONDS = 1.0
GLANCED_ROWS = 100

#: Dialect -> SQL expression for the approximate size of a row's message.
_BYTES = {"postgresql": "octet_length(message)", "sqlite": "length(message)"}

#: Query for the queues that have pending rows. It needs one index lookup per queue, however many rows are pending.
_QUEUES = """
WITH RECURSIVE found(queue) AS (
    SELECT min(queue) FROM {table} WHERE refusal IS NULL
    UNION ALL
    SELECT (SELECT min(queue) FROM {table} WHERE refusal IS NULL AND queue > found.queue) FROM found
    WHERE found.queue IS NOT NULL
) SELECT queue FROM found WHERE queue IS NOT NULL"""

_log = Log("raftq.worker")


class MessageTable(Table):
    """The outbox table of messages in one database schema.

    The relay skips the rows of other namespaces. If it has no codec, it leaves a row that needs one to another relay,
    together with all later rows of the same queue.
    """

    def __init__(self, connection: Connection, schema: str | None, sender: Sender) -> None:
        self._sender = sender
        self._is_ours, self._is_ours_parameters = row_ids.namespace_condition(sender.namespace)
        self.name = f"{schema}.{TABLE}" if schema else TABLE
        self._connection = connection
        self._schema = schema
        self._table = qualified_name(schema, TABLE).replace("%", "%%")
        #: Another namespace that a row has named. It is remembered, since that namespace's relay soon deletes the row.
        self._other_namespace: str | None = None
        self._next_glance = 0.0
        self._has_warned = False
        self._sqlite_lock = SqliteLock()

    def queues(self) -> list[str]:
        with self._connection.transaction():
            return [queue for queue, _, key in self._oldest_rows(self._is_ours) if not self._lacks_codec(key)]

    def work_query(self) -> Query:
        """Return a query whose value is NULL unless a row is pending."""
        return Query(f"SELECT min(queue) FROM {self._table} WHERE refusal IS NULL")

    def _lacks_codec(self, key: str) -> bool:
        return row_ids.needs_codec(key) and not self._sender.has_codec

    def _oldest_rows(self, condition: str, *, among: int | None = None) -> list[tuple[str, int, str]]:
        """Return the queue, number and id of each queue's oldest pending row that meets the namespace condition.

        among: search only this many rows of each queue.
        """
        # BETWEEN and the order by queue make PostgreSQL use the index of pending rows. With `=`, it may walk the
        # primary key instead, past the whole backlog of another queue.
        pending = f"FROM {self._table} WHERE refusal IS NULL AND queue BETWEEN queues.queue AND queues.queue"
        if among is None:
            oldest = f"SELECT number {pending} AND {condition} ORDER BY queue, number LIMIT 1"
        else:
            searched = f"SELECT number, id {pending} ORDER BY queue, number LIMIT {among}"
            oldest = f"SELECT min(number) FROM ({searched}) AS searched WHERE {condition}"
        numbers = f"SELECT ({oldest}) FROM ({_QUEUES.format(table=self._table)}) AS queues"
        return self._connection.execute(
            f"SELECT queue, number, id FROM {self._table} WHERE {number_in(self._connection.dialect, numbers)} "
            "ORDER BY queue",
            *self._is_ours_parameters,
        )

    def left_to_other_relays(self) -> dict[str, int]:
        """Find the rows that this relay must not send. Return warning text -> number of the oldest such row."""
        advice = "run the worker of their handler with `--outbox URL`"
        found = {
            f"messages for {queue} wait in {self.name}, since they need a codec: {advice}": number
            for queue, number, key in self._oldest_rows(self._is_ours)
            if self._lacks_codec(key)
        }
        for queue, number, key in self._oldest_rows(f"NOT {self._is_ours}", among=SURVEYED_ROWS):
            found[
                f"messages for {queue} wait in {self.name}, since they are for the namespace "
                f"{row_ids.namespace_of(key)}, and this relay sends to {self._sender.namespace}: {advice}"
            ] = number
        return found

    def backlog(self) -> Backlog:
        """No index has the refused rows, so this scans the table."""
        [(refused,)] = self._connection.execute(f"SELECT count(*) FROM {self._table} WHERE refusal IS NOT NULL")
        oldest = self._connection.execute(
            f"SELECT number, {age_seconds(self._connection.dialect)} FROM {self._table} "
            f"WHERE number = (SELECT min(number) FROM {self._table} WHERE refusal IS NULL)"
        )
        number = None
        seconds = 0
        if oldest:
            number, seconds = oldest[0]
        return Backlog(number, float(seconds or 0), refused)

    @contextmanager
    def claim_oldest(self, queue: str, count: int) -> Iterator[Sequence[Row] | None]:
        """Yield the oldest pending rows of the queue, or None if another relay is sending them.

        In PostgreSQL, an advisory lock lets one relay serve a queue at a time, which preserves the order. SKIP LOCKED
        would let a second relay send later rows first. In SQLite, two relays may send a row that names its namespace,
        and the queue drops the duplicate by its dedup id. Other rows need a lock.
        """
        with self._connection.send_transaction():
            if self._connection.dialect != "sqlite":
                yield self._read(queue, count) if self._lock(queue) else None
                return
            rows = self._read(queue, count)
            if all(row_ids.namespace_of(row.id) for row in rows):
                yield rows
                return
            database = self._connection.execute("PRAGMA database_list")[0][2]
            with self._sqlite_lock.attempt(database, queue, rows[0].id) as may_send:
                # Read again, because the previous holder of the lock may have sent the rows meanwhile.
                yield self._read(queue, count) if may_send else None

    def _lock(self, queue: str) -> bool:
        [(is_ours,)] = self._connection.execute(
            "SELECT pg_try_advisory_xact_lock(hashtextextended(%s, %s::regclass::oid::bigint))",
            queue,
            qualified_name(self._schema, TABLE),
        )
        if is_ours:
            # Check that rows can be deleted before sending any, since they would otherwise be sent again and again.
            # This no-op DELETE fails in a read-only database, and without the DELETE privilege.
            self._connection.execute(f"DELETE FROM {self._table} WHERE false")
        return bool(is_ours)

    def _read(self, queue: str, count: int) -> list[Row]:
        age = age_seconds(self._connection.dialect)
        size = _BYTES[self._connection.dialect]
        found = self._connection.execute(
            f"SELECT number, id, message, {age} FROM ("
            f"SELECT *, sum({size}) OVER (ORDER BY number) - {size} AS bytes_before FROM ("
            f"SELECT * FROM {self._table} WHERE queue = %s AND refusal IS NULL AND {self._is_ours} "
            "ORDER BY number LIMIT %s"
            f") AS oldest) AS summed WHERE bytes_before < {BATCH_BYTES} ORDER BY number",
            queue,
            *self._is_ours_parameters,
            count,
        )
        rows = []
        for number, key, text, seconds in found:
            if self._lacks_codec(key):
                break
            rows.append(Row(number, key, _message(key, text, seconds), f"the message {key} for {queue}"))
        if rows and not self._has_warned:
            self._warn_of_rows_without_namespace(queue, rows)
        return rows

    def _warn_of_rows_without_namespace(self, queue: str, rows: Sequence[Row]) -> None:
        """Warn if one of the rows names no namespace, although the table is shared with another namespace."""
        if self._other_namespace is None and time.monotonic() >= self._next_glance:
            self._next_glance = time.monotonic() + GLANCE_SECONDS
            for _, _, key in self._oldest_rows(f"NOT {self._is_ours}", among=GLANCED_ROWS):
                self._other_namespace = row_ids.namespace_of(key)
        if self._other_namespace is not None and any(row_ids.namespace_of(row.id) is None for row in rows):
            self._has_warned = True
            _log.warning(
                "%s",
                f"a message for {queue} names no namespace, and this relay sends it to {self._sender.namespace}, but "
                f"{self.name} also has rows for the namespace {self._other_namespace}, whose relay may send such a "
                "message instead: pass outbox.enqueue() a handler whose worker names its namespace",
            )

    def record_outcomes(self, outcomes: Sequence[Outcome]) -> set[int]:
        with self._connection.write_transaction():
            for each in outcomes:
                if each.refusal:
                    condition, values = _is_pending([each])
                    update = f"UPDATE {self._table} SET refusal = %s WHERE {condition}"
                    self._connection.execute(update, each.refusal, *values)
            if sent := [each for each in outcomes if not each.refusal]:
                condition, values = _is_pending(sent)
                self._connection.execute(f"DELETE FROM {self._table} WHERE {condition}", *values)
            condition, values = _is_pending(outcomes)
            pending = self._connection.execute(f"SELECT number FROM {self._table} WHERE {condition}", *values)
            return {number for (number,) in pending}


def _message(key: str, text: str, seconds: float) -> NewMessage | Exception:
    try:
        message = from_json(text, float(seconds))
        row_ids.protect_plain_bodies(key, message)
    except Exception as error:  # the row was written by hand or by another program
        return error
    message.dedup_id = message.dedup_id or key
    return message


def _is_pending(outcomes: Sequence[Outcome]) -> tuple[str, list[str]]:
    """Return an SQL condition with its parameters. It includes the ids, since numbers repeat after a restore."""
    numbers = ", ".join(f"{each.row.number:d}" for each in outcomes)
    ids = [each.row.id for each in outcomes]
    # With `refusal IS NULL`, the database may read the whole index of pending rows.
    return f"number IN ({numbers}) AND id IN ({placeholders(ids)}) AND coalesce(length(refusal), -1) < 0", ids
