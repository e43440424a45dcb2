"""The keys of a dict arrive with their type where no annotation names it, or the call is refused."""

import enum
import re
from collections import Counter
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Client, Rejected, Worker
from raftq.testing import Recorder
from tests.worker.memory_worker import drain, with_memory_node

ID = UUID(int=7)


class Level(enum.IntEnum):
    HIGH = 9


class Event(TypedDict):
    id: UUID
    data: dict


@dataclass
class Box:
    item: Any


def task_of(annotation=Any, worker=None):
    def echo(value):
        return value

    echo.__annotations__ = {"value": annotation}
    return (worker or Worker()).task(name="echo")(echo)


def received(value, annotation=Any, *, later=None):
    with Recorder() as recorder:
        task_of(annotation).enqueue(value)
        return recorder.messages[0].run(task_of(later or annotation))


def run_body(body):
    with Recorder() as recorder, Client() as client:
        client.queue(ECHO.queue).enqueue(body, attributes={"kind": ECHO.name})
        return recorder.messages[0].run(ECHO)


ECHO = task_of()
OFFSETS = st.none() | st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
KEYS = [
    st.sampled_from(["", "7", "007", "int", "2027-01-04", "raftq-types"]),
    st.integers(),
    st.uuids(),
    st.decimals(allow_nan=False),
    st.dates(),
    st.datetimes(timezones=OFFSETS).map(lambda moment: moment.replace(fold=0)),
    st.times(timezones=OFFSETS).map(lambda moment: moment.replace(fold=0)),
]
ANY_KEY = st.one_of(*KEYS, st.booleans(), st.none(), st.floats(), st.binary(max_size=2), st.tuples(st.integers()))


def values(*keys):
    def containers(inner):
        return st.one_of(st.lists(inner, max_size=2), *(st.dictionaries(each, inner, max_size=3) for each in keys))

    return st.recursive(st.one_of(KEYS), containers, max_leaves=5)


@pytest.mark.sweep
@settings(max_examples=60, deadline=None)
@given(values(*KEYS))
def test_dicts_whose_keys_have_one_type_arrive_exactly_at_any_depth(value):
    with Recorder() as recorder:
        ECHO.enqueue(value)
        assert repr(recorder.messages[0].run(ECHO)) == repr(value)


@pytest.mark.sweep
@settings(max_examples=60, deadline=None)
@given(values(ANY_KEY))
def test_any_other_dict_arrives_exactly_or_its_keys_are_refused(value):
    with Recorder() as recorder:
        try:
            ECHO.enqueue(value)
        except TypeError as error:
            assert re.search(r"Use text keys|\.keys\(\)", str(error))  # noqa: PT017 - either outcome is right
        else:
            assert repr(recorder.messages[0].run(ECHO)) == repr(value)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict, {7: ID}),
        (dict[Any, Any], {ID: {7: 1}}),
        (dict[int, dict], {7: {8: 1}}),
        (dict[UUID, Any], {ID: {date(2027, 1, 4): ID}}),
        (dict[Level, Any], {Level.HIGH: {7: 1}}),
        (dict[pydantic.PositiveInt, dict], {7: {8: 1}}),
        (Event, {"id": ID, "data": {7: 1}}),
        (tuple[Box, Any], (Box(1), {7: 1})),
    ],
)
def test_an_annotation_may_name_only_some_of_the_keys(annotation, value):
    assert repr(received(value, annotation)) == repr(value)


def test_subclasses_arrive_as_their_equal_plain_values():
    repeated_hour = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    levels, moments = received([Counter([Level.HIGH]), {repeated_hour: 1}])
    assert (repr(levels), [*map(datetime.isoformat, moments)]) == ("{9: 1}", ["2026-10-25T02:30:00+01:00"])


@pytest.mark.parametrize(
    ("annotation", "value", "notes"),
    [
        (Any, {"7": 1, "empty": {}}, None),
        (dict[int, str], {7: "a"}, None),
        (dict[int, Any], {7: ID}, {"value": {"7": "uuid"}}),
        (Any, {7: ID}, {"value": ["int", {"7": "uuid"}]}),
    ],
)
def test_keys_are_described_only_if_the_call_needs_that(annotation, value, notes):
    assert task_of(annotation).message(value).body.get("raftq-types") == notes


@pytest.mark.parametrize(
    ("annotation", "value", "keys"),
    [
        (Any, {"counts": {1: 1}, "rows": [{1: "a", "x": "b"}]}, "`value[...][].keys()` has the type int"),
        (Any, {7: "a", "7": "b"}, "`value` would arrive with another value"),
        (Any, {"ada@example.org": {True: 1}}, "`value[...]"),
        (Any, {date(2027, 1, 4): 1, datetime(2027, 1, 5): 2}, "`value.keys()` has the type date"),
        (Any, {Decimal("NaN"): 1}, "`value.keys()`"),
        (dict[str, str], {7: "a"}, "`value.keys()` has the type int"),
        (Box, Box({7: 1}), "`value.item.keys()` has the type int"),
    ],
)
def test_a_refusal_names_the_dict_and_the_remedy(annotation, value, keys):
    with pytest.raises(TypeError, match="Use text keys, or annotate their type") as refusal:
        task_of(annotation).message(value)
    assert keys in str(refusal.value)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "note"),
    [
        ({"a": 1}, ["int", {}]),
        ({"007": 1}, ["int", {}]),
        ({"1.5": 1}, ["int", {}]),
        ({"1.0": 1, "1.00": 2}, ["decimal", {}]),
        ({"sNaN": 1}, ["decimal", {}]),
        ([1], ["int", {}]),
        *(({"7": 1}, note) for note in (["float", {}], ["int"], ["int", None], [[], {}], ["int", {"8": "uuid"}])),
    ],
)
def test_a_job_whose_keys_do_not_match_their_note_does_not_run(value, note):
    with pytest.raises(Rejected, match="`raftq-types` does not match"):
        run_body({"value": value, "raftq-types": {"value": note}})


def test_the_names_of_arguments_are_never_converted():
    task = Worker().task(name="any")(lambda **kwargs: kwargs)
    with Recorder() as recorder, Client() as client:
        client.queue(task.queue).enqueue({"7": 1, "raftq-types": ["int", {}]}, attributes={"kind": task.name})
        with pytest.raises(Rejected, match="`raftq-types` does not match"):
            recorder.messages[0].run(task)


def test_a_later_annotation_gets_the_keys_only_if_it_keeps_them():
    assert received({7: 1}, later=dict[int, int]) == {7: 1}
    for later in dict[str, int], dict[float, int], dict[pydantic.PositiveFloat, int], Box:
        with pytest.raises(Rejected, match="cannot convert the argument"):
            received({7: 1}, later=later)


@with_memory_node
async def test_keys_survive_a_node_and_an_edit_but_a_result_has_text_keys(client):
    worker, got = Worker(client), []

    @worker.task(result_seconds=60)
    async def count(value):
        got.append(value)
        return value

    await count.aenqueue({7: time(9)})
    edited = await count.aenqueue({7: 1})
    with pytest.raises(ValueError, match="a key is no valid int"):
        await client.edit_message(count.queue, edited.id, body={"value": {"x": 2}})
    await client.edit_message(count.queue, edited.id, body={"value": {"8": 2}})
    job = await count.aenqueue({9: 3})
    await drain(worker)

    assert sorted(got, key=min) == [{7: time(9)}, {8: 2}, {9: 3}]
    assert await job.aresult() == {"9": 3}
