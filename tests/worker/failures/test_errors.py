"""An error keeps its class, text and traceback, in each kind of handler."""

import asyncio
import dataclasses
import pickle
import threading
import traceback
from urllib.error import HTTPError

import pytest

from raftq import AsyncClient, Delivery, Worker
from raftq.client.errors import failure_text
from raftq.worker.processes.pickling import UnknownErrorClass
from raftq.worker.processes.remote_errors import RemoteError
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.failures import error_program
from tests.worker.failures.error_program import ERRORS, QUEUE
from tests.worker.helpers import enqueued
from tests.worker.memory_worker import drain, with_memory_node


@pytest.mark.sweep
@pytest.mark.parametrize(
    "handler",
    [
        "coroutine",
        "thread",
        "bulk",
        pytest.param("process", marks=pytest.mark.slow),
        pytest.param("bulk process", marks=pytest.mark.slow),
    ],
)
async def test_an_error_keeps_its_class_text_and_traceback(client, handler, monkeypatch):
    monkeypatch.setenv(error_program.VARIABLE, handler)
    worker = error_program.build(handler, client)
    caught = {}

    async def catch(delivery, proceed):
        try:
            await proceed()
        except ERRORS[delivery.body[0]][1] as error:
            caught[delivery.body[0]] = error
            raise

    if "bulk" not in handler:
        worker.middleware(catch)
    bodies = [[name, action] for name in ERRORS for action in ("raise", "nack", "reject")]
    await enqueued(client, *bodies)
    await drain(worker)

    letters = {tuple(each.body): each.dead_letter for each in (await client.peek("dead", limit=100)).messages}
    assert {body: letter.reason for body, letter in letters.items()} == {
        (name, action): f"rejected: {ERRORS[name][2]}" for name, action in bodies
    }
    for (name, action), letter in letters.items():
        assert letter.traceback.endswith(error_program.traceback_end(name)), action
    if "bulk" not in handler:
        assert caught.keys() == ERRORS.keys()
        assert {caught[name].status for name in ("keywords", "formatted", "urllib", "lock", "slots", "local")} == {404}
        assert type(caught["urllib"]) is type(caught["grouped and unpicklable"].exceptions[0]) is HTTPError


async def reason_and_traceback(client, job):
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    worker.handler(QUEUE)(job)
    await client.queue(QUEUE).enqueue(1)
    await drain(worker)
    [message] = (await client.peek("dead")).messages
    return message.dead_letter.reason, message.dead_letter.traceback


@with_memory_node
async def test_the_reason_names_the_error_of_a_task_group(client):
    async def fetch():
        raise KeyError("price")

    async def job() -> None:
        async with asyncio.TaskGroup() as outer, asyncio.TaskGroup() as inner:
            outer.create_task(asyncio.sleep(5))
            inner.create_task(fetch())

    reason, traceback = await reason_and_traceback(client, job)
    assert reason == "rejected: ExceptionGroup: KeyError: 'price'"
    assert traceback.endswith("in fetch")


@pytest.mark.sweep
@with_memory_node
async def test_a_nack_with_a_reason_records_nothing_else(client):
    async def job(delivery: Delivery) -> None:
        try:
            raise ValueError("a secret")
        except ValueError:
            await delivery.nack(reason="later")

    assert await reason_and_traceback(client, job) == ("rejected: later", None)


def test_a_nack_ignores_an_error_in_whose_except_block_the_worker_runs():
    async def job(delivery: Delivery) -> None:
        await delivery.nack()

    async def run():
        async with AsyncClient(URL, transport=MemoryNode()) as client:
            assert await reason_and_traceback(client, job) == ("rejected: nacked by job", None)

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        virtual_time.run(run())
    else:
        pytest.fail("an event loop is running")


class Reverse:
    def encode(self, data):
        return data[::-1]

    decode = encode


def test_the_error_of_a_nack_is_encrypted():
    async def job(delivery: Delivery) -> None:
        try:
            raise ValueError("a secret")
        except ValueError:
            await delivery.nack()

    async def run():
        node = MemoryNode()
        async with (
            AsyncClient(URL, transport=node, codec=Reverse()) as client,
            AsyncClient(URL, transport=node) as other,
        ):
            reason, traceback = await reason_and_traceback(client, job)
            [stored] = (await other.peek("dead")).messages
        assert reason == "rejected: ValueError: a secret"
        assert traceback.endswith("in job")
        assert "secret" not in stored.dead_letter.reason
        assert "in job" not in stored.dead_letter.traceback

    virtual_time.run(run())


