"""`Relay`: sends the rows of an outbox to their queues, each exactly once and in their order.

It deletes or marks rows only after the cluster has stored their messages. If it is killed in between, they are sent
again with the same dedup ids. To mark them before would take one more commit for each request. A row that the cluster
refuses for its content stays with the reason. All other errors hold the rows back. `Outbox` and `Table` are what
it needs of a database. The relay polls, since a notification would slow down the program's commits.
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

from raftq.client.errors import Busy, NotFound, OutcomeUnknown, RaftqError, Refused, Unavailable, one_line
from raftq.client.log import Log
from raftq.client.models import NewMessage
from raftq.client.request_retries import Patience
from raftq.client.sync import Client, SyncQueue

#: Maximum number of messages in one request.
MESSAGES_PER_REQUEST = 100
#: Time after which the relay looks for new queues, while others have messages all the time.
LIST_SECONDS = 1.0
#: Pause between two polls: after one that has sent rows, and otherwise.
BUSY_PAUSE_SECONDS = 0.04
IDLE_PAUSE_SECONDS = 0.1
#: Pause before the relay tries again what has failed.
RETRY_SECONDS = 1.0
#: Time after which the relay commits its progress, if rows need many requests. With one more request, it must be well
#: below the time after which PostgreSQL ends an idle transaction of the relay.
COMMIT_SECONDS = 2.0
#: Time between two searches for rows that the relay does not serve. It doubles from the first value to the second.
SURVEY_SECONDS = (2.0, 30.0)
#: How long the relay tries to send messages. Those of other queues wait meanwhile.
CLIENT_TIMEOUTS = Patience(timeout_seconds=5)
#: How long nodes know a request without a dedup id that lasts.
REQUEST_SECONDS = 86_400.0
#: Status of a request that is refused for a message in it: malformed, too large, or invalid.
CONTENT_ERROR_STATUSES = (400, 413, 422)

_log = Log("raftq.worker")


class Row(NamedTuple):
    """A row with a message that is not sent yet."""

    #: Primary key of the row, which only its `Table` uses.
    key: Any
    #: Unique, also after the database was restored from a backup.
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
    """A table of an outbox. All methods may raise the errors of the database."""

    #: Unique in its outbox.
    name: str
    #: False if the workers of its messages cannot decode them.
    uses_codec = True
    #: How long rows wait for their queue to be defined, before the relay creates it by sending them.
    definition_seconds = 0.0

    @abstractmethod
    def queues(self) -> list[str]:
        """Return the queues for which rows wait."""

    @abstractmethod
    def claim_oldest(self, queue: str, count: int) -> AbstractContextManager[Sequence[Row] | None]:
        """Provide the oldest rows of the queue, and keep other relays from sending them. None: another relay has
        them. Raises an error if it can tell that `settle` would fail."""

    @abstractmethod
    def record_outcomes(self, outcomes: Outcomes) -> None:
        """Delete or mark rows, within `oldest`."""


class TableMissing(Exception):
    """The text says what to do."""


class Outbox(ABC):
    """The tables of a database. All methods may raise its errors."""

    #: The database, for the log.
    name: str

    @abstractmethod
    def tables(self) -> Sequence[Table]:
        """Return the tables that the relay serves. May raise TableMissing."""

    @abstractmethod
    def unserved(self) -> dict[str, int]:
        """Return a warning for each place where rows wait that the relay does not send, with the number of the oldest
        row there."""

    @abstractmethod
    def handle_error(self, error: Exception) -> str | None:
        """Disconnect after an error. Return what helps, or None."""

    @abstractmethod
    def close(self) -> None:
        """Disconnect."""

    def clean(self) -> None:  # noqa: B027 - most have nothing to do
        """Delete what is not needed any more."""


class _Failure(NamedTuple):
    kind: type[Exception]
    text: str


#: Names of a table and a queue. An empty name stands for all.
_Source = tuple[str, str]
_EVERYTHING = ("", "")
#: What is skipped for the rest of a poll, and why. None: another relay serves it.
_Skipped = dict[_Source, _Failure | None]


class Relay(threading.Thread):
    """Sends rows until it is stopped.

    plain_client: the same client without its codec, if it has one."""

    def __init__(self, outbox: Outbox, client: Client, plain_client: Client | None = None) -> None:
        super().__init__(name="raftq-outbox", daemon=True)
        self._outbox, self._client, self._plain_client = outbox, client, plain_client or client
        self._is_stopping = threading.Event()
        #: Queue that was full -> how many messages to send at once.
        self._request_sizes: dict[_Source, int] = {}
        #: Outcomes of rows that the database has not settled. They are not sent again, however long that fails: the
        #: queue forgets their dedup ids after a while.
        self._unrecorded: dict[_Source, Outcomes] = {}
        self._recorded_rows = 0
        #: When a queue that was missing may be created. 0: it exists.
        self._create_times: dict[str, float] = {}
        #: The errors of the last poll. They are logged once.
        self._failures: dict[_Source, _Failure] = {}
        #: The result of the last survey, and which of its warnings were logged.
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
            else:  # polls of very many tables must not keep the database busy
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
        """Send the rows that wait, for this time at most. Log errors: the next call tries again."""
        deadline, is_retry = time.monotonic() + seconds, True
        while not self._is_stopping.is_set() and time.monotonic() < deadline:
            recorded_before = self._recorded_rows
            self._poll(min(time.monotonic() + LIST_SECONDS, deadline), is_retry=is_retry)
            if self._recorded_rows == recorded_before or _EVERYTHING in self._failures:
                return
            is_retry = False

    def survey(self) -> None:
        """Warn once about rows that this relay does not serve, if no other has sent them since the last call."""
        try:
            found = self._outbox.unserved()
        except Exception as error:  # the next poll logs it, if it concerns the served tables
            self._outbox.handle_error(error)
            return
        self._warned &= found.keys()
        for warning, number in found.items():
            if self._unserved.get(warning) == number and warning not in self._warned:
                self._warned.add(warning)
                _log.warning("%s", warning)
        self._unserved = found

    def _poll(self, deadline: float, *, is_retry: bool) -> None:
        """Let the queues that have rows take turns. is_retry: include those that have failed."""
        skipped: _Skipped = {} if is_retry else {key: why for key, why in self._failures.items() if key != _EVERYTHING}
        try:
            if is_retry:
                self._outbox.clean()
            waiting = [(table, queue) for table in self._outbox.tables() for queue in self._queues(table, skipped)]
            while waiting and not self._is_stopping.is_set():
                waiting = [(table, queue) for table, queue in waiting if self._serve_queue(table, queue, skipped)]
                if time.monotonic() >= deadline:
                    break
        except Exception as error:  # the relay must not end before its worker
            skipped[_EVERYTHING] = self._failure(error)
        self._report({source: failure for source, failure in skipped.items() if failure})

    def _failure(self, error: Exception) -> _Failure:
        advice = self._outbox.handle_error(error)
        return _Failure(type(error), str(error) if isinstance(error, TableMissing) else advice or one_line(error))

    def _report(self, failures: dict[_Source, _Failure]) -> None:
        # Only the kinds are compared: texts may have counts, which change all the time.
        before, now = ({source: each.kind for source, each in one.items()} for one in (self._failures, failures))
        if now and now != before:
            text = "; ".join(dict.fromkeys(failure.text for failure in failures.values()))
            _log.warning("cannot send the messages of the outbox, retrying: %s", text)
        elif before and not now:
            _log.info("the outbox works again")
        self._failures = failures

    def _skip_table(self, table: Table, error: Exception, skipped: _Skipped) -> None:
        """Let the other tables continue after an error of the database. Raises an error if it is unreachable."""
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
        """Return whether the queue may have more rows. Raises OutcomeUnknown and Unavailable if no node answers: other
        queues need not wait for that, too."""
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
        except Refused:  # sending reports what is wrong
            return False
        self._create_times[queue] = 0.0
        return False

    def _send_oldest(self, table: Table, queue: str, skipped: _Skipped) -> bool:
        source, failed = (table.name, queue), None
        count = self._request_sizes.get(source, MESSAGES_PER_REQUEST)
        with table.claim_oldest(queue, count) as rows:
            if not rows:
                if rows is None:
                    skipped[source] = None
                return False
            outcomes = self._unrecorded[source] = _known_outcomes(rows, self._unrecorded.get(source))
            done = {row.key for row, _ in outcomes.sent + outcomes.refused}
            client = self._client if table.uses_codec else self._plain_client
            try:
                _send(client.queue(queue), [row for row in rows if row.key not in done], outcomes)
            except RaftqError as error:
                failed = error
            if any(outcomes):
                table.record_outcomes(outcomes)
        del self._unrecorded[source]
        recorded = len(outcomes.sent) + len(outcomes.refused)
        self._recorded_rows += recorded
        if failed is None:
            self._request_sizes.pop(source, None)
            return len(rows) == count or recorded < len(rows)
        if isinstance(failed, Busy):  # perhaps fewer messages have room
            self._request_sizes[source] = max(len(rows) // 2, 1)
        elif isinstance(failed, OutcomeUnknown | Unavailable):
            raise failed
        skipped[source] = _Failure(type(failed), f"{queue}: {failed}")
        return False


def _known_outcomes(rows: Sequence[Row], earlier: Outcomes | None) -> Outcomes:
    """Return those of the earlier outcomes that belong to these rows."""
    current = {(row.key, row.id) for row in rows}
    sent, refused = (
        [(row, text) for row, text in some if (row.key, row.id) in current] for some in earlier or ((), ())
    )
    return Outcomes(sent, refused)


def _send(queue: SyncQueue, rows: Sequence[Row], outcomes: Outcomes) -> None:
    """Enqueue the first messages, as many as COMMIT_SECONDS allow, and add to the outcomes. Raises RaftqError."""
    deadline = time.monotonic() + COMMIT_SECONDS
    # The dedup id of some messages lasts only until their work begins or ends. They get a request of their own.
    for alone, some in groupby(rows, lambda row: row.id if row.message.dedup_until else None):
        options: Any = {} if alone is None else {"request_id": alone, "request_seconds": REQUEST_SECONDS}
        _send_part(queue, list(some), options, outcomes, deadline)


def _send_part(queue: SyncQueue, rows: Sequence[Row], options: Any, outcomes: Outcomes, deadline: float) -> None:
    if any(outcomes) and time.monotonic() >= deadline:
        return
    try:
        found = queue.enqueue_many([row.message for row in rows], **options).messages
    except Refused as error:
        if error.status not in CONTENT_ERROR_STATUSES:
            raise
        if len(rows) > 1:
            middle = len(rows) // 2
            _send_part(queue, rows[:middle], options, outcomes, deadline)
            _send_part(queue, rows[middle:], options, outcomes, deadline)
            return
        outcomes.refused.append((rows[0], str(error)))
        _log.error("the cluster refuses %s, which stays in the outbox: %s", rows[0].name, error)
        return
    outcomes.sent.extend((row, message.id) for row, message in zip(rows, found, strict=True))
