"""The outbox relay: a thread that sends the rows of an outbox table to their queues, each exactly once and in order.

The relay deletes a row, or marks it as sent, only after the cluster has stored its message. If the relay is killed in
between, the row is sent again with the same dedup id, and the queue drops the duplicate. Marking rows before sending
them would take one more commit per request.

A row that the cluster will never accept stays in the table with the reason. After any other error, the rows stay
pending. `Outbox` and `Table` are the relay's interface to a database. The relay polls, since a notification would slow
down the application's commits.
"""

from __future__ import annotations

import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager
from itertools import groupby
from typing import Any, NamedTuple

from raftq.client.connection.request_retries import Patience
from raftq.client.encoding.codec import CodecFailure
from raftq.client.errors import (
    Busy,
    Forbidden,
    NotFound,
    OutcomeUnknown,
    RaftqError,
    Refused,
    Unavailable,
    is_content_error,
    one_line,
)
from raftq.client.log import Log
from raftq.client.models import NewMessage
from raftq.client.sync import Client
from raftq.client.validation import checked_namespace

#: Maximum number of messages in one request.
MESSAGES_PER_REQUEST = 100
#: How often the relay lists tables and queues again, even while the known queues always have pending rows.
LIST_SECONDS = 1.0
#: Pause between two polls of the database: after a poll that sent rows, and after one that sent none.
BUSY_PAUSE_SECONDS = 0.04
IDLE_PAUSE_SECONDS = 0.1
#: Pause before the relay retries after a failure.
RETRY_SECONDS = 1.0
#: If sending the locked outbox rows takes many requests, the relay commits its progress after this time. This time plus
#: one request must stay well below the timeout after which PostgreSQL aborts the relay's idle transaction.
COMMIT_SECONDS = 2.0
#: Initial and maximum interval between two searches for pending outbox rows that this relay does not send, which only
#: cause a warning. The interval doubles after each search.
SURVEY_SECONDS = (2.0, 30.0)
#: Timeout for sending messages. It is short, because the rows of other queues wait meanwhile. For the same
#: reason, the relay does not wait for room in a queue, and retries after RETRY_SECONDS instead.
CLIENT_TIMEOUTS = Patience(timeout_seconds=5, waits_for_queue=False)
#: How long nodes remember the request id of a message with `dedup_until`. Its dedup id may be forgotten early, so the
#: request id is what keeps a resent row from being enqueued twice.
REQUEST_SECONDS = 86_400.0

_log = Log("raftq.worker")


class Sender(NamedTuple):
    """What a relay can provide for the messages that it sends."""

    namespace: str
    has_codec: bool


class Row(NamedTuple):
    """A pending outbox row, with the message to send."""

    #: Primary key of the row, which only its `Table` uses.
    key: Any
    #: Id of the row that stays unique even after the database is restored from a backup.
    id: str
    message: NewMessage
    #: Description of the row for the log.
    name: str


class Outcomes(NamedTuple):
    #: Each row with the id of its message.
    sent: list[tuple[Row, str]]
    #: Each row with the reason why the cluster refuses it.
    refused: list[tuple[Row, str]]


class Table(ABC):
    """The relay's interface to one outbox table. All methods may raise database errors."""

    #: Name of the table, unique within its outbox.
    name: str
    #: How long the rows for a missing queue wait for a program to define that queue. After that, the relay sends them,
    #: which creates the queue.
    definition_seconds = 0.0

    @abstractmethod
    def queues(self) -> list[str]:
        """Return the queues that have pending rows."""

    @abstractmethod
    def claim_oldest(self, queue: str, count: int) -> AbstractContextManager[Sequence[Row] | None]:
        """Return a context that yields the oldest pending rows of the queue, and stops other relays from sending them.

        The context yields None if another relay is already sending them. It raises an error if it can tell that the
        rows could not be deleted or updated after sending.
        """

    @abstractmethod
    def record_outcomes(self, outcomes: Outcomes) -> None:
        """Delete or mark the rows that were sent or refused. Call it inside `claim_oldest`."""


class TableMissing(Exception):
    """The database has no outbox table that the relay serves. The message says what to do."""