@dataclasses.dataclass(frozen=True, kw_only=True)
class FrozenError(Exception):
    status: int


class FileError(OSError):
    def __init__(self, *, path):
        super().__init__(2, "missing", path)


@pytest.mark.parametrize(
    ("error", "names"),
    [
        (FrozenError(status=404), ["status"]),
        (FileError(path="a.txt"), ["errno", "filename"]),
        (ValueError("locked", threading.Lock()), []),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"), ["start", "reason"]),
    ],
)
def test_the_copy_of_an_unusual_exception_has_its_class_text_and_attributes(error, names):
    copy = RemoteError.of(error).error()
    assert isinstance(copy, type(error))
    assert str(copy) == str(error)
    assert [getattr(copy, name) for name in names] == [getattr(error, name) for name in names]


def test_groups_of_equal_errors_have_one_short_reason():
    errors = [ValueError(f"row {number}") for number in range(100)]
    reason = failure_text(ExceptionGroup("", errors))
    assert failure_text(ExceptionGroup("", [ExceptionGroup("", errors[::-1]), *errors])) == reason
    assert reason.count("row") == 5
    assert reason.endswith("; ...")


class InvalidOrder(ExceptionGroup):
    def __str__(self):
        return "order 17 is invalid"


def test_a_group_keeps_its_own_text():
    error = InvalidOrder("invalid", [ValueError("price")])
    assert failure_text(error) == "InvalidOrder: order 17 is invalid"
    assert failure_text(ExceptionGroup("", [error])) == "ExceptionGroup: InvalidOrder: order 17 is invalid"


def test_the_copy_of_a_group_of_an_unknown_class_names_its_members():
    class Local(ExceptionGroup):
        pass

    copy = RemoteError.of(Local("import", [ValueError("price")])).error()
    assert failure_text(copy) == "Local: ValueError: price (import)"


class SlimError(LookupError):
    def __init__(self, status, data=None):
        super().__init__(status)
        self.status = status
        self.data = data

    def __reduce__(self):
        return SlimError, (self.status,)


def test_an_attribute_that_the_class_does_not_pickle_is_not_sent():
    remote = RemoteError.of(SlimError(404, bytes(1_000_000)))
    assert len(pickle.dumps(remote)) < 10_000
    assert type(remote.error()) is SlimError


def test_an_error_whose_class_only_the_child_can_import_keeps_its_bases_and_attributes(monkeypatch):
    remote = RemoteError.of(SlimError(404))
    monkeypatch.delitem(globals(), "SlimError")
    copy = remote.error()
    assert isinstance(copy, LookupError)
    assert isinstance(copy, UnknownErrorClass)
    assert copy.status == 404


class RowErrors(ValueError):
    def __init__(self, rows):
        super().__init__("bad rows")
        self.rows = rows

    def __len__(self):
        return len(self.rows)


class SlimRowErrors(RowErrors):
    def __reduce__(self):
        return SlimRowErrors, (None,)


class FieldErrors(ValueError):
    def __init__(self, fields):
        super().__init__("bad rows")
        self.fields = fields

    def __getattr__(self, name):
        try:
            return self.fields[name]
        except KeyError:
            raise AttributeError(name) from None


@pytest.mark.parametrize("kind", [RowErrors, SlimRowErrors, FieldErrors])
def test_a_copy_can_be_logged_although_its_methods_need_an_attribute_that_was_not_sent(kind):
    copy = RemoteError.of(kind({"lock": threading.Lock()})).error()
    assert isinstance(copy, kind)
    assert f"{kind.__name__}: bad rows" in "".join(traceback.format_exception(copy, chain=False))


class CarelessFieldErrors(FieldErrors):
    def __getattr__(self, name):
        return self.fields[name]


def test_an_error_that_python_cannot_format_keeps_its_class_text_and_traceback():
    def validate():
        raise CarelessFieldErrors({})

    try:
        validate()
    except CarelessFieldErrors as error:
        original = error

    copy = RemoteError.of(original).error()

    logged = "".join(traceback.format_exception(copy))
    assert isinstance(copy, CarelessFieldErrors)
    assert "in validate" in logged
    assert "CarelessFieldErrors: bad rows" in logged
