"""The user's program of a scenario: its workers and handlers, and the tables that shape them.

The process of a handler imports this module too, so it imports nothing slow. Handlers record their calls in files.
"""

import hashlib
import json
import os
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import StrEnum
from functools import cache, wraps
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypedDict

from raftq import (
    AsyncClient,
    BulkResult,
    Delivery,
    PauseQueue,
    Rejected,
    RetryLater,
    SyncDelivery,
    Worker,
    acheckpoint,
    checkpoint,
)
from raftq.worker.logs.log_capture import own_sink
from raftq.worker.processes.worker_import import WorkerLocation
from tests.pairs.job_state import STATE
from tests.pairs.task_adapter import TaskAdapter

#: Part of bodies, results and failure reasons. With a codec, the cluster must never store it.
SECRET = "s3cret"
#: The password and the key of the URL in the texts of errors. The cluster must never store it.
URL_SECRET = "hunter2"
ERROR_TEXT = f"{SECRET} at https://shop:{URL_SECRET}@example.org/?key={URL_SECRET}"
#: Too large for a checkpoint without a codec.
NOTES = "note " * 8000
#: In UTC, it has another date.
PLACED = datetime.fromisoformat("2026-12-31T22:00:00-05:00")
#: Longer than any scenario, on any machine.
NEVER_SECONDS = 900
#: The environment variable that tells the process of a handler how to build its `Program`.
PROGRAM_VARIABLE = "PAIRS_PROGRAM"


@dataclass
class Order:
    note: str
    price: Decimal
    id: uuid.UUID
    placed: datetime


class Payment(TypedDict):
    note: str
    price: Decimal
    ids: list[uuid.UUID]
    day: date
    seats: dict[int, str]


def _payment(number: int, _: int) -> Payment:
    return {
        "note": SECRET,
        "price": Decimal(f"{number}.10"),
        "ids": [uuid.UUID(int=number)],
        "day": date(2027, 1, 4),
        "seats": {number: "aisle"},
    }


#: What a producer in another language adds to the call of a task that does not declare `Payment`.
PAYMENT_NOTES = {
    "raftq-types": {"body": {"price": "decimal", "ids": {"0": "uuid"}, "day": "date", "seats": ["int", {}]}}
}


class Reply(StrEnum):
    """A class of the program, so that the worker of a task reads its result as the next step will."""

    DONE = SECRET
    CANCELLED = "cancelled"
    NEVER_CLOSED = "never closed"
    FAILED_FAST = "failed fast"


type Pair[T] = tuple[T, T]
type Prices = Annotated[Pair[Decimal], "net and gross"]


@dataclass
class Visit:
    hour: int


@cache
def invoice_type() -> Any:
    import pydantic

    note = pydantic.Field(alias="Note")
    optional = {"paid": (bool, False), "memo": (str | None, None)}
    return pydantic.create_model("Invoice", note=(str, note), lines=(dict[int, Decimal], ...), **optional)


class ServiceDown(Exception):
    """Makes `job` release its message with a reason."""


class Cipher:
    """It also shortens `NOTES`, and nothing else, so that other sizes stay as their rows say."""

    def encode(self, data: bytes) -> bytes:
        return data.replace(NOTES.encode(), b"<notes>").translate(bytes(range(255, -1, -1)))

    def decode(self, data: bytes) -> bytes:
        return data.translate(bytes(range(255, -1, -1))).replace(b"<notes>", NOTES.encode())


class Body(NamedTuple):
    #: Returns the type of the handler's parameter.
    annotation: Callable[[], Any]
    #: Returns the body of a message, from its number and the size of the largest body that the sender accepts.
    build: Callable[[int, int], Any]


BODY = {
    "text": Body(lambda: str, lambda n, _: f"{SECRET} {n} é"),
    "dataclass": Body(lambda: Order, lambda n, _: Order(SECRET, Decimal(f"{n}.10"), uuid.UUID(int=n), PLACED)),
    "untyped": Body(lambda: Payment, _payment),  # see `Program.is_untyped`
    "pydantic": Body(invoice_type, lambda n, _: invoice_type()(Note=SECRET, lines={n: Decimal("0.10")})),
    "alias": Body(lambda: Prices, lambda n, _: (Decimal(f"{n}.10"), Decimal("0.20"))),
    "bytes": Body(lambda: bytes, lambda n, _: SECRET.encode() + bytes([0, 255, n])),
    "JSON as text": Body(lambda: str, lambda n, _: ["1", "null", '"a"', '{"a": 1}', "[]", "true", "1.0"][n]),
    "empty": Body(lambda: Any, lambda n, _: [0, None, False, "", [], {}, 0.5][n]),
    "numbers": Body(lambda: list[float], lambda n, _: [n + 0.5, 0.25]),  # a step returns them as an array of NumPy
    "compressible": Body(lambda: str, lambda n, _: f"{SECRET} {n} é " * 100),
    "largest": Body(lambda: str, lambda n, size: f"{SECRET} {n}".ljust(size if n == 3 else 0, "x")),
}


