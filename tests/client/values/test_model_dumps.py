"""A generator or a stream in a pydantic model keeps its items in bodies, results, schedules and checkpoints."""

import asyncio
import functools
import io
import itertools
import math
from collections import deque
from collections.abc import Iterable
from typing import Annotated, Any

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import BulkResult, JobFailed, NewMessage, Rejected, Worker, acheckpoint, checkpoint
from raftq.client.encoding.body_encoding import encode_limited
from raftq.client.values.one_time_values import dump_uses_up
from raftq.client.values.writing import DumpingOnce, to_json_value
from raftq.testing import Recorder
from tests.worker.memory_worker import drain, with_memory_node


class Envelope(pydantic.BaseModel):
    content: Any


class Page(pydantic.BaseModel):
    content: Iterable[int]


class Book(pydantic.BaseModel):
    content: Iterable[int]
    title: str = ""


class Cleaned(pydantic.BaseModel):
    content: Iterable[int]

    @pydantic.model_validator(mode="before")
    @classmethod
    def drop_legacy(cls, data):
        return {key: value for key, value in data.items() if key != "legacy"}


class Renamed(Page):
    @pydantic.model_validator(mode="before")
    @classmethod
    def take_items(cls, data):
        return {"content": data.pop("items")}


class Upload(pydantic.BaseModel):
    content: Any

    @pydantic.field_serializer("content")
    def read_and_close(self, content):
        if not isinstance(content, io.BytesIO):
            return content
        with content:
            return list(content.read())


class ReceivedUpload(Upload):
    @pydantic.field_validator("content")
    @classmethod
    def open_stream(cls, content):
        return io.BytesIO(bytes(content))


class Reader:
    """Like the wrapper that `NamedTemporaryFile` returns, this is no iterator."""

    def __init__(self, content):
        self.read = io.BytesIO(bytes(content)).read


class WrappedUpload(pydantic.BaseModel):
    content: Annotated[
        Any, pydantic.AfterValidator(Reader), pydantic.PlainSerializer(lambda reader: list(reader.read()))
    ]


class Shelf(pydantic.BaseModel):
    content: deque[Page]


class OwnIteration(Page):
    def __iter__(self):
        return iter(self.content)


class Numbered(pydantic.BaseModel):
    content: int
    _numbers: Any = pydantic.PrivateAttr(default_factory=itertools.count)


class Priced(Page):
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


class OtherPage(pydantic.BaseModel):
    content: Iterable[int]


class Computed(pydantic.BaseModel):
    @pydantic.computed_field
    @functools.cached_property
    def content(self) -> Any:
        return numbers()


class Counted(Computed):
    count: int


class CleanedComputed(Computed):
    @pydantic.model_validator(mode="before")
    @classmethod
    def drop_legacy(cls, data):
        return {key: value for key, value in data.items() if key != "legacy"}


class Summed(pydantic.BaseModel):
    @functools.cached_property
    def content(self):
        return numbers()

    @pydantic.computed_field
    @property
    def total(self) -> int:
        return sum(self.content)


class Wrapped(pydantic.BaseModel):
    @pydantic.computed_field
    @functools.cached_property
    def page(self) -> Page:
        return Page(content=[1, 2])

    @property
    def content(self):
        return self.page.content


def numbers():
    yield from (1, 2)


def interrupted():
    yield 1
    raise ConnectionError("the cursor is closed")


both_models = pytest.mark.parametrize("model", [Envelope, Page])
#: Each returns a model that writes `{"content": [1, 2]}`, once.
one_time_models = pytest.mark.parametrize(
    "build",
    [
        lambda: Envelope(content=numbers()),
        lambda: Page(content=[1, 2]),
        lambda: Upload(content=io.BytesIO(bytes([1, 2]))),
        Computed,
    ],
    ids=["generator", "iterable", "stream", "computed"],
)


def annotated(function, **annotations):
    function.__annotations__ |= annotations
    return function


def lazy(value):
    return map(lazy, value) if isinstance(value, list) else value