class Outbox(ABC):
    """The relay's interface to the outbox tables of one database. All methods may raise database errors."""

    #: Description of the database, for log lines.
    name: str
    #: The relay sets this before it calls `tables` or `unserved`.
    sender = Sender("default", has_codec=False)

    @abstractmethod
    def tables(self) -> Sequence[Table]:
        """Return the tables that the relay serves. May raise TableMissing."""

    @abstractmethod
    def unserved(self) -> dict[str, int]:
        """Find pending rows that this relay does not send. Return warning text -> number of the oldest such row."""

    @abstractmethod
    def handle_error(self, error: Exception) -> str | None:
        """Disconnect after an error. Return advice for the user, or None."""

    @abstractmethod
    def close(self) -> None:
        """Close the database connection."""

    def clean(self) -> None:  # noqa: B027 - most have nothing to do
        """Delete rows that are no longer needed."""


class _Failure(NamedTuple):
    kind: type[Exception]
    text: str


#: A source of rows: (table name, queue name). An empty name means all tables, or all queues.
_Source = tuple[str, str]
_EVERYTHING = ("", "")
#: The (table, queue) pairs that are skipped for the rest of a poll, each with its failure. None instead of a failure
#: means that another relay is sending those rows.
_Skipped = dict[_Source, _Failure | None]


