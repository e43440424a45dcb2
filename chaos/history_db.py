"""Loads the history of a chaos run into a temporary SQLite database, which the checkers query with SQL.

Memory use is bounded however long the run was: what does not fit into SQLite's cache goes to a temporary file, which is
deleted with the process. Invariant: an operation that certainly failed is only in the table `op`. An operation with an
unknown outcome is in the other tables like a successful one, but without the values from its response.

| table | a row is |
|---|---|
| op | an operation. first: when it began, or the first attempt with its request id. ended: NULL without a response |
| enqueued | a message for one queue, by enqueue, publish or transaction. numbered: its sequence number, if known |
| leased | a message in a lease. home: the queue that it was first enqueued into, also for a dead letter |
| settled | a receipt in an ack, nack, release, reject or extend. status: NULL without a response |
| scheduled | a body that a schedule, a batch or a chain enqueues |
| follower | a message in `then` of the message `step` |
| tick | a leased message of a schedule, with its tick number |
| dead_letter | a leased dead letter, with the id that it had in its queue |
| batch_failure | a leased error callback of a batch, with the id of the failed part that it names |
| sample | the state that one node reported at one time |
| limited | a queue with a limit of leased messages per group |
"""

import itertools
import operator
import sqlite3
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import msgspec

from raftq.chaos import history
from raftq.chaos.history import Complete, Fault, Invoke, Phase, Run, Sample

_SCHEMA: Final = """
CREATE TABLE op (id INTEGER PRIMARY KEY, line INTEGER, client TEXT, kind TEXT, queue TEXT, node TEXT, began REAL,
  ended REAL, first REAL, outcome TEXT, log_index INTEGER, request TEXT, error TEXT, given TEXT, got TEXT);
CREATE TABLE enqueued (op INTEGER, queue TEXT, key TEXT, queue_number INTEGER, priority INTEGER, numbered INTEGER,
  duplicate INTEGER, dedup_id TEXT, grp TEXT, delay REAL, batch TEXT);
CREATE TABLE leased (op INTEGER, queue TEXT, home TEXT, key TEXT, queue_number INTEGER, priority INTEGER,
  numbered INTEGER, place INTEGER, receipt TEXT, fence INTEGER, deliveries INTEGER, grp TEXT, dead INTEGER,
  seconds REAL);
CREATE TABLE settled (op INTEGER, verb TEXT, queue TEXT, receipt TEXT, status TEXT, seconds REAL);
CREATE TABLE scheduled (queue TEXT, key TEXT);
CREATE TABLE follower (step TEXT, queue TEXT, key TEXT, sent_when TEXT);
CREATE TABLE tick (op INTEGER, numbered INTEGER, schedule TEXT, number INTEGER);
CREATE TABLE dead_letter (queue TEXT, key TEXT, first_id TEXT);
CREATE TABLE batch_failure (batch TEXT, failed_id TEXT);
CREATE TABLE sample (at REAL, node TEXT, up INTEGER, role TEXT, leader TEXT, term INTEGER, commit_index INTEGER,
  applied_index INTEGER, rss_bytes INTEGER, descriptors INTEGER, disk_bytes INTEGER);
CREATE TABLE limited (queue TEXT, per_group INTEGER);
"""
_INDEXES: Final = """
CREATE INDEX enqueued_key ON enqueued (key, queue);
CREATE INDEX enqueued_op ON enqueued (op);
CREATE INDEX leased_key ON leased (key, home);
CREATE INDEX leased_receipt ON leased (receipt);
CREATE INDEX leased_message ON leased (queue_number, numbered, fence);
CREATE INDEX scheduled_key ON scheduled (key, queue);
CREATE INDEX follower_step ON follower (step);
CREATE INDEX settled_receipt ON settled (receipt);
CREATE INDEX op_began ON op (began);
CREATE INDEX op_ended ON op (ended);
CREATE INDEX op_kind ON op (kind);
CREATE INDEX op_request ON op (request);
ANALYZE;
"""
_LAST_DRAIN_READ: Final = """SELECT got FROM op WHERE kind = 'read' AND client = 'drain' AND queue = ?
AND outcome = 'ok' ORDER BY id DESC"""
_SET_FIRST_ATTEMPT: Final = """UPDATE op SET first = (SELECT min(began) FROM op same
  WHERE same.request = op.request AND same.kind = op.kind AND same.queue = op.queue) WHERE request IS NOT NULL"""
