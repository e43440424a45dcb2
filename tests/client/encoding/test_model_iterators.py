"""An iterator in a pydantic model keeps its items, however often and on whichever way the model is serialized."""

import io
import itertools
import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest

from raftq import JobFailed, NewMessage, Worker, acheckpoint
from raftq.client.encoding import model_iterators
from raftq.client.encoding.body_encoding import to_json_value
from raftq.client.log import Log
from raftq.client.worker.tasks import results
from tests.client.worker.memory_worker import drain, with_memory_node


class Envelope(pydantic.BaseModel, extra="allow", frozen=True):
    content: Any


class Page(pydantic.BaseModel):
    content: Iterable[int]


class Book(pydantic.BaseModel):
    content: Iterable[int]
    title: str = ""


class Upload(pydantic.BaseModel):
    file: Any
    counter: Any = pydantic.Field(default=None, exclude=True)

    @pydantic.field_serializer("file")
    def text_of(self, file):
        return file.getvalue()


@dataclass(frozen=True)
class Box:
    content: Any


def numbers():
    yield from (1, 2)


def interrupted():
    yield 1
    raise ConnectionError("the cursor is closed")


both_models = pytest.mark.parametrize("model", [Envelope, Page])


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch):
    for module in model_iterators, results:
        monkeypatch.setattr(module, "_log", Log("raftq.client"))


def annotated(function, **annotations):
    function.__annotations__ |= annotations
    return function


def random_value(rng, depth):
    """Return a value with iterators in it, and its JSON form."""
    if depth == 0:
        number = rng.randrange(100)
        return number, number

    parts = [random_value(rng, depth - 1) for _ in range(rng.randrange(1, 4))]
    items = [item for item, _ in parts]
    plain = [each for _, each in parts]
    return rng.choice(
        [
            (items, plain),
            (deque(items), plain),
            (iter(items), plain),
            ((item for item in items), plain),
            (itertools.chain(items[:1], items[1:]), plain),
            (iter([]), []),
            (([*items],), [plain]),
            ({"key": items[0]}, {"key": plain[0]}),
            (Box(items[0]), {"content": plain[0]}),
            (Envelope(content=0, extra=items[0]), {"content": 0, "extra": plain[0]}),
        ]
    )


@pytest.mark.parametrize("seed", range(4))
def test_each_serialization_of_a_model_gives_the_same_json(seed):
    rng = random.Random(seed)
    for _ in range(200):
        content, plain = random_value(rng, rng.randrange(5))
        model = Envelope(content=content)
        assert [to_json_value(model) for _ in range(3)] == [{"content": plain}] * 3


@both_models
def test_the_program_goes_on_reading_where_it_was(model):
    value = model(content=iter([1, 2, 3]))
    next(value.content)
    assert to_json_value(value) == {"content": [2, 3]}

    assert next(value.content) == 2
    assert to_json_value(value) == {"content": [3]}
    assert list(value.content) == [3]


@both_models
def test_an_iterator_that_has_failed_never_looks_complete(model):
    value = model(content=interrupted())
    for _ in range(3):
        with pytest.raises(ValueError, match="the cursor is closed"):
            to_json_value(value)


def test_an_iterator_that_is_not_written_as_a_list_stays_in_its_model():
    file = io.StringIO("text")
    counter = itertools.count()
    upload = Upload(file=file, counter=counter)
    assert to_json_value(upload) == {"file": "text"}
    assert upload.file is file
    assert upload.counter is counter


def test_an_iterator_in_a_tuple_is_written_with_a_warning(caplog):
    assert to_json_value(Envelope(content=(numbers(),))) == {"content": [[1, 2]]}
    assert "a tuple in a pydantic model holds an iterator" in caplog.text


@both_models
@pytest.mark.parametrize("is_annotated", [True, False])
@with_memory_node
async def test_a_result_keeps_its_items_for_its_reader_and_the_next_step(client, caplog, model, is_annotated):
    worker = Worker(client)
    got = []

    async def give():
        return model(content=numbers())

    async def take(value):
        got.append(list(value.content))

    first = worker.task(result_seconds=60)(annotated(give, **{"return": model} if is_annotated else {}))
    second = worker.task(annotated(take, value=model))
    job = await first.using(then=second.with_result()).aenqueue()
    await drain(worker)

    assert got == [[1, 2]]
    assert to_json_value(await job.aresult()) == {"content": [1, 2]}
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@with_memory_node
async def test_a_result_keeps_its_items_while_its_reader_looks_for_similar_classes(client):
    worker = Worker(client)

    @worker.task(result_seconds=60)
    async def give() -> Page | Book:
        return Page(content=numbers())

    job = await give.aenqueue()
    await drain(worker)
    assert list((await job.aresult()).content) == [1, 2]


@both_models
@with_memory_node
async def test_a_result_whose_iterator_fails_is_not_stored_in_part(client, model):
    worker = Worker(client)

    async def give():
        return model(content=interrupted())

    job = await worker.task(result_seconds=60)(annotated(give, **{"return": model})).aenqueue()
    await drain(worker)
    with pytest.raises(JobFailed, match="the job has succeeded"):
        await job.aresult()


@both_models
@with_memory_node
async def test_the_body_of_a_handler_keeps_its_items(client, model):
    worker = Worker(client)
    got = []

    async def take(body):
        got.append(list(body.content))

    handler = worker.handler("pages")(annotated(take, body=model))
    await handler.aenqueue(model(content=numbers()))
    await handler.aenqueue_many([model(content=numbers())], atomic=False)
    await drain(worker)
    assert got == [[1, 2]] * 2


@with_memory_node
async def test_a_bulk_handler_gets_the_items_of_an_iterable_field(client):
    worker = Worker(client)
    got = []

    @worker.bulk_handler("pages", size=10)
    async def take(bodies: list[Page]):
        got.extend(list(body.content) for body in bodies)

    await client.queue("pages").enqueue({"content": [1, 2]})
    await drain(worker)
    assert got == [[1, 2]]


@with_memory_node
async def test_a_body_that_needs_a_second_encoding_keeps_its_items(client):
    await client.queue("pages").enqueue_many([NewMessage(body=[Envelope(content=numbers()), 2**70])])
    [message] = (await client.peek("pages")).messages
    assert message.body == [{"content": [1, 2]}, 2**70]


@both_models
@with_memory_node
async def test_the_result_of_a_checkpoint_keeps_its_items(client, model):
    worker = Worker(client)
    got = []

    async def fetch():
        return model(content=numbers())

    @worker.task
    async def run():
        value = await acheckpoint("fetch", annotated(fetch, **{"return": model}))
        got.append(list(value.content))

    await run.aenqueue()
    await drain(worker)
    assert got == [[1, 2]]


@both_models
def test_a_task_refuses_an_argument_with_an_iterator(model):
    def take(value):
        pass

    with pytest.raises(TypeError, match=r"`value\.content` has the type"):
        Worker().task(annotated(take, value=model)).message(model(content=numbers()))