class Codecs(NamedTuple):
    sender: bool
    handler: bool


CODEC = {
    "none": Codecs(False, False),
    "both": Codecs(True, True),
    "handler only": Codecs(False, True),
    "sender only": Codecs(True, False),
}


class Access(NamedTuple):
    #: The namespaces that the programs name.
    sender: str | None
    handler: str | None
    #: The namespace of their token. None: they have the cluster's first token.
    token: str | None = None
    #: Whether the token names each queue, instead of `*`.
    is_narrow: bool = False

    @property
    def namespace(self) -> str:
        """The namespace in which the handler runs."""
        return self.handler or self.token or "default"


ACCESS = {
    "default": Access(None, None),
    "namespace": Access("shop", "shop", token="shop"),
    "narrow token": Access(None, None, token="shop", is_narrow=True),
    "sender elsewhere": Access("office", "shop"),
}
#: The values are arguments of `Worker.handler`, or with `size` of `Worker.bulk_handler`.
HANDLER: dict[str, dict[str, Any]] = {
    "thread": {},
    "async": {},
    "process": {"process": True, "concurrency": 1},
    "ack with lease": {"concurrency": 1, "prefetch": 0},
    "guarded": {"timeout_seconds": NEVER_SECONDS, "circuit_breaker_seconds": NEVER_SECONDS},
    "bulk": {"size": 4},
    "Recorder": {},
    "SQS consumer": {},
    "plain take": {},
}
KINDS: dict[str, dict[str, Any]] = {"one": {}, "two": {"kind": "job"}, "task": {}, "named task": {}}


def _new_key() -> uuid.UUID:
    return uuid.uuid4()


def _new_long_key() -> str:
    return f"{uuid.uuid4()} {NOTES}"


def _checkpoint_in_transaction(function: Callable[[], Any]) -> Any:
    """The function writes, so its result counts only after the commit."""
    from django.db import connection, transaction

    @wraps(function)
    def write() -> Any:
        connection.cursor().execute("CREATE TEMP TABLE IF NOT EXISTS keys (key text)")
        return function()

    with transaction.atomic():
        return checkpoint("key", write)


def _plain_lifespan() -> Iterator[int]:
    yield os.getpid()


async def _async_lifespan() -> AsyncIterator[int]:
    yield os.getpid()


#: The worker's lifespan, whose value `job` reads.
LIFESPAN: dict[str, Any] = {"none": None, "plain": _plain_lifespan, "async": _async_lifespan}
#: The function of the checkpoint with which `job` begins.
CHECKPOINT: dict[str, Any] = {"none": None, "one": _new_key, "large": _new_long_key}
#: The worker's `keep_log`.
LOG = {"none": False, "kept": True}
#: The settings that the handler declares. Unless the row of the queue has them, its backlog gets them from the worker.
DECLARED: dict[str, dict[str, Any]] = {"none": {}, "limit": {"max_leased": 2}, "lock": {"max_leased_per_group": 1}}
#: The worker's capacity function. It allows fewer jobs than most handlers' `concurrency`.
CAPACITY = {"none": None, "one": lambda _queue, _running: 1}


def fingerprint(body: Any) -> str:
    """Return a short text that differs for bodies with different values or types."""
    text = repr(body)
    return text if len(text) < 200 else f"{text[:20]} {hashlib.sha256(text.encode()).hexdigest()}"