#: Query for the queues that lease only one message of a group at a time.
ONE_PER_GROUP_QUEUES: Final = "SELECT queue FROM limited WHERE per_group = 1"
#: Query for the batches that their first failed part cancels.
FAIL_FAST_BATCHES: Final = """SELECT json_extract(given, '$.batch') FROM op WHERE kind = 'create_batch'
AND json_extract(given, '$.dead') = 'cancel'"""
#: Query for the batches that may have been cancelled.
CANCELLED_BATCHES: Final = f"""SELECT json_extract(given, '$.batch') FROM op WHERE kind = 'cancel_batch'
AND (outcome = 'unknown' OR json_extract(got, '$.cancelled_by') IS NOT NULL) UNION {FAIL_FAST_BATCHES}"""
#: SQL fragment to append to a lease's duration in seconds. It shortens the duration by 2 % and 50 ms, because the
#: cluster measures leases with its own clock, which differs slightly from the clock of the recorded history.
LEASE_CLOCK_MARGIN: Final = "* 0.98 - 0.05"
_CACHE_KIB: Final = 200_000
_LINES_PER_INSERT: Final = 20_000
_LEASE_SECONDS: Final = 30.0
_COMPARATORS: Final = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge, "=": operator.eq}
_RECEIPT_OPS: Final = frozenset({"ack", "nack", "release", "reject", "extend"})
Row = tuple[Any, ...]


class FaultSpan(msgspec.Struct):
    """One injected fault, with its start and end time."""

    nemesis: str
    what: str
    nodes: list[str]
    began: float
    ended: float


class HistoryDb:
    """The history at `path` as SQL tables. Raises ValueError if the file is not a history."""

    def __init__(self, path: Path) -> None:
        #: An empty name makes a temporary database that only this connection can use.
        self._db = sqlite3.connect("")
        self._db.executescript(
            f"PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA cache_size=-{_CACHE_KIB};" + _SCHEMA
        )
        self.run: Run
        self.faults: list[FaultSpan] = []
        #: Phase name -> its start, in seconds since the start of the run.
        self.phases: dict[str, float] = {}
        self.recovery: history.Recovery | None = None
        self.final: history.Final | None = None
        #: Time of the history's last line, in seconds since the start of the run.
        self.ended = 0.0
        self.lines = 0
        try:
            self._load(path)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._db.close()

    def query(self, sql: str, *values: Any) -> Iterator[Row]:
        return self._db.execute(sql, values)

    def scalar(self, sql: str, *values: Any) -> Any:
        """Return the first column of the first row, or None without a row."""
        row = self._db.execute(sql, values).fetchone()
        return None if row is None else row[0]

    @cached_property
    def drained(self) -> bool:
        """Whether all queues were seen empty after the last client had stopped."""
        return "end" in self.phases and all(map(self._is_empty, self.run.queues))

    def _is_empty(self, queue: str) -> bool:
        found = self.scalar(_LAST_DRAIN_READ, queue)
        counts = msgspec.json.decode(found) if found else {}
        return all(counts.get(state) == 0 for state in ("ready", "leased", "delayed"))

    def setting(self, queue: str, name: str, default: Any = None) -> Any:
        found = self.run.queues.get(queue, {}).get(name)
        return default if found is None else found

    # Loading the history file

    def _load(self, path: Path) -> None:
        loader = _Loader(self)
        for number, line in enumerate(history.read(path), 1):
            loader.add_line(number, line)
            if number % _LINES_PER_INSERT == 0:
                self._insert(loader.rows)
            self.ended = max(self.ended, line.at)
            self.lines = number
        if not self.lines:
            raise ValueError(f"{path} is empty")
        loader.finish()
        self._insert(loader.rows)
        self._db.executescript(_INDEXES)
        self._db.execute(_SET_FIRST_ATTEMPT)

    def _insert(self, rows: dict[str, list[Row]]) -> None:
        for table, found in rows.items():
            self._db.executemany(f"INSERT INTO {table} VALUES ({','.join('?' * len(found[0]))})", found)
        rows.clear()


