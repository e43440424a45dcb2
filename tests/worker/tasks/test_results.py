"""The result of a task arrives as it was returned, or its reader is told."""

import asyncio
import functools
import math
import operator
from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal
from unittest import mock
from uuid import UUID, uuid4

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import JobFailed, Worker
from raftq.client.values.similar_classes import SimilarClasses
from raftq.testing import Recorder
from tests.worker.helpers import at_work
from tests.worker.memory_worker import drain, with_memory_node

if TYPE_CHECKING:
    from decimal import Decimal as OnlyForTypeCheckers  # noqa: F401 - named in an annotation

TASKS = "raftq.tasks"


class Approved(pydantic.BaseModel):
    order: int


class Declined(pydantic.BaseModel):
    order: int


class Refunded(Approved):
    cents: int


class Cents(pydantic.BaseModel):
    amount: int

    @pydantic.field_validator("amount")
    @classmethod
    def from_euros(cls, amount):
        return 100 * amount


class Cached(pydantic.BaseModel):
    _connection: Any = pydantic.PrivateAttr(default_factory=object)


class Score(pydantic.BaseModel):
    value: float
    source: str = pydantic.Field("", exclude=True)

    @pydantic.field_serializer("value")
    def rounded(self, value):
        return round(value, 2)


class Invoice(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)


class Patch(pydantic.BaseModel):
    kind: Literal["patch"] = "patch"
    name: str | None = None


class Envelope(pydantic.BaseModel):
    content: Any


class Page(pydantic.BaseModel):
    orders: Iterable[int]


@dataclass
class Report:
    path: Path


def returning(worker, annotation, value, **options):
    async def give():
        return value

    if annotation is not ...:
        give.__annotations__["return"] = annotation
    return worker.task(**{"result_seconds": 60, **options})(give)


def taking(worker, annotation, got):
    async def take(value):
        got.append(value)

    take.__annotations__["value"] = annotation
    return worker.task(take)


async def finished(client, annotation, value):
    worker = Worker(client)
    job = await returning(worker, annotation, value).aenqueue()
    await drain(worker)
    assert (await client.stats(TASKS))["totals"]["acked"] == 1
    return job


UNSENDABLE = [
    (list[str] | None, ["finding"] * 10_000),
    (..., {"mean": math.nan}),
    (..., object()),
    (Approved | Declined, Declined(order=1)),
    (list[Approved | Declined], [Approved(order=1), Declined(order=2)]),
    (Cents, Cents(amount=1)),
]


@pytest.mark.sweep
@pytest.mark.parametrize(("annotation", "value"), UNSENDABLE, ids=range(len(UNSENDABLE)))
@with_memory_node
async def test_a_result_that_would_not_arrive_raises_and_its_job_is_not_repeated(client, annotation, value):
    job = await finished(client, annotation, value)
    with pytest.raises(JobFailed, match="the job has succeeded"):
        await job.aresult()
    [listed] = await client.jobs(TASKS, [job.id])
    assert (listed.state, listed.result, bool(listed.reason)) == ("acked", None, True)


@pytest.mark.sweep
@pytest.mark.parametrize(("annotation", "value"), UNSENDABLE, ids=range(len(UNSENDABLE)))
def test_a_recorder_drops_the_same_results(annotation, value):
    worker = Worker()
    give = returning(worker, annotation, value)
    with Recorder(run=worker), pytest.raises(JobFailed, match="the job has succeeded"):
        give.enqueue().result()


