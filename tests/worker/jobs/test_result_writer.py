"""A result is the value at its function's return, although the next job reuses the object before the settlement."""

import threading
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Annotated

import pydantic
import pytest
from django.utils.functional import lazy

from raftq import Worker
from raftq.testing import Recorder
from raftq.worker.processes.pickling import pickle_result, safe_unpickle
from tests.worker.memory_worker import drain, with_memory_node

language = ContextVar("language", default="en")
GREETING = lazy(lambda: {"en": "Hello", "de": "Hallo"}[language.get()], str)()


class Reused:
    """The one object of all jobs. Its serializer shows in which thread it is written."""

    def __init__(self):
        self.record = {}
        self.writers = []

    def model_dump(self, mode):
        self.writers.append(threading.current_thread())
        return dict(self.record)


async def enqueue_numbers(handler, count):
    return [(await handler.aenqueue(number)).id for number in range(count)]


async def stored_results(client, ids):
    return [job.result for job in await client.jobs("numbers", ids)]


@with_memory_node
async def test_async_jobs_that_return_one_dict_each_get_their_own_value(client):
    worker, record = Worker(client), {}

    @worker.handler("numbers", result_seconds=60)
    async def describe(number: int):
        record["number"] = number
        return record

    ids = await enqueue_numbers(describe, 20)
    await drain(worker)
    assert await stored_results(client, ids) == [{"number": number} for number in range(20)]


@with_memory_node
async def test_bulk_calls_that_return_the_same_dicts_each_get_their_own_values(client):
    worker, records = Worker(client), [{}, {}]

    @worker.bulk_handler("numbers", size=2, concurrency=4, result_seconds=60)
    async def describe(numbers: list[int]):
        for record, number in zip(records, numbers, strict=False):
            record["number"] = number
        return records[: len(numbers)]

    ids = await enqueue_numbers(describe, 20)
    await drain(worker)
    assert await stored_results(client, ids) == [{"number": number} for number in range(20)]


@pytest.mark.sweep
@pytest.mark.parametrize("is_bulk", [False, True])
@with_memory_node
async def test_the_thread_of_a_job_writes_its_result_once_before_it_takes_another_job(client, is_bulk):
    worker, reused, callers = Worker(client), Reused(), []

    def one(number: int):
        callers.append(threading.current_thread())
        reused.record["number"] = number
        return reused

    def many(numbers: list[int]):
        return [one(numbers[0])]

    options = {"result_seconds": 60, "concurrency": 1}
    handler = (
        worker.bulk_handler("numbers", size=1, **options)(many)
        if is_bulk
        else worker.handler("numbers", **options)(one)
    )
    ids = await enqueue_numbers(handler, 3)
    await drain(worker)

    assert await stored_results(client, ids) == [{"number": number} for number in range(3)]
    assert reused.writers == callers


def greet(number: int):
    language.set("de")
    return {"text": GREETING}


async def greet_async(number: int):
    return greet(number)


@pytest.mark.parametrize("function", [greet, greet_async])
@with_memory_node
async def test_a_lazy_string_has_the_language_of_its_job(client, function):
    worker = Worker(client)
    task = worker.task(result_seconds=60)(function)
    job = await task.aenqueue(1)
    await drain(worker)
    assert await job.aresult() == {"text": "Hallo"}


@pytest.mark.parametrize("function", [greet, greet_async])
def test_a_recorder_keeps_the_language_of_a_job(function):
    worker = Worker()
    task = worker.task(result_seconds=60)(function)
    with Recorder(run=worker):
        assert task.enqueue(1).result() == {"text": "Hallo"}


def test_a_handler_process_translates_a_lazy_string_before_it_pickles_the_result():
    assert safe_unpickle(pickle_result({"text": GREETING})) == {"text": "Hello"}


@pytest.mark.sweep
@with_memory_node
async def test_a_result_that_nothing_wants_is_not_written_and_a_future_gives_its_value(client):
    worker, dumps = Worker(client), []

    class Counted(pydantic.BaseModel):
        number: int

        @pydantic.field_serializer("number")
        def count(self, number):
            dumps.append(number)
            return number

    @worker.task(queue="unwanted")
    def unwanted():
        return Counted(number=1)

    @worker.task(result_seconds=60)
    def wanted():
        future = Future()
        future.set_result(Counted(number=2))
        return future

    await unwanted.aenqueue()
    job = await wanted.aenqueue()
    await drain(worker)
    assert (await job.aresult(), dumps) == ({"number": 2}, [2])


class Page[T](pydantic.BaseModel):
    items: list[T]


TrimmedPage = Page[Annotated[str, pydantic.AfterValidator(lambda text: text.strip())]]


def test_a_process_returns_a_generic_model_whose_arguments_cannot_be_pickled():
    page = TrimmedPage(items=["a"])
    assert safe_unpickle(pickle_result(page)) == page


def test_a_process_returns_a_generic_model_whose_class_no_module_names():
    pages = [Page[int](items=[1]), Page[Page[str]](items=[Page[str](items=["a"])])]
    assert safe_unpickle(pickle_result(pages)) == pages