class _Loader:
    """Converts history lines into table rows.

    An operation becomes a row when it completes, or at the end of the file.
    """

    def __init__(self, db: HistoryDb) -> None:
        self.rows: dict[str, list[Row]] = defaultdict(list)
        self._db = db
        self._open: dict[int, tuple[int, Invoke]] = {}
        self._faults: dict[int, FaultSpan] = {}
        self._topics = Topics()

    def add_line(self, number: int, line: history.AnyLine) -> None:
        db = self._db
        match line:
            case Invoke():
                self._open[line.id] = number, line
            case Complete():
                if line.id in self._open:
                    self._add_operation(*self._open.pop(line.id), line)
            case Sample():
                self.rows["sample"].append(msgspec.structs.astuple(line))
            case Fault():
                self._add_fault(line)
            case Phase():
                db.phases.setdefault(line.name, line.at)
            case Run():
                db.run = line
                for queue, given in line.queues.items():
                    if limit := given.get("max_leased_per_group"):
                        self.rows["limited"].append((queue, limit))
            case history.Recovery():
                db.recovery = line
            case history.Final():
                db.final = line

    def finish(self) -> None:
        for number, invoke in self._open.values():
            self._add_operation(number, invoke, None)
        for fault in self._faults.values():
            fault.ended = self._db.ended

    def _add_fault(self, line: Fault) -> None:
        if line.phase == "begin":
            fault = FaultSpan(line.nemesis, line.what, line.nodes, line.at, line.at)
            self._faults[line.id] = fault
            self._db.faults.append(fault)
        elif line.id in self._faults:
            self._faults.pop(line.id).ended = line.at

    def _add_operation(self, number: int, invocation: Invoke, response: Complete | None) -> None:
        ended = index = error = None
        got = {}
        if response:
            ended = response.at
            index = response.index
            error = response.error
            got = response.got
        outcome = response.outcome if response else "unknown"
        request = invocation.given.get("request_id")
        payloads = [
            None if invocation.op in _OPS_WITH_OWN_TABLES else msgspec.json.encode(each).decode()
            for each in (invocation.given, got)
        ]
        who = invocation.id, number, invocation.client, invocation.op, invocation.queue, invocation.node
        self.rows["op"].append((*who, invocation.at, ended, invocation.at, outcome, index, request, error, *payloads))
        if outcome != "fail":
            self._add_effects(invocation.id, invocation.op, invocation.queue, invocation.given, got)

    def _add_effects(self, op: int, verb: str, queue: str, given: Mapping[str, Any], got: Mapping[str, Any]) -> None:
        if verb == "enqueue":
            self._add_enqueued(op, queue, given["messages"], got.get("messages"))
        elif verb == "lease":
            self._add_leased(op, queue, given, got.get("messages", ()))
        elif verb in _RECEIPT_OPS:
            self._add_settled(op, verb, queue, given, got.get("results"))
        elif verb == "publish":
            for message in given["messages"]:
                for subscribed in self._topics.subscribers(queue, message):
                    self._add_enqueued(op, subscribed, [message], None)
        elif verb == "transact":
            done = got.get("operations") or itertools.repeat({})
            for operation, response in zip(given["operations"], done, strict=False):
                [(kind, inside)] = operation.items()
                self._add_effects(op, kind, inside.get("queue", queue), inside, response)
        elif verb == "subscribe":
            self._topics.subscribe(given["topic"], queue, given.get("filter") or {})
        elif verb in ("schedule", "create_batch") and "key" in given:
            self.rows["scheduled"] += [(queue, key) for key in (given["key"], *given.get("callbacks", {}).values())]

    def _add_enqueued(
        self, op: int, queue: str, messages: list[dict[str, Any]], responses: list[dict[str, Any]] | None
    ) -> None:
        delay = self._db.setting(queue, "delay_seconds", 0)
        for message, response in zip(messages, responses or itertools.repeat({}), strict=False):
            number, _, place = _parse_message_id(response.get("id"))
            identity = number, message.get("priority", 0), place, response.get("duplicate")
            more = message.get("dedup_id"), message.get("group"), message.get("delay_seconds") or delay
            self.rows["enqueued"].append((op, queue, message["key"], *identity, *more, message.get("batch")))
            for later in message.get("then", ()):
                self.rows["scheduled"].append((later["queue"], later["key"]))
                self.rows["follower"].append(
                    (message["key"], later["queue"], later["key"], later["when"] or "succeeded")
                )

    def _add_leased(self, op: int, queue: str, given: Mapping[str, Any], messages: list[dict[str, Any]]) -> None:
        seconds = given.get("lease_seconds") or self._db.setting(queue, "lease_seconds", _LEASE_SECONDS)
        for place, message in enumerate(messages):
            dead = message.get("dead_letter")
            home = dead["queue"] if dead else queue
            lease = message["receipt"], message["fence"], message["deliveries"], message.get("group")
            where = op, queue, home, message["key"], *_parse_message_id(message["id"]), place
            self.rows["leased"].append((*where, *lease, bool(dead), seconds))
            if dead:
                self.rows["dead_letter"].append((home, message["key"], dead.get("id")))

            attributes = message.get("attributes", {})
            if "batch" in attributes and "batch_failure" in attributes:
                self.rows["batch_failure"].append((attributes["batch"], attributes["batch_failure"].split()[1]))
            if "tick" in attributes:
                self.rows["tick"].append(
                    (op, _parse_message_id(message["id"])[2], attributes["schedule"], attributes["tick"])
                )

    def _add_settled(
        self, op: int, verb: str, queue: str, given: Mapping[str, Any], results: list[dict[str, Any]] | None
    ) -> None:
        seconds = given.get("lease_seconds") or self._db.setting(queue, "lease_seconds", _LEASE_SECONDS)
        statuses = [result["status"] for result in results] if results else itertools.repeat(None)
        for receipt, status in zip(given["receipts"], statuses, strict=False):
            self.rows["settled"].append((op, verb, queue, receipt, status, seconds if verb == "extend" else None))