class Program:
    """`worker` has the handler under test, `job`, and its follow-up, `after`. `sender` has `first`, which precedes it.

    rows: table -> row. name: the prefix of all queues. body_bytes: the size of the largest body.
    """

    def __init__(self, url: str, token: str, rows: dict[str, str], name: str, folder: str, body_bytes: int) -> None:
        self.url, self.token, self.rows, self.name, self.folder = url, token, rows, name, Path(folder)
        self.body_bytes, self.body_type = body_bytes, BODY[rows["body"]].annotation()
        self.queue = f"{name}.fifo" if rows["queue"] == "SQS FIFO" else name
        self.dead, self.first_queue, self.after_queue = f"{self.queue}.dead", f"{name}-first", f"{name}-after"
        self.access, codecs = ACCESS[rows["access"]], CODEC[rows["codec"]]
        self.sender_arguments = self._client_arguments(self.access.sender, codecs.sender)
        self.handler_arguments = self._client_arguments(self.access.handler, codecs.handler)
        self.clients = AsyncClient(**self.sender_arguments), AsyncClient(**self.handler_arguments)
        self.sender, self.worker = (Worker(client, keep_log=LOG[rows["log"]]) for client in self.clients)
        self.worker.place = WorkerLocation("tests.pairs.handler_process", "worker")
        if rows["handler"] == "process":
            self.worker.max_jobs_per_process = 3  # so that most scenarios replace their process
        self.limit_capacity(self.worker)
        self.state = STATE[rows["state"]]()
        self.state.install(self.worker)
        self._register_handlers()

    @property
    def is_watched(self) -> bool:
        """Whether the scenario calls `job.watch`, which needs a queue that keeps results."""
        keeps_results = self.rows["queue"] == "results" or self.rows["handler"] == "Recorder"
        return keeps_results and self.rows["meanwhile"] == "cancelled job"

    @property
    def dead_letter_setting(self) -> str | None:
        """The `dead_letter_queue`. Two rows have none, unless tasks or the scenario's steps would set one."""
        rows = self.rows
        has_tasks = self.is_task or "task" in rows["send"]
        is_set_later = rows["meanwhile"] == "raised limit" or rows["event"] == "delete + restore"
        wants_none = rows["queue"] == "fair" or rows["failure"] == "invalid body"
        return None if wants_none and not has_tasks and not is_set_later else self.dead

    @property
    def declared(self) -> dict[str, Any]:
        is_strict = self.rows["declared"] == "lock" and self.rows["queue"] == "strict"
        return {"strict_order": True} if is_strict else DECLARED[self.rows["declared"]]

    @property
    def is_task(self) -> bool:
        return self.rows["kinds"].endswith("task")

    @property
    def is_untyped(self) -> bool:
        """Whether `job` does not declare the type of its argument. A handler must, and so must a result's reader."""
        return self.rows["body"] == "untyped" and self.is_task and self.rows["send"] != "chain result"

    def limit_capacity(self, worker: Worker) -> None:
        if function := CAPACITY[self.rows["capacity"]]:
            worker.capacity(function)

    def body(self, number: int) -> Any:
        room_for_the_call = 64 * self.is_task
        body = BODY[self.rows["body"]].build(number, self.body_bytes - room_for_the_call)
        if self.rows["body"] == "untyped" and self.rows["send"] == "Celery task":
            body["seats"] = {}  # Celery's own serializer turns integer keys into text
        return body

    def set_mode(self, mode: str) -> None:
        """Make `job` succeed, hang, reject all, or `fail`, `pause`, `pause group` or `release` each first attempt."""
        (self.folder / "mode").write_text(mode)

    def key(self) -> Any:
        function = CHECKPOINT[self.rows["checkpoint"]]
        has_django = self.rows["send"].startswith("Django task") or (
            self.rows["send"] == "Django outbox" and self.rows["handler"] != "process"
        )
        if function and has_django:
            return _checkpoint_in_transaction(function)
        return function and checkpoint("key", function)

    async def async_key(self) -> Any:
        function = CHECKPOINT[self.rows["checkpoint"]]
        return function and await acheckpoint("key", function)

    def attempt(self, body: Any, key: Any = None, **metadata: Any) -> None:
        """Do the work of `job`: raise what the mode says, or record the call. key: the result of its checkpoint."""
        _held = self.state.use()
        metadata["set_fields"] = sorted(getattr(body, "model_fields_set", ()))
        mode = (self.folder / "mode").read_text()
        tried = self.folder / f"tried-{hashlib.sha256(fingerprint(body).encode()).hexdigest()}"
        if mode == "hang":
            self._hang()
        if mode == "reject":
            tried.write_text(repr(key))
            raise self.final_error() from KeyError(ERROR_TEXT)
        if tried.exists():
            metadata["kept_key"] = tried.read_text() == repr(key)
        elif mode != "succeed":
            tried.write_text(repr(key))
            if mode.startswith("pause"):  # no failure, so no garbage collection follows
                del _held
            raise {
                "pause": PauseQueue(0.02),
                "pause group": PauseQueue(0.02, group=True),
                "release": ServiceDown(ERROR_TEXT),
                "fail": ValueError(ERROR_TEXT),
            }[mode]
        self._record("job", {"body": fingerprint(body), **metadata})

    def _hang(self) -> None:
        try:
            (self.folder / "began").touch()
            time.sleep(NEVER_SECONDS)
        finally:
            (self.folder / "cleaned").touch()

    def final_error(self) -> Exception:
        return LookupError(ERROR_TEXT) if self.rows["failure"] == "retry_on" else Rejected(ERROR_TEXT)

    def calls(self, handler: str) -> list[Any]:
        return [json.loads(file.read_text()) for file in sorted(self.folder.glob(f"{handler}-*"))]

    def forget_calls(self, handler: str) -> None:
        for file in self.folder.glob(f"{handler}-*"):
            file.unlink()

    def _record(self, handler: str, call: Any) -> None:
        (self.folder / f"{handler}-{time.monotonic_ns():020}-{uuid.uuid4()}").write_text(json.dumps(call))

    def _client_arguments(self, namespace: str | None, has_codec: bool) -> dict[str, Any]:
        return {"urls": self.url, "token": self.token, "namespace": namespace, "codec": Cipher() if has_codec else None}

    def _register_handlers(self) -> None:
        opens = LIFESPAN[self.rows["lifespan"]]
        lifespan = opens and self.worker.lifespan(opens)

        def attempt(body: Any, delivery: Delivery | SyncDelivery, key: Any) -> None:
            delivery.heartbeat()
            assert lifespan is None or lifespan.value == os.getpid()
            if sink := own_sink():  # the scenarios run with logging disabled
                sink.add(SECRET)
            self.attempt(
                body,
                key,
                attributes=dict(delivery.attributes),
                group=delivery.group,
                priority=delivery.priority,
                signal=delivery.signal,
                logged_as=sink and [delivery.id, delivery.deliveries],
            )

        def returned(error: Exception) -> Any:
            """An unrelated row chooses the form, so that the second form needs no more scenarios."""
            if lifespan is None:
                raise error
            return RetryLater(f"ValueError: {error}") if isinstance(error, ValueError) else error

        def job(body, delivery: SyncDelivery) -> str:
            try:
                attempt(body, delivery, self.key())
            except ServiceDown as error:
                delivery.release(delay_seconds=0.01, reason=str(error))
            except (ValueError, Rejected, PauseQueue) as error:
                return returned(error)
            return SECRET

        async def async_job(body, delivery: Delivery) -> str:
            try:
                attempt(body, delivery, await self.async_key())
            except ServiceDown as error:
                await delivery.release(delay_seconds=0.01, reason=str(error))
            except (ValueError, Rejected, PauseQueue) as error:
                return returned(error)
            return SECRET

        def bulk_job(bodies, deliveries: list[SyncDelivery]) -> list[str | Exception]:
            def entry(body: Any, delivery: SyncDelivery) -> str | Exception:
                try:
                    return job(body, delivery)
                except Exception as error:
                    return error

            if (self.folder / "mode").read_text() == "reject":
                try:
                    raise self.final_error() from KeyError(ERROR_TEXT)  # so the list is split
                except Rejected as error:
                    return returned(error)
            entries = map(entry, bodies, deliveries, strict=False)
            if lifespan is None:  # an unrelated row chooses the form, so that the second form needs no more scenarios
                return list(entries)
            result = BulkResult()
            for delivery, each in zip(deliveries, entries, strict=True):
                (result.fail if isinstance(each, Exception) else result.succeed)(delivery, each)
                if isinstance(each, PauseQueue):
                    break
            return result

        def other(body: Visit) -> None:
            self._record("job", {"body": "a call of the wrong handler"})

        def first(number: int):
            if self.rows["body"] == "numbers":
                import numpy as np

                return np.array(self.body(number), dtype="float32")
            return self.body(number)

        def after(result: str) -> None:
            self._record("after", result)

        def after_task(body: Reply, _delivery: SyncDelivery) -> None:
            after(body.value)

        def on_error(body: str, delivery: SyncDelivery) -> None:
            self._record("error", delivery.failed)

        job.__annotations__["body"] = async_job.__annotations__["body"] = Any if self.is_untyped else self.body_type
        first.__annotations__["return"] = self.body_type
        options = {"dead_letter_queue": self.dead_letter_setting, "backoff_seconds": 0.01, "concurrency": 2}
        options |= HANDLER[self.rows["handler"]] | self.declared
        if self.rows["handler"] in ("guarded", "process"):
            options["progress_timeout_seconds"] = NEVER_SECONDS
        if self.rows["failure"] == "retry_on":
            options["retry_on"] = ValueError
        if self.is_watched:
            options["result_seconds"] = 60  # as in the row `results` of QUEUE
        function, kind = async_job if self.rows["handler"] == "async" else job, KINDS[self.rows["kinds"]]
        if "size" in options:
            bulk_job.__annotations__["bodies"] = list[self.body_type]
            self.job = self.worker.bulk_handler(self.queue, middleware=False, **options)(bulk_job)
        elif self.is_task:
            self.job = TaskAdapter(self.worker, function, function is async_job, queue=self.queue, **options)
        else:
            self.job = self.worker.handler(self.queue, **options, **kind)(function)
        if kind:
            self.worker.handler(self.queue, **options)(other)
        self.first = self.sender.handler(self.first_queue, concurrency=1)(first)
        is_for_errors = self.rows["option"] == "error callback"
        may_name_task = self.rows["send"] != "command"  # `--then` names only a queue
        if self.is_task and may_name_task and self.rows["option"] == "follow-up":
            self.after = TaskAdapter(self.worker, after_task, False, queue=self.after_queue)
        else:
            self.after = self.worker.handler(self.after_queue)(on_error if is_for_errors else after)
