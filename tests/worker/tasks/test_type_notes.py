"""UUIDs, decimals, dates, times and bytes arrive with their types where no annotation names them, or no job runs."""

import asyncio
import enum
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Client, Rejected, Worker
from raftq.cli.check.inspection import Inspector
from raftq.testing import Recorder
from tests.worker.helpers import at_work
from tests.worker.memory_worker import with_memory_node

ID = UUID(int=7)
ORDER = {"id": ID, "total": Decimal("1.10")}
NOTED = {"value": {"id": str(ID)}, "raftq-types": {"value": {"id": "uuid"}}}


class Event(TypedDict):
    id: UUID
    data: dict


@dataclass
class Box:
    item: Any


class Pair(NamedTuple):
    item: Any


class Colour(enum.Enum):
    RED = "red"


class Moment(datetime):
    pass


def task_of(annotation=Any, extras=Any, worker=None):
    def echo(value=None, **kwargs):
        return value, kwargs

    echo.__annotations__ = {"value": annotation, "kwargs": extras}
    return (worker or Worker()).task(name="echo")(echo)


def received(value, annotation=Any, *, later=None):
    with Recorder() as recorder:
        task_of(annotation).enqueue(value)
        return recorder.messages[0].run(task_of(later or annotation))[0]


def run_message(body, **attributes):
    task = task_of()
    with Recorder() as recorder, Client() as client:
        client.queue(task.queue).enqueue(body, attributes={"kind": task.name, **attributes})
        return recorder.messages[0].run(task)


ECHO = task_of()
OFFSETS = st.none() | st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
TYPED = st.one_of(
    st.uuids(),
    st.decimals(allow_nan=False),
    st.datetimes(timezones=OFFSETS).map(lambda moment: moment.replace(fold=0)),
    st.dates(),
    st.times(timezones=OFFSETS).map(lambda moment: moment.replace(fold=0)),
    st.binary(max_size=4),
)
KEYS = st.sampled_from(["", "0", "1", "id", "uuid", "raftq-types"])
VALUES = st.recursive(
    TYPED | TYPED.map(repr) | st.uuids().map(str) | KEYS | st.none() | st.integers(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.sweep
@settings(max_examples=100, deadline=None)
@given(VALUES, VALUES)
def test_any_mix_with_json_arrives_exactly(value, extra):
    with Recorder() as recorder:
        ECHO.enqueue(value, **{"an extra": extra})
        assert repr(recorder.messages[0].run(ECHO)) == repr((value, {"an extra": extra}))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (object, ID),
        (dict | None, ORDER),
        (list[dict], [ORDER]),
        (tuple, (ID, 1)),
        (dict[int, Any], {1: ID}),
        (Event, {"id": ID, "data": ORDER}),
        (tuple[Box, timedelta, Any], (Box(1), timedelta(1), ID)),
    ],
)
def test_an_annotation_may_name_only_some_of_the_types(annotation, value):
    assert repr(received(value, annotation)) == repr(value)


def test_a_datetime_arrives_as_its_base_class_with_its_offset():
    sent = Moment(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert repr(received(sent)) == repr(datetime(2026, 10, 25, 2, 30, tzinfo=timezone(timedelta(hours=1))))


UNFIT = [
    Decimal("NaN"),
    Decimal("sNaN"),
    float("inf"),
    {1.5: ID},
    {b"a": 1},
    {ID},
    Box(ID),
    Colour.RED,
    bytearray(b"a"),
]
WITH_SECONDS_IN_ITS_OFFSET = datetime(1890, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize("value", [*UNFIT, WITH_SECONDS_IN_ITS_OFFSET], ids=repr)
def test_a_value_that_would_change_is_refused_also_beside_a_uuid(value):
    for argument in value, [ID, value]:
        with pytest.raises(TypeError, match="the argument 'value' cannot be sent"):
            ECHO.message(argument)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[str], [ID]),
        (str | None, b"a"),
        (Box, Box(ID)),
        (Pair, Pair(ID)),
        (Event, {"id": ID, "data": ORDER, "surplus": 1}),
    ],
)
def test_a_value_that_its_annotation_would_change_is_refused(annotation, value):
    with pytest.raises(TypeError, match="the argument 'value' cannot be sent"):
        task_of(annotation).message(value)


