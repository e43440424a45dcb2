"""No request blocks the event loop for long, however many queues there are and however large the messages are.

Each test measures the loop's iterations (passes): the callbacks that run before the loop polls its sockets and timers
again. The limit is a fraction of the work of an undivided read.

With many records, work is the number of function calls in the loop's thread, which does not depend on the machine.
Large messages are processed by a few calls of native code, so those tests measure the thread's CPU time, without
garbage collection. They are long tests, and to rule out chance they repeat a request with a long iteration.
"""

import asyncio
import gc
import http.client
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from time import thread_time
from typing import Any, NamedTuple, cast

import aiohttp
import msgspec
import pytest

from raftq.api.http import identifiers
from raftq.api.interfaces import Limits
from raftq.api.monitoring import diagnosis_routes, metrics
from raftq.api.request.routing import Route
from raftq.api.route_table import ROUTES
from raftq.api.state import incremental_scans
from raftq.chaos.simulation.checkers import command_encoding
from raftq.node.archive.archive import Archive
from raftq.node.archive.store import Budget
from raftq.queues import commands, message_format
from raftq.queues.commands import Enqueue, EnqueuePart, Grant, QueueSettings
from raftq.queues.machine import Machine
from raftq.queues.message_format import pack, pack_message
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication import state_machine
from raftq.replication.commands import Void
from raftq.storage.database import Database
from raftq.storage.memory_transaction import MemoryTxn
from raftq.storage.write_overlay import Overlay
from tests.api.fake_node import LocalNode, LocalReplica
from tests.storage.data_folders import save

pytestmark = pytest.mark.sweep