@pytest.mark.sweep
@with_memory_node
async def test_a_dropped_result_is_reported_although_leases_carry_the_other_acks(client):
    worker = Worker(client, concurrency=1)
    give = returning(worker, ..., math.nan)
    jobs = await give.aenqueue_many([give.message()] * 30)
    await drain(worker)
    assert all(job.reason for job in await client.jobs(TASKS, [each.id for each in jobs]))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("annotation", "value"), [(..., None), (int | None, None), (None, object()), ("None", math.nan)]
)
@with_memory_node
async def test_a_real_none_and_a_task_without_a_result_never_raise(client, annotation, value):
    assert await (await finished(client, annotation, value)).aresult() is None


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("annotation", "value", "received", "warning"),
    [
        (..., Declined(order=1), {"order": 1}, None),
        (dict[str, Any], {"price": Decimal(1)}, {"price": "1"}, None),
        (Envelope, Envelope(content=Decimal(1)), Envelope(content="1"), None),
        (Approved, {"order": 1}, Approved(order=1), None),
        (Report, Report(Path("a")), Report(Path("a")), None),
        (Approved | Refunded, Refunded(order=1, cents=2), Refunded(order=1, cents=2), None),
        (Score, Score(value=1 / 3), Score(value=0.33), "`result.value` would arrive with another value"),
        (Score, Score(value=1, source="a"), Score(value=1), "`result.source` would arrive with another value"),
        (str, Decimal(1), "1", "has the type Decimal, but would arrive as str"),
        (Approved, Refunded(order=1, cents=2), Approved(order=1), "would arrive as Approved"),
        (Approved | Declined, Approved(order=1), Approved(order=1), "Declined has the same JSON"),
        ("OnlyForTypeCheckers", Decimal(1), "1", "stays plain JSON"),
    ],
)
@with_memory_node
async def test_any_other_result_is_delivered_with_at_most_a_warning(
    client, caplog, annotation, value, received, warning
):
    assert await (await finished(client, annotation, value)).aresult() == received
    warnings = [each.message for each in caplog.records if each.levelname == "WARNING"]
    assert any(warning in text for text in warnings) if warning else not warnings


@with_memory_node
async def test_the_worker_warns_of_a_result_that_does_not_fit_its_annotation(client, caplog):
    await finished(client, int, "secret")
    assert "does not fit its annotation, so result() may raise: expected `int`, got `str`" in caplog.text


@with_memory_node
async def test_an_iterable_field_keeps_its_items_although_it_can_be_read_only_once(client):
    job = await finished(client, list[Page], [Page(orders=[1, 2])])
    assert [list(page.orders) for page in await job.aresult()] == [[1, 2]]


@with_memory_node
async def test_a_private_attribute_is_reset_with_a_warning(client, caplog):
    assert isinstance(await (await finished(client, Cached, Cached())).aresult(), Cached)
    assert "result._connection" in caplog.text


@with_memory_node
async def test_a_step_whose_result_would_change_its_class_is_rejected(client):
    worker, got = Worker(client), []
    give = returning(worker, Approved | Declined, Declined(order=1))
    await give.using(then=taking(worker, Approved | Declined, got).with_result()).aenqueue()
    await drain(worker)

    [letter] = [each async for each in client.find(f"{TASKS}.dead")]
    assert (got, "tag field" in letter.dead_letter.reason) == ([], True)


@with_memory_node
async def test_a_chain_is_refused_if_only_the_step_of_another_worker_is_ambiguous(client):
    worker, other = Worker(client), Worker(client, task_queue="other")
    give = returning(worker, Declined, Declined(order=1))
    with pytest.raises(TypeError, match=r"belongs to another Worker.* the same annotation"):
        await give.using(then=taking(other, Approved | Declined, []).with_result()).aenqueue()
    assert await client.queues() == []


@with_memory_node
async def test_a_step_warns_if_it_cannot_tell_which_class_was_returned(client, caplog):
    worker, other, got = Worker(client), Worker(client, task_queue="other"), []
    give = returning(worker, Approved | Declined, Approved(order=1))
    await give.using(then=taking(other, Approved | Declined, got).with_result()).aenqueue()
    await drain(worker)
    await drain(other)
    assert (got, "Declined has the same JSON" in caplog.text) == ([Approved(order=1)], True)


@with_memory_node
async def test_a_batch_gets_the_json_of_a_result_that_its_annotation_cannot_read_back(client, caplog):
    worker = Worker(client)
    give = returning(worker, Approved | Declined, Declined(order=1))
    async with client.batch("orders") as batch:
        await give.using(batch=batch).aenqueue()
    await drain(worker)
    assert (await batch.results(), "would arrive as Approved" in caplog.text) == ([{"order": 1}], True)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "is_warned"),
    [
        (Patch(), True),
        ([Patch()], True),
        (Invoice(), False),
        (Patch(name=None), False),
        (Patch().model_dump(exclude_unset=True), False),
    ],
)
@with_memory_node
async def test_a_partial_update_through_a_chain_names_its_remedy_once(client, caplog, value, is_warned):
    worker, got = Worker(client), []
    give = returning(worker, ..., value).using(then=taking(worker, Any, got).with_result())
    await give.aenqueue()
    await give.aenqueue()
    await drain(worker)
    assert (len(got), caplog.text.count("model_dump(exclude_unset=True)")) == (2, is_warned)