@pytest.mark.parametrize(
    ("annotation", "value", "plain", "converted"),
    [
        (Any, {"id": str(ID)}, {"id": str(ID)}, None),
        (Any, NOTED, NOTED, None),
        (list[UUID], [ID], [str(ID)], "value"),
        (time, time(1, tzinfo=UTC), "01:00:00Z", "value"),
    ],
)
def test_a_call_that_arrives_equal_without_notes_has_none(annotation, value, plain, converted):
    message = task_of(annotation).message(value)
    assert (message.body, message.attributes.get("raftq_converted")) == ({"value": plain}, converted)
    assert received(value, annotation) == value


def test_the_notes_of_a_result_are_data():
    assert run_message(NOTED, raftq_result_as="value") == (NOTED, {})


def test_a_copied_body_keeps_its_types_and_is_refused_as_keywords():
    assert run_message(NOTED) == ({"id": ID}, {})
    with pytest.raises(TypeError, match="'raftq-types' is reserved"):
        ECHO.message(**NOTED)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "body",
    [
        {"value": str(ID)},
        *({"value": str(ID), "raftq-types": notes} for notes in (None, "uuid", [], {"other": "uuid"})),
        *({"value": str(ID), "raftq-types": {"value": note}} for note in ("timedelta", 7, ["uuid"], {"0": "uuid"})),
        *({"value": value, "raftq-types": {"value": "uuid"}} for value in ("no id", 7, None, [], {})),
        *({"value": [str(ID)], "raftq-types": {"value": {index: "uuid"}}} for index in ("1", "-1", "00")),
    ],
)
def test_a_job_whose_notes_are_missing_or_do_not_match_does_not_run(body):
    with pytest.raises(Rejected, match="`raftq-types` does not match the arguments of echo"):
        run_message(body, raftq_converted="raftq-types")


@pytest.mark.parametrize("extras", [Any, dict, dict[str, str], dict[str, Path], dict[str, bytes], date])
def test_the_notes_are_listed_whatever_the_keywords_take(extras):
    assert task_of(extras=extras).message(ID).attributes["raftq_converted"] == "raftq-types"


@dataclass
class Order:
    id: UUID
    total: Any


class Model(pydantic.BaseModel):
    id: UUID
    total: Decimal


@pytest.mark.parametrize("later", [Order, Model])
def test_a_later_annotation_that_keeps_the_values_gets_them(later):
    assert repr(received(ORDER, later=later)) == repr(later(**ORDER))


def test_a_later_strict_model_gets_the_values():
    class Strict(pydantic.BaseModel, strict=True):
        id: UUID
        tags: tuple[str, ...]

    assert received({"id": ID, "tags": ["a"]}, later=Strict) == Strict(id=ID, tags=("a",))


@pytest.mark.parametrize(
    ("value", "later"),
    [
        (ORDER, dict[str, str]),
        (ORDER, pydantic.create_model("Rounding", id=(UUID, ...), total=(float, ...))),
        (ORDER, TypedDict("Short", {"id": UUID})),
        ([Decimal("1.10"), Decimal("1.10")], tuple[Decimal, float]),
        ({"a": b"a"}, pydantic.create_model("Text", a=(str, ...))),
        ({"a": date(2027, 1, 4)}, pydantic.create_model("Midnight", a=(datetime, ...))),
    ],
)
@with_memory_node
async def test_a_job_waits_if_a_later_annotation_would_change_a_value(client, value, later):
    task = task_of(worker=Worker(client))
    await task.aenqueue(value)

    task_of(later, worker=(release := Worker(client)))
    async with at_work(release):
        await asyncio.sleep(2)

    [job] = [job async for job in client.find(task.queue)]
    assert not job.failures
    bindings = [binding._replace(client=client) for binding in release._bindings]
    assert Inspector(release, bindings)(job).problems