class Relay(threading.Thread):
    """Polls an outbox and sends its rows, until it is stopped.

    has_codec: whether `client` has a codec.
    """

    def __init__(self, outbox: Outbox, client: Client, *, has_codec: bool = False) -> None:
        super().__init__(name="raftq-outbox", daemon=True)
        self._outbox, self._client, self._has_codec = outbox, client, has_codec
        self._is_identified = False
        self._is_stopping = threading.Event()
        #: (table, queue) -> reduced number of messages per request, after that queue was found full or forbidden.
        self._request_sizes: dict[_Source, int] = {}
        #: Rows that were sent or refused, but could not be deleted or updated in the database yet, by (table, queue).
        #: They are remembered so that they are never sent again. The queue forgets their dedup ids after a while, so a
        #: late resend would create duplicates.
        self._unrecorded: dict[_Source, Outcomes] = {}
        self._recorded_rows = 0
        #: Queue -> monotonic time after which the relay stops waiting for the missing queue, and creates it by sending
        #: a message. 0: the queue exists.
        self._create_times: dict[str, float] = {}
        #: The failures of the previous poll, so that each is logged only once.
        self._failures: dict[_Source, _Failure] = {}
        #: Warnings about pending rows that this relay does not send, each with the number of the oldest such row at the
        #: last check; and the warnings that were already logged.
        self._unserved: dict[str, int] = {}
        self._warned: set[str] = set()

    def run(self) -> None:
        _log.info("sending the messages that commit in %s", self._outbox.name)
        next_retry = next_survey = 0.0
        survey_seconds, survey_seconds_max = SURVEY_SECONDS
        while not self._is_stopping.is_set():
            began, recorded_before = time.monotonic(), self._recorded_rows
            is_retry = began >= next_retry
            self._poll(began + LIST_SECONDS, is_retry=is_retry)
            now = time.monotonic()
            if is_retry:
                next_retry = now + RETRY_SECONDS
            if _EVERYTHING in self._failures:
                pause = RETRY_SECONDS
            elif self._recorded_rows > recorded_before:
                pause = BUSY_PAUSE_SECONDS if now < began + LIST_SECONDS else 0.0
            # pause at least as long as the poll took, so that polling many tables does not keep the database busy
            else:
                pause = min(max(IDLE_PAUSE_SECONDS, now - began), RETRY_SECONDS)
            if now >= next_survey:
                self.survey()
                next_survey, survey_seconds = now + survey_seconds, min(2 * survey_seconds, survey_seconds_max)
            self._is_stopping.wait(pause)
        self._outbox.close()

    def stop(self) -> None:
        self._is_stopping.set()
        if self.ident is not None:
            self.join()

    def send_waiting(self, seconds: float = math.inf) -> None:
        """Send the pending rows, for at most `seconds`. Errors are only logged; the next call retries."""
        deadline, is_retry = time.monotonic() + seconds, True
        while not self._is_stopping.is_set() and time.monotonic() < deadline:
            recorded_before = self._recorded_rows
            self._poll(min(time.monotonic() + LIST_SECONDS, deadline), is_retry=is_retry)
            if self._recorded_rows == recorded_before or _EVERYTHING in self._failures:
                return
            is_retry = False

    def survey(self) -> None:
        """Warn once about pending rows that this relay does not serve, if no other relay has sent them since the last
        call.
        """
        try:
            self._identify()
            found = self._outbox.unserved()
        # Do not log the error here. If it affects the tables that this relay sends from, the next poll logs it.
        except Exception as error:
            self._outbox.handle_error(error)
            return
        self._warned &= found.keys()
        for warning, number in found.items():
            if self._unserved.get(warning) == number and warning not in self._warned:
                self._warned.add(warning)
                _log.warning("%s", warning)
        self._unserved = found

    def _identify(self) -> None:
        """Tell the outbox which rows this relay can send.

        Raises RaftqError if a node must be asked, and fails. Raises ValueError for an invalid setting of the client,
        for which every row would otherwise be marked as refused.
        """
        if not self._is_identified:
            self._outbox.sender = Sender(checked_namespace(self._client.resolve_namespace()), self._has_codec)
            self._is_identified = True

    def _poll(self, deadline: float, *, is_retry: bool) -> None:
        """Send the pending rows of all queues round robin, until the monotonic time `deadline`.

        is_retry: also try the tables and queues that failed in the previous poll.
        """
        skipped: _Skipped = {} if is_retry else {key: why for key, why in self._failures.items() if key != _EVERYTHING}
        try:
            self._identify()
            if is_retry:
                self._outbox.clean()
            waiting = [(table, queue) for table in self._outbox.tables() for queue in self._queues(table, skipped)]
            while waiting and not self._is_stopping.is_set():
                waiting = [(table, queue) for table, queue in waiting if self._serve_queue(table, queue, skipped)]
                if time.monotonic() >= deadline:
                    break
        except Exception as error:  # the relay must keep running as long as its worker
            skipped[_EVERYTHING] = self._failure(error)
        self._report({source: failure for source, failure in skipped.items() if failure})

    def _failure(self, error: Exception) -> _Failure:
        advice = self._outbox.handle_error(error)
        return _Failure(type(error), str(error) if isinstance(error, TableMissing) else advice or one_line(error))

    def _report(self, failures: dict[_Source, _Failure]) -> None:
        # To decide whether a failure is new and must be logged, compare only the exception types. The texts may contain
        # counts that change all the time.
        before, now = ({source: each.kind for source, each in one.items()} for one in (self._failures, failures))
        if now and now != before:
            text = "; ".join(dict.fromkeys(failure.text for failure in failures.values()))
            _log.warning("cannot send the messages of the outbox, retrying: %s", text)
        elif before and not now:
            _log.info("the outbox works again")
        self._failures = failures

    def _skip_table(self, table: Table, error: Exception, skipped: _Skipped) -> None:
        """Skip this table after a database error, so that the other tables continue.

        Raises an error if the database is unreachable.
        """
        failure = self._failure(error)
        self._outbox.tables()
        skipped[table.name, ""] = failure

    def _queues(self, table: Table, skipped: _Skipped) -> list[str]:
        if (table.name, "") in skipped:
            return []
        try:
            return table.queues()
        except Exception as error:
            self._skip_table(table, error, skipped)
            return []

    def _serve_queue(self, table: Table, queue: str, skipped: _Skipped) -> bool:
        """Send the oldest rows of one queue, and return whether it may have more.

        Raises OutcomeUnknown and Unavailable if no node responds, so that the other queues do not each wait for a
        timeout too.
        """
        if (table.name, "") in skipped or (table.name, queue) in skipped or self._is_stopping.is_set():
            return False
        try:
            if table.definition_seconds and self._awaits_definition(queue, table.definition_seconds):
                text = (
                    f"the queue {queue} does not exist: this relay creates it after {table.definition_seconds:.0f} s, "
                    "unless a program defines it first"
                )
                skipped[table.name, queue] = _Failure(NotFound, text)
                return False
            return self._send_oldest(table, queue, skipped)
        except RaftqError:
            raise
        except Exception as error:
            self._skip_table(table, error, skipped)
            return False

    def _awaits_definition(self, queue: str, seconds: float) -> bool:
        if time.monotonic() >= self._create_times.get(queue, math.inf):
            return False
        try:
            self._client.queue(queue).settings()
        except NotFound:
            self._create_times.setdefault(queue, time.monotonic() + seconds)
            return True
        except (Refused, ValueError):  # the attempt to send will report the error
            return False
        self._create_times[queue] = 0.0
        return False

    def _send_oldest(self, table: Table, queue: str, skipped: _Skipped) -> bool:
        source = table.name, queue
        failed: Exception | None = None
        count = self._request_sizes.get(source, MESSAGES_PER_REQUEST)
        with table.claim_oldest(queue, count) as rows:
            if not rows:
                if rows is None:
                    skipped[source] = None
                return False
            outcomes = self._unrecorded[source] = _known_outcomes(rows, self._unrecorded.get(source))
            done = {row.key for row, _ in outcomes.sent + outcomes.refused}
            try:
                _send(self._client, queue, [row for row in rows if row.key not in done], outcomes)
            except (RaftqError, CodecFailure) as error:
                failed = error
            if any(outcomes):
                table.record_outcomes(outcomes)
        del self._unrecorded[source]
        recorded = len(outcomes.sent) + len(outcomes.refused)
        self._recorded_rows += recorded
        if failed is None:
            self._request_sizes.pop(source, None)
            return len(rows) == count or recorded < len(rows)
        if isinstance(failed, Busy | Forbidden):  # one row is enough to find out when this changes
            self._request_sizes[source] = 1
        elif isinstance(failed, OutcomeUnknown | Unavailable):
            raise failed
        skipped[source] = _Failure(type(failed), f"{queue}: {failed}")
        return False