@pytest.mark.sweep
@given(st.recursive(st.integers(), st.lists, max_leaves=10))
def test_each_serialization_of_a_model_in_one_block_gives_the_same_json(content):
    model = Envelope(content=lazy(content))
    with DumpingOnce():
        assert to_json_value(model) == {"content": content}
        with DumpingOnce():
            assert to_json_value(model) == {"content": content}
        assert to_json_value(model) == {"content": content}


async def test_a_change_of_a_model_counts_after_the_block_also_in_a_task_that_began_in_it():
    async def dump():
        return to_json_value(model)

    model = Envelope(content=1)
    with DumpingOnce():
        to_json_value(model)
        task = asyncio.create_task(dump())

    model.content = 2
    assert [await task, await dump()] == [{"content": 2}] * 2


def test_a_nan_is_found_although_the_model_writes_it_once():
    class Scores:
        items = iter([math.nan])

        def model_dump(self, mode):
            return list(self.items)

    with pytest.raises(ValueError, match="float"):
        encode_limited(Scores(), 100)


@pytest.mark.sweep
@one_time_models
@pytest.mark.parametrize("is_annotated", [True, False])
@with_memory_node
async def test_a_result_keeps_its_items_for_the_next_step(client, build, is_annotated):
    worker = Worker(client)
    got = []

    async def give():
        return build()

    @worker.task
    async def take(page: Page):
        got.append(list(page.content))

    first = worker.task(annotated(give, **{"return": type(build())} if is_annotated else {}))
    await first.using(then=take.with_result()).aenqueue()
    await drain(worker)
    assert got == [[1, 2]]


@pytest.mark.sweep
@one_time_models
@with_memory_node
async def test_a_result_keeps_its_items_for_its_reader(client, build):
    worker = Worker(client)

    async def give():
        return build()

    job = await worker.task(result_seconds=60)(annotated(give, **{"return": type(build())})).aenqueue()
    await drain(worker)
    [stored] = await client.jobs("raftq.tasks", [job.id])
    assert stored.result == {"content": [1, 2]}


def test_a_result_keeps_its_items_under_a_recorder():
    worker = Worker()

    @worker.task(result_seconds=60)
    def give() -> Envelope:
        return Envelope(content=numbers())

    with Recorder(run=worker):
        assert give.enqueue().result().content == [1, 2]


@pytest.mark.parametrize("model", [Cleaned, CleanedComputed])
@with_memory_node
async def test_a_received_model_keeps_its_items_while_its_validator_is_examined(client, model):
    worker = Worker(client)
    got = []

    @worker.task
    async def give():
        return {"content": [1, 2], "legacy": True}

    async def take(page):
        got.append(list(page.content))

    step = worker.task(annotated(take, page=model))
    await give.using(then=step.with_result()).aenqueue()
    await drain(worker)
    assert got == [[1, 2]]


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


@one_time_models
@with_memory_node
async def test_a_body_keeps_its_items(client, build):
    async def take(body):
        pass

    handler = Worker(client).handler("pages")(annotated(take, body=type(build())))
    await handler.aenqueue(build())
    await handler.aenqueue_many([build()], atomic=False)
    await client.queue("pages").enqueue(build())
    await client.queue("pages").enqueue_many([NewMessage(body=build())], atomic=False)
    assert [message.body for message in (await client.peek("pages")).messages] == [{"content": [1, 2]}] * 4


@pytest.mark.sweep
@one_time_models
@pytest.mark.parametrize("is_annotated", [True, False])
@with_memory_node
async def test_the_body_of_a_schedule_keeps_its_items_at_each_start(client, build, is_annotated):
    async def take(body):
        pass

    worker = Worker(client)
    handler = worker.handler("pages")(annotated(take, body=type(build()) if is_annotated else Any))
    worker.schedule("daily", body=build(), interval_seconds=86_400)(handler)
    for _ in range(2):
        await drain(worker)
        assert "'content': [1, 2]" in str(await client.schedules())


