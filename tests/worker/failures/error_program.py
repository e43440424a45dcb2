"""A program whose jobs fail with each kind of exception, in each kind of handler.

Each handler process imports this module, so it imports neither pytest nor the node.
"""

import asyncio
import dataclasses
import io
import os
import threading
from urllib.error import HTTPError

from raftq import BulkResult, Delivery, Rejected, SyncDelivery, Worker
from raftq.worker.processes.worker_import import WorkerLocation

QUEUE = "jobs"
#: The environment variable with the kind of handler, for handler processes.
VARIABLE = "TEST_HANDLER"


class ApiError(Exception):
    def __init__(self, text, *, status):
        super().__init__(text)
        self.status = status


class StatusError(Exception):
    def __init__(self, status):
        super().__init__(f"status {status}")
        self.status = status


class LockError(Exception):
    def __init__(self):
        self.status = 404
        self.lock = threading.Lock()

    def __str__(self):
        return f"locked: {self.lock.locked()}"


@dataclasses.dataclass(slots=True, kw_only=True)
class SlotsError(Exception):
    status: int


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    status: int


def local_error():
    class LocalError(ApiError): ...

    return LocalError("no such customer", status=404)


def http_error():
    error = HTTPError("http://shop", 404, "Not Found", {}, io.BufferedReader(io.BytesIO()))
    error.close()  # Python warns of an open response. A closed one cannot be pickled either.
    return error


def fail(make_error):
    raise make_error()


def fail_with_cause():
    try:
        fail(lambda: KeyError("price"))
    except KeyError as error:
        raise ValueError("no offer") from error


def traceback_end(name):
    return "in fail\nCaused by KeyError: 'price'" if name == "chained" else "in fail"


def fail_in_group(message, *make_errors):
    members = []
    for make_error in make_errors:
        try:
            fail(make_error)
        except Exception as error:
            members.append(error)
    raise ExceptionGroup(message, members)


TASKS = "unhandled errors in a TaskGroup"
#: If this environment variable is set, the handler has `retry_on`.
RETRY_ON_VARIABLE = "TEST_RETRY_ON"
#: Name -> a function that raises, the class that catches its exception, and the reason of the dead letter.
ERRORS = {
    "plain": (lambda: fail(lambda: ConnectionError("no route")), ConnectionError, "ConnectionError: no route"),
    "rejected": (lambda: fail(lambda: Rejected("no user")), Rejected, "no user"),
    "chained": (fail_with_cause, ValueError, "ValueError: no offer"),
    "grouped": (
        lambda: fail_in_group(TASKS, lambda: KeyError("price"), OSError, lambda: KeyError("price")),
        ExceptionGroup,
        "ExceptionGroup: KeyError: 'price'; OSError",
    ),
    "grouped and unpicklable": (
        lambda: fail_in_group("calls", http_error),
        ExceptionGroup,
        "ExceptionGroup: HTTPError: HTTP Error 404: Not Found (calls)",
    ),
    "keywords": (lambda: fail(lambda: ApiError("gone", status=404)), ApiError, "ApiError: gone"),
    "formatted": (lambda: fail(lambda: StatusError(404)), StatusError, "StatusError: status 404"),
    "urllib": (lambda: fail(http_error), HTTPError, "HTTPError: HTTP Error 404: Not Found"),
    "lock": (lambda: fail(LockError), LockError, "LockError: locked: False"),
    "slots": (lambda: fail(lambda: SlotsError(status=404)), SlotsError, "SlotsError"),
    "frozen": (lambda: fail(lambda: FrozenError(404)), FrozenError, "FrozenError: 404"),
    "local": (lambda: fail(local_error), ApiError, "LocalError: no such customer"),
}


def job(body, settle):
    """The body names an error and what to do with it. Return what the settlement returns."""
    name, action = body
    try:
        ERRORS[name][0]()
    except Exception:
        if action == "raise":
            raise
        return settle(action)


def build(handler, client=None):
    retry_on = (ConnectionError, StatusError) if RETRY_ON_VARIABLE in os.environ else None
    worker = Worker(client, retries=1, dead_letter_queue="dead")
    worker.place = WorkerLocation(__name__, "worker")

    def settle(delivery, action):
        return delivery.nack(delay_seconds=0) if action == "nack" else delivery.reject()

    async def coroutine(body: list[str], delivery: Delivery) -> None:
        await asyncio.sleep(0)
        if body == ["last attempt"]:
            raise ConnectionError(delivery.is_last_attempt)
        await job(body, lambda action: settle(delivery, action))

    def plain(body: list[str], delivery: SyncDelivery) -> None:
        if body == ["last attempt"]:
            raise ConnectionError(delivery.is_last_attempt)
        job(body, lambda action: settle(delivery, action))

    def bulk(bodies: list[list[str]], deliveries: list[Delivery]) -> BulkResult:
        result = BulkResult()
        for body, delivery in zip(bodies, deliveries, strict=True):
            try:
                plain(body, delivery)
            except Exception as error:
                result.fail(body, error)
        return result

    options = {"backoff_seconds": 0, "process": "process" in handler, "concurrency": 1, "retry_on": retry_on}
    if "bulk" in handler:
        worker.bulk_handler(QUEUE, size=10, **options)(bulk)
    else:
        worker.handler(QUEUE, **options)(coroutine if handler == "coroutine" else plain)
    return worker


def __getattr__(name):
    if name != "worker":
        raise AttributeError(name)
    return build(os.environ[VARIABLE])