class Topics:
    """Computes which queues receive a published message, from the subscriptions in a history."""

    def __init__(self) -> None:
        #: Topic -> queue -> filter. A filter maps an attribute to conditions, one of which must match.
        self._subscriptions: dict[str, dict[str, Mapping[str, list[Any]]]] = defaultdict(dict)

    def subscribe(self, topic: str, queue: str, message_filter: Mapping[str, list[Any]]) -> None:
        self._subscriptions[topic][queue] = message_filter

    def subscribers(self, topic: str, message: Mapping[str, Any]) -> Iterator[str]:
        """Yield the queues that receive the message. Raises ValueError for a condition that is neither a value nor
        numeric."""
        attributes = message.get("attributes", {})
        for queue, message_filter in self._subscriptions[topic].items():
            if all(
                any(_matches(attributes.get(name), each) for each in any_of) for name, any_of in message_filter.items()
            ):
                yield queue


def _matches(value: Any, condition: Any) -> bool:
    if not isinstance(condition, dict):
        return bool(value == condition)
    if list(condition) != ["numeric"]:
        raise ValueError(f"a condition that is not judged: {condition}")
    pairs = zip(condition["numeric"][::2], condition["numeric"][1::2], strict=True)
    return value is not None and all(_COMPARATORS[sign](value, bound) for sign, bound in pairs)


#: Operations whose arguments and results are not stored in the table `op`, because their messages and receipts have
#: their own tables.
_OPS_WITH_OWN_TABLES: Final = frozenset({"enqueue", "publish", "lease", *_RECEIPT_OPS})


def _parse_message_id(message_id: str | None) -> tuple[int | None, int | None, int | None]:
    """Split a message id into queue number, priority and sequence number."""
    if message_id is None:
        return None, None, None
    queue_number, priority, number = map(int, message_id.split("-"))
    return queue_number, priority, number