def test_the_message_of_a_handler_has_the_json_form_of_its_model():
    @Worker().handler("pages")
    def take(body: Envelope):
        pass

    assert take.message(Envelope(content=iter([1, 2]))).body == {"content": [1, 2]}
    with pytest.raises(ValueError, match="the cursor is closed"):
        take.message(Envelope(content=interrupted()))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("model", "content", "read"),
    [
        (Page, [1, 2], list),
        (OwnIteration, [1, 2], list),
        (Computed, [], list),
        (Summed, [], list),
        (Wrapped, [], list),
        (ReceivedUpload, [1, 2], io.BytesIO.read),
        (WrappedUpload, [1, 2], lambda reader: reader.read()),
        (Shelf, [{"content": [1, 2]}], lambda pages: pages[0].content),
    ],
)
@with_memory_node
async def test_a_bulk_handler_gets_the_items_of_an_iterable_field_and_of_a_stream(client, model, content, read):
    worker = Worker(client)
    got = []

    async def take(bodies):
        got.extend(list(read(body.content)) for body in bodies)

    worker.bulk_handler("pages", size=10)(annotated(take, bodies=list[model]))
    await client.queue("pages").enqueue({"content": content})
    await drain(worker)
    assert got == [[1, 2]]


@pytest.mark.sweep
@one_time_models
@with_memory_node
async def test_a_result_that_the_messages_of_a_bulk_share_keeps_its_items_for_each(client, build):
    worker = Worker(client)
    sizes = []

    @worker.bulk_handler("pages", size=10, result_seconds=60)
    async def take(bodies: list[int]):
        page = build()
        sizes.append(len(bodies))
        return [page, page, {"nested": page}]

    enqueued = await take.aenqueue_many([1, 2, 3])
    await drain(worker)
    stored = await client.jobs("pages", [job.id for job in enqueued])
    page = {"content": [1, 2]}
    assert sizes == [3]
    assert [job.result for job in stored] == [page, page, {"nested": page}]


@one_time_models
def test_a_result_that_the_messages_of_a_bulk_share_keeps_its_items_under_a_recorder(build):
    worker = Worker()
    sizes = []
    got = []

    @worker.bulk_handler("pages", size=10)
    def take(bodies: list[int]) -> list[Any]:
        sizes.append(len(bodies))
        return [build()] * len(bodies)

    @worker.task
    def show(page: Page):
        got.append(list(page.content))

    with Recorder(run=worker):
        take.enqueue_many([take.message(body, then=show.with_result()) for body in (1, 2)])
    assert sizes == [2]
    assert got == [[1, 2]] * 2


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("model", "body", "other"),
    [
        (Numbered, {"content": 1}, {"content": 2}),
        (Page, {"content": [1]}, {"content": [2]}),
        (ReceivedUpload, {"content": [1]}, {"content": [2]}),
        (Renamed, {"items": [1]}, {"items": [2]}),
        (Counted, {"count": 1}, {"count": 2}),
    ],
)
@with_memory_node
async def test_a_failure_applies_to_equal_bodies_although_they_have_iterators(client, model, body, other):
    worker = Worker(client)
    sizes = []

    async def take(bodies):
        result = BulkResult()
        result.fail(bodies[0], Rejected("no such page"))
        sizes.append(len(bodies))
        return result

    worker.bulk_handler("pages", size=10, dead_letter_queue="dead")(annotated(take, bodies=list[model]))
    await client.queue("pages").enqueue_many([NewMessage(body=each) for each in (body, other, body)])
    await drain(worker)
    assert sizes == [3]
    assert [message.body for message in (await client.peek("dead")).messages] == [body] * 2


@pytest.mark.parametrize(
    ("kind", "build"),
    [(Page | OtherPage, lambda: OtherPage(content=[1])), (Priced, lambda: Priced(content=[1], cents=1))],
    ids=["class", "field"],
)
@with_memory_node
async def test_a_result_with_an_iterable_field_is_not_stored_if_it_would_arrive_changed(client, kind, build):
    worker = Worker(client)

    async def give():
        return build()

    job = await worker.task(result_seconds=60)(annotated(give, **{"return": kind})).aenqueue()
    await drain(worker)
    with pytest.raises(JobFailed, match="the job has succeeded"):
        await job.aresult()


class Bag(pydantic.BaseModel, extra="allow"):
    items: dict = {}