def _known_outcomes(rows: Sequence[Row], earlier: Outcomes | None) -> Outcomes:
    """Return the outcomes that these rows already have from an earlier attempt, which sent them but could not record
    that in the database.
    """
    current = {(row.key, row.id) for row in rows}
    sent, refused = (
        [(row, text) for row, text in some if (row.key, row.id) in current] for some in earlier or ((), ())
    )
    return Outcomes(sent, refused)


def _send(client: Client, queue: str, rows: Sequence[Row], outcomes: Outcomes) -> None:
    """Enqueue the rows in order, as many as COMMIT_SECONDS allows, and append the results to `outcomes`.

    Raises RaftqError and CodecFailure.
    """
    deadline = time.monotonic() + COMMIT_SECONDS
    # With `dedup_until`, a dedup id lasts only until the message is leased or done, so it may not catch a resent row.
    # Such a message is sent in a request of its own, with the row's id as the request id.
    for alone, some in groupby(rows, lambda row: row.id if row.message.dedup_until else None):
        options: Any = {} if alone is None else {"request_id": alone, "request_seconds": REQUEST_SECONDS}
        _send_part(client, queue, list(some), options, outcomes, deadline)


def _send_part(
    client: Client, queue: str, rows: Sequence[Row], options: Any, outcomes: Outcomes, deadline: float
) -> None:
    """Send the rows in one request. If the rows are refused or do not all fit into the queue, bisect them."""
    if any(outcomes) and time.monotonic() >= deadline:
        return
    try:
        found = client.queue(queue).enqueue_many([row.message for row in rows], **options).messages
    except (Refused, ValueError) as error:
        is_permanent = _is_permanent(error)
        # A grant may be missing for the follow-up of only one row. That row waits for the grant.
        if len(rows) > 1 and (
            is_permanent or isinstance(error, Forbidden) or (isinstance(error, Busy) and error.is_queue_full)
        ):
            middle = len(rows) // 2
            _send_part(client, queue, rows[:middle], options, outcomes, deadline)
            _send_part(client, queue, rows[middle:], options, outcomes, deadline)
            return
        if not is_permanent:
            raise
        reason = _never_fits(error) or str(error)
        outcomes.refused.append((rows[0], reason))
        _log.error("the cluster refuses %s, which stays in the outbox: %s", rows[0].name, reason)
        return
    outcomes.sent.extend((row, message.id) for row, message in zip(rows, found, strict=True))


def _is_permanent(error: Refused | ValueError) -> bool:
    """Return whether the same request would fail again, however long the relay waits."""
    if isinstance(error, Refused):
        return is_content_error(error) or _never_fits(error) is not None
    # The client has refused the request, for example because a row that was written by hand has an invalid queue name.
    return not isinstance(error, CodecFailure)


def _never_fits(error: Exception) -> str | None:
    """Return the reason if the error says that the request would not even fit into the empty queue."""
    fields = error.fields if isinstance(error, Busy) else {}
    new_bytes, max_bytes = fields.get("new_bytes", 0), fields.get("max_bytes", 0)
    if new_bytes <= max_bytes:
        return None
    return f"The message has {new_bytes:,} bytes, and max_bytes of its queue is {max_bytes:,}: raise that limit."