@with_memory_node
async def test_a_release_without_result_seconds_sends_the_result_that_a_newer_caller_awaits(client):
    old, new = Worker(client), Worker(client)
    returning(old, int | None, 7, result_seconds=None)
    give = returning(new, int | None, 7)
    async with at_work(new):  # sets the queue up
        await asyncio.sleep(1)

    job = await give.aenqueue()
    await drain(old)
    assert await job.aresult() == 7


def test_result_seconds_add_no_option_to_a_recorded_call():
    give = returning(Worker(), int, 7)
    with Recorder() as recorder:
        give.enqueue()
    assert recorder.calls(give)[0].options == {}


class Unloaded(pydantic.BaseModel):
    html: str | None = None

    def __getattribute__(self, name):
        if name == "html":
            raise RuntimeError("the column is not loaded")
        return super().__getattribute__(name)


@pytest.mark.parametrize("annotation", [..., Unloaded])
@with_memory_node
async def test_a_field_that_a_warning_cannot_read_repeats_no_job(client, annotation):
    worker, got = Worker(client), []
    await returning(worker, annotation, Unloaded()).using(then=taking(worker, Any, got).with_result()).aenqueue()
    await drain(worker)
    assert got == [{"html": None}]
    assert (await client.stats(TASKS))["totals"]["acked"] == 2


def counting_class(name, validated, **fields):
    def count(value):
        validated.append(name)
        return value

    validators = {"count": pydantic.field_validator("id")(count)}
    return pydantic.create_model(name, __validators__=validators, id=(int, ...), **fields)


@pytest.mark.parametrize("is_tagged", [True, False])
def test_reading_a_result_tries_no_class_with_another_tag_and_any_other_class_once(is_tagged):
    validated = []
    event = counting_class("Event", validated, kind=(Literal["event"], "event"))
    rival = counting_class("Rival", validated, **{"kind" if is_tagged else "sort": (Literal["rival"], "rival")})
    similar = SimilarClasses(list[event | rival])
    events = [event(id=number) for number in range(100)]
    validated.clear()

    assert similar.first_doubt(events) is None
    assert validated == ([] if is_tagged else ["Rival"])


def test_the_first_result_of_a_large_schema_builds_no_reader_for_classes_that_it_lacks(monkeypatch):
    members = [pydantic.create_model(f"Tool{number}", name=(str, "")) for number in range(20)]
    response = pydantic.create_model("Response", tools=(list[functools.reduce(operator.or_, members)], []))
    adapter = mock.Mock(wraps=pydantic.TypeAdapter)
    monkeypatch.setattr(pydantic, "TypeAdapter", adapter)

    assert SimilarClasses(response).first_doubt(response()) is None
    assert adapter.call_count == 0


class Account(pydantic.BaseModel):
    groups: set[int]
    teams: list[frozenset[frozenset[int]]] = []
    password: str = pydantic.Field("", exclude=True)

    @pydantic.computed_field
    @property
    def has_password(self) -> bool:
        return bool(self.password)


#: Numbers whose hashes collide, so that the order of a set depends on how it was filled.
COLLIDING = st.integers(0, 20).map(lambda number: number * 64)


@pytest.mark.sweep
@given(st.lists(COLLIDING), st.lists(st.frozensets(st.frozensets(COLLIDING)), max_size=2))
def test_a_result_with_an_excluded_field_is_stored_whatever_its_sets_and_computed_fields(groups, teams):
    worker = Worker()
    give = returning(worker, Account, Account(groups=groups, teams=teams, password="secret"))
    with Recorder(run=worker):
        assert give.enqueue().result() == Account(groups=groups, teams=teams)


class Feed(Account):
    posts: Annotated[list[int], pydantic.AfterValidator(lambda posts: posts[::-1])]


@with_memory_node
async def test_a_list_that_reading_reorders_is_refused_also_beside_a_set(client):
    job = await finished(client, Feed, Feed(groups={1, 2, 3}, posts=[1, 2]))
    with pytest.raises(JobFailed, match="the job has succeeded"):
        await job.aresult()