@pytest.mark.parametrize(
    "build",
    [
        lambda items: Page(content=items),
        lambda items: Envelope(content=iter(items)),
        lambda items: Envelope(content=[Page(content=items)]),
        lambda items: Bag(items={"rows": iter(items)}),
        lambda items: Bag(other=iter(items)),
    ],
    ids=["iterable", "any", "nested", "dict", "extra"],
)
def test_a_model_with_an_iterator_is_written_once_and_then_refused(build):
    assert "[]" in str(to_json_value(build([])))

    model = build([1, 2])
    assert "[1, 2]" in str(to_json_value(model))
    for again in model, model.model_copy():
        with pytest.raises(ValueError, match="used up its iterator: declare the field as `list`"):
            to_json_value(again)


def test_a_model_with_an_empty_list_can_be_written_again():
    model = Envelope(content=[])
    assert to_json_value(model) == to_json_value(model) == {"content": []}


@pytest.mark.parametrize("kind", [Page, Envelope])
@with_memory_node
async def test_sending_an_iterable_field_once_gives_no_warning(client, caplog, kind):
    worker = Worker(client)

    async def give():
        return kind(content=[1, 2])

    await worker.task(result_seconds=60)(annotated(give, **{"return": kind})).aenqueue()
    await client.queue("pages").enqueue(kind(content=[1, 2]))
    await drain(worker)
    assert "iterator" not in caplog.text
    assert "does not arrive" not in caplog.text


def containers(items):
    keys = st.text() | st.integers() | st.none() | st.tuples(st.booleans())
    return st.lists(items) | st.dictionaries(keys, items) | items.map(lambda item: Envelope(content=item))


@pytest.mark.sweep
@given(st.recursive(st.integers() | st.floats() | st.text(), containers, max_leaves=10))
def test_an_iterator_in_a_model_is_found_beside_any_other_values_and_stays_unread(other):
    items = numbers()
    assert not dump_uses_up(Envelope(content=other))
    assert dump_uses_up([other, Envelope(content=[other, Envelope(content={"rows": items})])])
    assert list(items) == [1, 2]


@with_memory_node
async def test_a_bulk_handler_computes_a_cached_field_without_an_iterator_once(client):
    worker = Worker(client)
    calls = []

    class Cart(pydantic.BaseModel):
        @pydantic.computed_field
        @functools.cached_property
        def total(self) -> int:
            calls.append("computed")
            return 3

    @worker.bulk_handler("carts", size=10)
    async def take(bodies: list[Cart]):
        calls.append(bodies[0].total)

    await client.queue("carts").enqueue({})
    await drain(worker)
    assert calls == ["computed", 3]


@with_memory_node
async def test_a_result_keeps_its_computed_items_while_its_reader_looks_for_similar_classes(client):
    worker = Worker(client)

    class Blank(pydantic.BaseModel):
        title: str = ""

    @worker.task(result_seconds=60)
    async def give() -> Computed | Blank:
        return Computed()

    job = await give.aenqueue()
    await drain(worker)
    assert list((await job.aresult()).content) == [1, 2]


def test_a_model_with_a_field_named_read_is_no_stream():
    class Notification(pydantic.BaseModel):
        read: bool

    assert not dump_uses_up(Envelope(content=Notification(read=True)))


def test_a_model_is_sent_although_an_annotation_within_it_raises():
    class Settings(dict):
        broken: "len[int]"

    class Request(pydantic.BaseModel, arbitrary_types_allowed=True):
        content: Settings

    assert to_json_value(Request(content=Settings(a=1))) == {"content": {"a": 1}}


def test_the_search_for_iterators_ends_in_models_that_refer_to_each_other():
    parent = Envelope(content=[])
    parent.content += [Envelope(content=parent), Envelope(content=parent)]
    assert not dump_uses_up(parent)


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


@pytest.mark.parametrize("model", [Envelope, Page, Computed, Summed, Wrapped])
def test_the_result_of_a_checkpoint_keeps_its_items_outside_a_job(model):
    def fetch():
        return model(content=numbers())

    assert list(checkpoint("fetch", annotated(fetch, **{"return": model})).content) == [1, 2]


@both_models
def test_a_task_refuses_an_argument_with_an_iterator(model):
    def take(value):
        pass

    with pytest.raises(TypeError, match=r"cannot be sent: `value\.content`"):
        Worker().task(annotated(take, value=model)).message(model(content=numbers()))