#: Enough queues that a read of all of them is far more work than the steps of a scan.
QUEUES = 2_500
#: One iteration may do the work of an undivided read, divided by this number.
STEPS_MIN = 8
#: Ends of the routes that copy a page of messages in one iteration, however many records there are.
COPYING = ("/archive/undo", "/archive/replay", "/move")
#: Routes that diagnose every queue, which takes seconds.
DIAGNOSING = ("/metrics", "/metrics/detailed", "/v1/causes")
#: A body in which a search for TEXT takes long.
LARGE = b'"%b"' % (b"n" * 8_000_000)
#: A search text that has three forms to look for: verbatim, and in two kinds of JSON escaping.
TEXT = "%22%C3%A9nothing"
#: A value that takes long to convert.
VALUES = [{"a": 1}] * 1_000_000
#: Paths of WebSockets, which have a test of their own.
WEBSOCKETS = ("/v1/stream", "/v1/events")
HANDSHAKE = (
    b"GET %b HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)


class Loop(asyncio.SelectorEventLoop):
    """An event loop that measures the work of its iterations, in milliseconds of CPU time or in function calls."""

    longest = total = _began = 0.0
    _calls: int | None = None

    def _run_once(self) -> None:
        self._began = self.work()
        super()._run_once()  # type: ignore[misc]
        took = self.work() - self._began
        self.longest = max(self.longest, took)
        self.total += took

    def work(self) -> float:
        return thread_time() * 1000 if self._calls is None else self._calls

    def begin_anew(self, counts_calls: bool = False) -> None:
        """Restart the measurement, so that only the rest of the current iteration and later iterations count."""
        self.longest = self.total = 0.0
        sys.setprofile(None)
        self._calls = 0 if counts_calls else None
        sys.setprofile(self._count if counts_calls else None)
        self._began = self.work()

    def _count(self, frame: Any, event: str, _argument: object) -> None:
        is_check_of_fake_node = frame.f_code is command_encoding.differences.__code__
        if event in ("call", "c_call") and not is_check_of_fake_node:
            self._calls += 1  # type: ignore[operator]


class Apart:
    """An event loop in its own thread, so that the work of the test's clients is not measured."""

    def __init__(self) -> None:
        self.loop = Loop()
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result()

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()


class Tables(NamedTuple):
    node: LocalNode
    #: Returns a copy of the tables that can be changed independently.
    copy: Callable[[], state_machine.Tables]
    #: Maximum work of one loop iteration.
    most: float
    #: Whether work is counted in function calls, and not in milliseconds of CPU time.
    counts_calls: bool


class Held(NamedTuple):
    """Content of the requests: ids of ready messages of the queue `jobs`, receipts of leased ones, the body of new
    messages, their number in one request, and the wall time."""

    ids: list[str]
    receipts: list[str]
    body: msgspec.Raw
    batch: int
    now_ms: int


@pytest.fixture(scope="module")
def apart() -> Iterator[Apart]:
    apart = Apart()
    yield apart
    apart.close()


def _filled(
    apart: Apart, fill: Callable[[LocalReplica], None], read: Callable[[LocalReplica], object], *, counts_calls: bool
) -> Tables:
    """Build the tables with `fill`. `read` does eight times the work that one loop iteration may do."""

    async def filled() -> Tables:
        node = LocalNode()
        replica = node.replica
        part = EnqueuePart(0, None, pack([pack_message(b"1")]))
        replica.apply(Enqueue("default/q00000", [part]))
        replica.apply(commands.DefineQueue("default/jobs", QueueSettings(max_leased_per_group=1)))
        replica.apply(commands.DefineTopic("default/t000"))
        replica.apply(commands.CreateBatch("default/b000", [], 3_600_000, 86_400_000))
        replica.apply(commands.CloseBatch("default/b000"))  # only a completed batch has results
        replica.apply(commands.Subscribe("default/t000", "default/jobs"))
        replica.apply(commands.CreateToken(f"{0:012x}", b"d" * 32, "tests", "default", [Grant("read", "*")], None))
        fill(replica)
        replica.apply(commands.Redrive("default/jobs", "default/q00000"))
        replica.apply(commands.CancelRedrive("default/jobs"))
        for number in range(QUEUES):  # the last consumers have left long ago
            node.api.shared.consumers.record_request(f"default/q{number:05}", "w", replica.clock_ms)
        apart.loop.begin_anew(counts_calls)
        began = apart.loop.work()
        read(replica)
        most = (apart.loop.work() - began) / STEPS_MIN
        apart.loop.begin_anew()
        txn = cast("MemoryTxn", replica.machine._state.txn)

        def copy() -> state_machine.Tables:
            copied = MemoryTxn()
            copied.values, copied._keys = dict(txn.values), list(txn._keys)
            return copied

        return Tables(node, copy, most, counts_calls)

    return apart.run(filled())


@pytest.fixture(scope="module")
def many(apart: Apart) -> Tables:
    """Return tables with many queues, messages, leases, groups, topics, schedules and tokens."""

    def fill(replica: LocalReplica) -> None:
        part = EnqueuePart(0, None, pack([pack_message(b"1")]))
        for number in range(1, QUEUES):
            replica.apply(Enqueue(f"default/q{number:05}", [part]))
        for at in range(0, 5000, 100):
            group = [pack_message(b'{"n":1}', group=b"g%d" % (at + place)) for place in range(100)]
            replica.apply(Enqueue("default/jobs", [EnqueuePart(0, None, pack(group))]))
        for number in range(1, 1000):
            replica.apply(commands.LeaseBy("default/jobs", 1, 3_600_000, worker=f"w{number}"))
            schedule = commands.Schedule(None, "UTC", 3_600_000, "default/jobs", None, part)
            replica.apply(commands.DefineSchedule(f"default/s{number:03}", schedule, replica.clock_ms + 3_600_000))
            replica.apply(commands.DefineTopic(f"default/t{number:03}"))
            replica.apply(commands.CreateBatch(f"default/b{number:03}", [], 3_600_000, 86_400_000))
            token = f"{number:012x}", b"d" * 32, "tests", "default", [Grant("read", "*")], None
            replica.apply(commands.CreateToken(*token))
        for number in range(63):
            replica.apply(commands.Subscribe("default/t000", f"default/q{number:05}"))

    return _filled(apart, fill, lambda replica: replica.stale().counters_page(None, limit=QUEUES), counts_calls=True)


def _read_large() -> list[bytes]:
    return [LARGE.lower() for _ in range(32)]


def _current_limit_ms() -> float:
    """Measure `large.most` again. The CPU time of the same work can almost double while the other cores are busy."""
    began = thread_time()
    _read_large()
    return (thread_time() - began) * 1000 / STEPS_MIN


@pytest.fixture(scope="module")
def large(apart: Apart, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tables]:
    """Return tables with large messages, on disk."""

    def fill(replica: LocalReplica) -> None:
        blob = pack([pack_message(LARGE)])
        for at in range(24):
            replica.apply(
                Enqueue("default/jobs" if at < 12 else f"default/large{at}", [EnqueuePart(at % 10, None, blob)])
            )
        part = EnqueuePart(0, None, pack([pack_message(LARGE[:50_000] + b'"')]))
        schedule = commands.Schedule(None, "UTC", 3_600_000, "default/jobs", None, part)
        for number in range(500):
            replica.apply(commands.DefineSchedule(f"default/s{number:03}", schedule, replica.clock_ms + 3_600_000))

    tables = _filled(apart, fill, lambda _: _read_large(), counts_calls=False)
    database = Database(tmp_path_factory.mktemp("tables"))
    save(database, tables.copy().scan(b"", b"\xff"))
    overlays: list[Overlay] = []

    def copy() -> Overlay:
        while overlays:  # the previous test's node has stopped, and LMDB allows only a limited number of readers
            overlays.pop().close()
        overlays.append(Overlay(database))
        return overlays[-1]

    yield tables._replace(copy=copy)
    for overlay in overlays:
        overlay.close()
    database.close()


#: Route -> the query, and the body fields, that make the request expensive. Unlisted routes get neither.
QUERIES = {
    "/v1/queues": "limit=500&stats=true",
    "/v1/queues/{queue}/messages": "limit=500&state=any&text=" + TEXT,
    "/v1/queues/{queue}/archive/messages": "limit=500&text=" + TEXT,
    "/v1/messages": "limit=500&text=" + TEXT,
    "/v1/jobs": "limit=500",
    "/v1/queues/{queue}/jobs/lookup": "dedup_id=d",
    "/v1/queues/{queue}/jobs/external": "external_id=d",
    "/v1/queues/{queue}/jobs/external/statuses": "external_ids=[" + ",".join(["%22d%22"] * 100) + "]",
    "/v1/jobs/external": "external_id=d",
    "/v1/cancellations": "wait=0.01&cursors=" + ",".join(f"q{number:05}:0" for number in range(500)),
    "/v1/queues/{queue}/groups": "limit=500",
    "/v1/queues/{queue}/retention": "retention_seconds=86400",
    "/v1/queues/{queue}/history": "range=86400",
    "/v1/history": "range=86400",
    "/v1/topics": "limit=500",
    "/v1/batches": "limit=500",
    "/v1/schedules": "limit=500",
    "/v1/tokens": "limit=500",
    "/v1/activity": "limit=500",
    "/healthz": "limit=500",
}


def body_of(route: Route, held: Held) -> dict[str, Any]:
    message = {"body": held.body}
    match route.method, route.pattern.removeprefix("/v1").removeprefix("/queues/{queue}"):
        case _, "/messages" | "/copies":
            return {"messages": [message] * held.batch}
        case _, "/topics/{topic}/messages":
            return message
        case _, "/messages/{id}/reschedule":
            return {"delay_seconds": 60}
        case _, "/messages/{id}/edit":
            return {**message, "reorder": True}
        case _, "/messages/delete" | "/messages/ready" | "/messages/redrive":
            return {"ids": held.ids, "to": "q00000"} if "redrive" in route.pattern else {"ids": held.ids}
        case _, "/ack" | "/nack" | "/release" | "/reject" | "/extend":
            return {"receipts": held.receipts}
        case _, "/leases/end":
            return {"worker": "w0"}
        case _, "/move":
            return {"to": "q00000"}
        case _, "/archive":
            return {"mode": "off"}
        case _, "/archive/replay":
            return {"outcomes": ["purged"], "partial": True}
        case _, "/archive/undo":
            return {"at_ms": held.now_ms, "partial": True}
        case _, "/cluster/promote" | "/cluster/demote":
            return {"nodes": ["n1"]}
        case "PUT", "/cluster/backups":
            return {"nightly": True}
        case _, "/cluster/void":
            return {"index": 1}
        case _, "/lease":
            return {"max": 20}
        case _, "/transactions":
            return {"operations": [{"enqueue": {"queue": "q00000", "messages": [message] * held.batch}}]}
        case "PUT", "/schedules/{schedule}":
            return {"interval_seconds": 3600, "queue": "jobs", "message": {"body": 1}}
        case _, "/signals/copies":
            value = f"[{'1,' * 2000}1]"
            return {"signals": [{"name": str(n), "value_json": value, "expires_at_ms": 10**13} for n in range(60)]}
        case _, "/signals" | "/signals/delete":
            return {"name": "paid"}
        case _, "/restores":
            return {"id": "r"}
        case "POST", "/limits":
            return {"result_seconds": 60}
        case _, "/declaration":
            return {"max_leased_per_group": 1}
        case _, "/logs":
            log = {"delivery": 1, "log": "a line\n" * 140, "age_seconds": 0}
            return {"logs": [{"id": f"1-0-{number}", **log} for number in range(1, 1001)]}
        case _, "/notes":
            return {"notes": {"tag.team": "red"}}
        case _, "/muted":
            return {"types": ["no-consumer"]}
        case _, "/cluster/nodes":
            return {"id": "n4", "peer_address": "x:1"}
        case _, "/tokens":
            return {"name": "tests", "grants": [{"scope": "read", "names": "*"}]}
        case "PUT" | "PATCH", "":
            return {"max_leased_per_group": 1}
    return {}


def _path(route: Route, held: Held) -> str:
    path = route.pattern
    asset = "swagger-ui.css" if path.startswith("/docs") else "activity.js"
    for name, value in {
        "queue": "jobs",
        "topic": "t000",
        "schedule": "s001",
        "batch": "b000",
        "node": "n1",
        "kind": "queue",
        "name": "jobs",
        "id": f"{0:012x}" if "tokens" in path else held.ids[0],
        "receipt": held.receipts[0],
        "asset": asset,
    }.items():
        path = path.replace(f"{{{name}}}", value)
    if route.pattern.endswith("{queue}/jobs"):
        ids = ",".join([*held.ids, *(f"1-0-{at}" for at in range(1, 500))])
        return f"{path}?ids={ids}&wait=0.01{QUERIES.get(route.pattern, '')}"
    return f"{path}?{QUERIES.get(route.pattern, '')}" if route.method == "GET" else path


async def _started(tables: Tables) -> LocalNode:
    """Start a node on a copy of the tables, so that its caches are cold."""
    node = LocalNode(limits=Limits(body_bytes=16 << 20, batch_bytes=32 << 20))
    node.replica.take_over(tables.node.replica)
    node.replica.machine = Machine(tables.copy())
    node.replica.clock_ms += 600_000  # queues without consumers are stuck
    await node.start()
    node.api.shared.consumers._queues.update(tables.node.api.shared.consumers._queues)
    return node


async def _held(node: LocalNode, body: bytes) -> Held:
    replica, is_large = node.replica, len(body) > 1000
    found, _ = replica.stale().peek("default/jobs", "ready", 2 if is_large else 40, None, 1 << 40)
    number = replica.stale().queue("default/jobs").number  # type: ignore[union-attr]
    ids = [identifiers.message_id(number, one.priority, one.number) for one in found]
    leased = replica.apply(commands.LeaseBy("default/jobs", len(ids) // 2, 3_600_000, worker="w0")).reply
    receipts = [f"{identifiers.receipt_prefix(leased)}.{slot}" for slot in range(len(ids) // 2)]
    return Held(ids[len(ids) // 2 :], receipts, msgspec.Raw(body), 1 if is_large else 20, replica.clock_ms)


async def _delay_first(node: LocalNode, held: Held) -> None:
    """Let the first of the ids be that of a new delayed message."""
    part = commands.EnqueuePart(0, 60_000, message_format.pack([message_format.pack_message(bytes(held.body))]))
    [(*position, _)] = node.replica.apply(commands.Enqueue("default/jobs", [part])).reply.messages()
    held.ids[0] = identifiers.message_id(*position)


async def _prepare(node: LocalNode, route: Route, folder: Path) -> Archive | None:
    """Name a job of the queue `jobs`, quarantine it, or purge it, if the route needs that. Return the archive."""
    replica = node.replica
    if "/jobs/external" in route.pattern:
        named = pack_message(b"1", attributes=b'{"raftq_id":"d"}')
        replica.apply(Enqueue("default/jobs", [EnqueuePart(0, None, pack([named]))]))
    if route.pattern.endswith("/move") or "/quarantines" in route.pattern:
        replica.apply(Void(1, "queue default/jobs", "KeyError", "leases.py:1"))
    if "/archive/" not in route.pattern and not route.pattern.endswith("/logs"):
        return None

    # Otherwise the speed of the archive's thread decides whether a step of this scan shares an iteration with a page.
    await node.api.shared.history._sample_task

    budget = Budget(86_400, 1 << 30, 1 << 30, 1 << 20, 1 << 30)
    archive = node.api.shared.archive = Archive(folder, budget, lambda: 1 << 40, lambda: replica.clock_ms / 1000)
    replica.machine = QueueMachine(replica.machine._state.txn, archive=archive)
    replica.apply(commands.PurgeQueue("default/jobs"))
    while replica.apply(commands.Expire()).reply.more:
        if (written := archive.flush()) is not None:
            await asyncio.wrap_future(written)
    await archive.coverage()
    return archive


def _longest(apart: Apart, tables: Tables, route: Route, body: bytes) -> float:
    """Return the work of the longest loop iteration while a new node serves the request."""
    node, folder, archive = apart.run(_started(tables)), tempfile.TemporaryDirectory(), None
    try:
        held = apart.run(_held(node, body))
        if route.pattern.endswith("/reschedule"):
            apart.run(_delay_first(node, held))
        archive = apart.run(_prepare(node, route, Path(folder.name)))
        given = None if route.request_schema is None else msgspec.json.encode(body_of(route, held))
        headers = {"Content-Type": "application/json"} if given else {}
        status, told = _ask(apart, node, route.method, _path(route, held), given, headers, tables.counts_calls)
        # that route is refused on a node that requires no tokens
        assert status < 400 or route.pattern == "/v1/token/aws", told
        longest = apart.loop.longest
        while route.pattern.endswith("/undo") and not msgspec.json.decode(told)["enqueued"]:  # the first steps prepare
            status, told = _ask(apart, node, route.method, _path(route, held), given, headers, tables.counts_calls)
            assert (status, b'"done":true' in told and b'"enqueued":0' in told) == (200, False), told
            longest = max(longest, apart.loop.longest)
        return longest
    finally:
        apart.loop.call_soon_threadsafe(apart.loop.begin_anew)  # counting calls slows the loop down
        apart.run(node.api.stop())
        if archive is not None:
            apart.run(archive.close())
        folder.cleanup()


def _ask(
    apart: Apart,
    node: LocalNode,
    method: str,
    path: str,
    given: bytes | None,
    headers: dict[str, str],
    counts_calls: bool = False,
) -> tuple[int, bytes]:
    """Return status and body of the response. The measurement starts with the request."""
    client = http.client.HTTPConnection("127.0.0.1", node.port)
    try:
        gc.disable()
        apart.loop.call_soon_threadsafe(apart.loop.begin_anew, counts_calls)
        client.request(method, path, given, headers)
        answer = client.getresponse()
        told = answer.read()
        if counts_calls:
            apart.run(asyncio.sleep(0))  # the iteration that sent the response has ended
        return answer.status, told
    finally:
        gc.enable()
        client.close()


HTTP_ROUTES = [route for route in ROUTES if route.pattern not in WEBSOCKETS]


def _case(route: Route, *marks: pytest.MarkDecorator) -> Any:
    return pytest.param(route, id=f"{route.method} {route.pattern}", marks=marks)


@pytest.mark.parametrize(
    "route",
    [_case(one, pytest.mark.extended) if one.pattern in DIAGNOSING else _case(one) for one in HTTP_ROUTES],
)
def test_no_pass_scans_through_many_records(
    apart: Apart, many: Tables, route: Route, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "_CAUSES_TIMEOUT_SECONDS", 600)  # otherwise the scrape does not wait for the causes
    monkeypatch.setattr(diagnosis_routes, "CAUSES_MAX", 1000, raising=False)
    monkeypatch.setattr(incremental_scans, "_STEP_SECONDS", 0.0)  # otherwise a faster machine does more in a step
    monkeypatch.setattr(incremental_scans, "_PAUSE_FACTOR", 0)
    assert _longest(apart, many, route, b"1") <= many.most * (1.5 if route.pattern.endswith(COPYING) else 1)


@pytest.mark.parametrize("state", ["ready", "retrying", "scheduled", "dead"])
def test_no_pass_lists_many_jobs(apart: Apart, many: Tables, state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incremental_scans, "_PAUSE_FACTOR", 0)
    monkeypatch.setitem(QUERIES, "/v1/jobs", f"limit=500&status={state}")
    [route] = [one for one in HTTP_ROUTES if one.pattern == "/v1/jobs"]
    assert _longest(apart, many, route, b"1") <= many.most


def test_no_pass_reads_the_details_of_many_jobs(apart: Apart, many: Tables, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incremental_scans, "_STEP_SECONDS", 0.0)
    monkeypatch.setattr(incremental_scans, "_PAUSE_FACTOR", 0)
    monkeypatch.setitem(QUERIES, "/v1/queues/{queue}/jobs", "&details=true")
    [route] = [one for one in HTTP_ROUTES if one.pattern == "/v1/queues/{queue}/jobs"]
    assert _longest(apart, many, route, b"1") <= many.most


@pytest.mark.parametrize("route", [_case(one) for one in HTTP_ROUTES])
@pytest.mark.extended
def test_no_pass_reads_several_large_messages(apart: Apart, large: Tables, route: Route) -> None:
    took = [_longest(apart, large, route, LARGE)]
    while took[-1] > large.most and len(took) < 6:
        took.append(_longest(apart, large, route, LARGE))
    assert min(took) <= large.most, took


def _check_msgpack(apart: Apart, tables: Tables, method: str, path: str, given: bytes | None) -> None:
    """Send a msgpack request to a new node, whose queue `values` has a large message.

    The response must have many objects. If `given` is set, it is the request body, and the response is not checked.
    """
    most_ms = 3 * tables.most  # msgspec reads or writes 8 MB in one call, and its oldest version takes longest
    took: list[float] = []
    while not took or (took[-1] > most_ms and len(took) < 6):
        node = apart.run(_started(tables))
        try:
            apart.run(_enqueue_values(node))
            headers = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
            number = apart.run(_number(node, "default/values"))
            status, told = _ask(apart, node, method, path.replace("{id}", f"{number}-0-1"), given, headers)
            assert status < 400, told
            assert given or told.count(b"\x81\xa1a\x01") == len(VALUES)
            took.append(apart.loop.longest)
        finally:
            apart.run(node.api.stop())
    assert min(took) <= most_ms, took


async def _number(node: LocalNode, key: str) -> int:
    """Return the number of a queue. Only the node's own loop may read the tables."""
    queue = node.replica.stale().queue(key)
    assert queue is not None
    return queue.number


async def _enqueue_values(node: LocalNode) -> None:
    part = EnqueuePart(0, None, pack([pack_message(msgspec.json.encode(VALUES))]))
    node.replica.apply(Enqueue("default/values", [part]))


@pytest.mark.parametrize(
    "request_line",
    [
        "POST /v1/queues/values/lease",
        "GET /v1/queues/values/messages",
        "GET /v1/queues/values/messages/{id}",
        "GET /v1/messages?text={id}",
    ],
)
@pytest.mark.extended
def test_no_pass_converts_a_large_value_to_msgpack(apart: Apart, large: Tables, request_line: str) -> None:
    _check_msgpack(apart, large, *request_line.split(), None)


@pytest.mark.parametrize(
    "request_line", ["POST /v1/queues/new/messages", "POST /v1/topics/t000/messages", "POST /v1/transactions"]
)
@pytest.mark.parametrize("value", [VALUES, [1] * 7_000_000, '"' * 7_000_000], ids=["objects", "numbers", "text"])
@pytest.mark.extended
def test_no_pass_converts_a_large_value_from_msgpack(
    apart: Apart, large: Tables, request_line: str, value: Any
) -> None:
    message = {"body": value}
    given = (
        message
        if "transactions" not in request_line
        else {"operations": [{"enqueue": {"queue": "new", "messages": [message]}}]}
    )
    _check_msgpack(apart, large, *request_line.split(), msgspec.msgpack.encode(given))


@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("/v1/queues/jobs/messages", "messages"),
        ("/v1/topics/t000/messages", "messages"),
        ("/v1/queues/jobs/ack", "receipts"),
        ("/v1/queues/jobs/ack", "results"),
        ("/v1/transactions", "operations"),
        ("/v1/transactions", "operations.messages"),
    ],
)
@pytest.mark.parametrize("encoder", [msgspec.json, msgspec.msgpack], ids=["json", "msgpack"])
@pytest.mark.extended
def test_no_pass_decodes_a_million_items(apart: Apart, large: Tables, path: str, field: str, encoder: Any) -> None:
    items = [{"body": 1}] * 700_000
    if field == "operations.messages":
        field, items = "operations", [{"enqueue": {"queue": "new", "messages": items[:700]}}] * 1000
    given = encoder.encode({"receipts": [], field: items})
    headers = {"Content-Type": "application/json" if encoder is msgspec.json else "application/msgpack"}
    took: list[float] = []
    while not took or (took[-1] > large.most and len(took) < 6):
        node = apart.run(_started(large))
        try:
            status, told = _ask(apart, node, "POST", path, given, headers)
            assert (status, b"too many items" in told) == (413, True), told
            took.append(apart.loop.longest)
        finally:
            apart.run(node.api.stop())
    assert min(took) <= large.most, took


@pytest.mark.extended
def test_no_pass_finds_many_large_messages_after_a_restart(apart: Apart, large: Tables) -> None:
    took: list[float] = []
    while not took or (took[-1] > large.most and len(took) < 6):
        node = apart.run(_started(large))
        try:
            number = apart.run(_number(node, "default/jobs"))
            ids = [f"{number}-{at % 10}-{at + 1}" for at in range(12)]
            headers = {"Content-Type": "application/json"}
            path = "/v1/queues/jobs/messages/delete"
            status, told = _ask(apart, node, "POST", path, msgspec.json.encode({"ids": ids}), headers)
            assert (status, told.count(b"done")) == (200, 12), told
            took.append(apart.loop.longest)
        finally:
            apart.run(node.api.stop())
    assert min(took) <= large.most, took


@pytest.mark.parametrize("protocol", ["raftq.v1.json", "raftq.v1.msgpack"])
@pytest.mark.parametrize(
    "operations",
    [
        [{"queue": "new", "body": VALUES[:-100]}],
        [{"queue": f"new{number}", "body": 1} for number in range(2000)],
        [{"queue": "new", "body": 1}] * 100_000,
        [{"queue": f"new{number % 2}", "messages": [{"body": 1}] * 1000} for number in range(200)],
    ],
    ids=["large", "queues", "small", "batches"],
)
@pytest.mark.extended
def test_no_pass_takes_a_whole_frame(
    apart: Apart, large: Tables, protocol: str, operations: list[dict[str, Any]]
) -> None:
    encoder = msgspec.json if "json" in protocol else msgspec.msgpack
    frame = encoder.encode([{"op": "enqueue", "id": number, **one} for number, one in enumerate(operations)])
    has_many = len(operations) > 1

    async def send(port: int) -> None:
        url = f"http://127.0.0.1:{port}/v1/stream"
        async with aiohttp.ClientSession() as session, session.ws_connect(url, protocols=[protocol]) as socket:
            apart.loop.call_soon_threadsafe(apart.loop.begin_anew, has_many)
            await (socket.send_str(frame.decode()) if "json" in protocol else socket.send_bytes(frame))
            answers: list[Any] = []
            while len(answers) < len(operations):
                answers += encoder.decode((await socket.receive()).data)
            assert all("answer" in answer for answer in answers)

    def measure() -> tuple[float, float]:
        """Return the work of the longest pass, and of all passes."""
        node = apart.run(_started(large))
        try:
            gc.disable()
            asyncio.run(send(node.port))
            return apart.loop.longest, apart.loop.total
        finally:
            gc.enable()
            apart.loop.call_soon_threadsafe(apart.loop.begin_anew)
            apart.run(node.api.stop())

    if has_many:
        longest_calls, all_calls = measure()
        assert longest_calls <= all_calls / STEPS_MIN
        return

    ratios: list[float] = []
    while not ratios or (ratios[-1] > 2 and len(ratios) < 6):
        ratios.append(measure()[0] / _current_limit_ms())
    assert min(ratios) <= 2, ratios  # msgspec reads a large operation in one call


_PUBLISH = b"Action=Publish&Version=2010-03-31&TopicArn=arn:aws:sns:us-east-1:000000000000:t000&Message="
_SEND = b"Action=SendMessage&QueueUrl=jobs&MessageBody="
_FORM = {"Content-Type": "application/x-www-form-urlencoded"}
_SEND_JSON = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": "AmazonSQS.SendMessage"}
#: The costliest inputs of the AWS protocols: name -> (function that builds the body, headers, expected status).
AWS_INPUTS: dict[str, tuple[Callable[[], bytes], dict[str, str], int]] = {
    "escapes": (lambda: _PUBLISH + b"%E3%81%82" * 900_000, _FORM, 200),
    "refused escapes": (lambda: _SEND + b"%E3%81%82" * 900_000, _FORM, 400),
    "bare percent signs": (lambda: _PUBLISH + b"%" * 4_000_000, _FORM, 200),
    "escaped name": (lambda: _SEND + b"a&" + b"%41" * 2_000_000, _FORM, 200),
    "empty fields": (lambda: _SEND + b"a" + b"&a" * 1_000_000, _FORM, 200),
    "deep name": (lambda: _SEND + b"a&" + b"Tag.1." * 1_300_000, _FORM, 200),
    "list": (
        lambda: (
            b"Action=GetQueueAttributes&QueueUrl=jobs" + b"".join(b"&AttributeName.%d=All" % n for n in range(10**5))
        ),
        _FORM,
        200,
    ),
    "message structure": (
        lambda: _PUBLISH + b'{"default":"a","x":[%b1]}&MessageStructure=json' % (b"[]," * 2_600_000),
        _FORM,
        200,
    ),
    "tag keys": (
        lambda: msgspec.json.encode({"QueueUrl": "jobs", "TagKeys": list(map(str, range(200_000)))}),
        _SEND_JSON | {"X-Amz-Target": "AmazonSQS.UntagQueue"},
        200,
    ),
    "tags": (
        lambda: msgspec.json.encode({"QueueUrl": "jobs", "Tags": dict.fromkeys(map(str, range(650_000)), "")}),
        _SEND_JSON | {"X-Amz-Target": "AmazonSQS.TagQueue"},
        400,
    ),
    "system attributes": (
        lambda: (
            b'{"QueueUrl":"jobs","Entries":[{"Id":"a","MessageBody":"a","MessageSystemAttributes":{%b}}]}'
            % b",".join(b'"%d":{"DataType":"String","StringValue":"a"}' % n for n in range(150_000))
        ),
        _SEND_JSON | {"X-Amz-Target": "AmazonSQS.SendMessageBatch"},
        200,
    ),
    "accounts": (
        lambda: (
            b'{"QueueUrl":"jobs","Label":"a","Actions":["SendMessage"],"AWSAccountIds":[%b"1"]}'
            % (b'"000000000000",' * 500_000)
        ),
        _SEND_JSON | {"X-Amz-Target": "AmazonSQS.AddPermission"},
        400,
    ),
    "late control character": (lambda: _PUBLISH + b"a" * 8_000_000 + b"%1B", _FORM, 400),
    "JSON escapes": (lambda: b'{"QueueUrl":"jobs","MessageBody":"%b"}' % (b"\\u3042" * 1_300_000), _SEND_JSON, 400),
}


@pytest.mark.parametrize("name", AWS_INPUTS)
@pytest.mark.extended
def test_no_pass_decodes_a_whole_aws_request(apart: Apart, large: Tables, name: str) -> None:
    build, headers, expected = AWS_INPUTS[name]
    ratios: list[float] = []
    while not ratios or (ratios[-1] > 3 and len(ratios) < 6):
        node = apart.run(_started(large))
        try:
            status, told = _ask(apart, node, "POST", "/", build(), headers)
            assert status == expected, told
            ratios.append(apart.loop.longest / _current_limit_ms())
        finally:
            apart.run(node.api.stop())
    assert min(ratios) <= 3, ratios  # the decoded message is checked, hashed and stored by a few native calls


@pytest.mark.parametrize("path", WEBSOCKETS)
def test_no_pass_opens_or_ends_many_websockets(apart: Apart, path: str) -> None:
    assert max(_parts_of_websockets(apart, path)) < 1 / 3


async def _started_empty() -> LocalNode:
    node = LocalNode()
    await node.start()
    return node


def _parts_of_websockets(apart: Apart, path: str) -> tuple[float, float]:
    """Return the largest fraction of the calls that one loop iteration makes, when many clients connect
    and disconnect.
    """
    node = apart.run(_started_empty())
    shared = node.api.shared
    # The first watcher of events starts a scan of all queues, whose steps would be measured too. Its first event
    # follows that scan.
    first = socket.create_connection(("127.0.0.1", node.port), timeout=60)
    first.sendall(HANDSHAKE % b"/v1/events")
    received = b""
    while b'"cluster"' not in received:
        received += (data := first.recv(4096))
        assert data
    clients = [socket.create_connection(("127.0.0.1", node.port)) for _ in range(300)]

    def begin() -> None:
        for client in clients:
            client.sendall(HANDSHAKE % path.encode())

    def end() -> None:
        for client in clients:
            client.close()

    try:
        _longest_part(apart, lambda: None, lambda: shared.counters.connections == len(clients) + 1)
        begun = _longest_part(apart, begin, lambda: len(shared.websockets) == len(clients) + 1)
        return begun, _longest_part(apart, end, lambda: len(shared.websockets) == 1)
    finally:
        apart.loop.call_soon_threadsafe(apart.loop.begin_anew)
        first.close()
        apart.run(node.api.stop())


def _longest_part(apart: Apart, act: Callable[[], None], is_done: Callable[[], bool]) -> float:
    """Run `act` while the loop is paused, so that the loop finds all its events at once.

    Return the fraction of the work until `is_done` that the loop did in its longest iteration.
    """
    goes_on = threading.Event()
    apart.loop.call_soon_threadsafe(lambda: (goes_on.wait(), apart.loop.begin_anew(counts_calls=True)))
    act()
    goes_on.set()

    async def done() -> None:
        async with asyncio.timeout(60):
            while not is_done():
                await asyncio.sleep(0)

    apart.run(done())
    return apart.loop.longest / apart.loop.total
