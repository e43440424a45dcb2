"""Each shortcut of the checks accepts and refuses exactly what the complete search does."""

from collections import OrderedDict, deque
from dataclasses import dataclass
from datetime import date
from typing import Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
import sqlalchemy
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy import orm
from sqlmodel import Field, Session, SQLModel, create_engine

from raftq.client.values import ValueWouldChange, check, records, rows
from raftq.client.values.changes import first_change
from raftq.client.values.hand_over import hand_over
from raftq.client.values.value_type import RoundTrip, ValueType
from raftq.client.values.writing import to_plain
from raftq.worker.tasks.signature import TaskSignature
from tests.client.values.generated_values import describe, generate


class Table(SQLModel, registry=orm.registry()):
    pass


class Account(Table, table=True):
    id: int | None = Field(None, primary_key=True)
    name: str = ""
    cents: int = 0


@dataclass
class Box:
    item: Any


@dataclass
class Private:
    _item: Any


class Packed(msgspec.Struct):
    item: Any


class Pair(NamedTuple):
    item: Any


class Model(pydantic.BaseModel):
    item: Any


HOLDERS = [
    Box,
    Private,
    Packed,
    Pair,
    lambda item: Model(item=item),
    lambda item: [196, item, item],
    lambda item: (item, Box("text")),
    lambda item: {"item": item},
    lambda item: OrderedDict(item=item),
    lambda item: deque([item]),
]
holders = st.lists(st.sampled_from(HOLDERS), max_size=5)
seeds = st.integers(0, 2000)


def wrapped(value, layers):
    for hold in layers:
        value = hold(value)
    return value


@pytest.mark.parametrize(("text", "counts"), [(b"text", {}), ("text", {b"key": 1})])
def test_bytes_for_text_are_refused_in_the_last_of_many_records(text, counts):
    @dataclass
    class Line:
        text: str
        counts: dict[str, int]

    value = [*(Line("text", {"key": 1}) for _ in range(499)), Line(text, counts)]

    with pytest.raises(ValueWouldChange, match="base64"):
        check.ResultCheck("task", hand_over(value), ValueType(list[Line])).for_caller()


@pytest.mark.sweep
@settings(max_examples=200)
@given(st.sampled_from([Account, date.today]), holders, st.booleans())
def test_the_search_by_classes_finds_a_row_whenever_the_search_by_objects_does(create, layers, has_cycle):
    inner = Box(create())
    value = wrapped(inner, layers)
    if has_cycle:
        inner.item = Pair((inner.item, Box(value), inner))

    assert records.holds_row(value) == any(isinstance(each, Account) for each in records.objects_in(value))


@pytest.mark.sweep
@settings(max_examples=25)
@given(st.sets(st.sampled_from(["id", "name", "cents"])))
def test_a_row_has_the_unloaded_attributes_that_its_state_names(expired):
    engine = create_engine("sqlite://")
    Account.__table__.create(engine)
    with Session(engine) as session:
        session.add(row := Account())
        session.flush()
        if expired:
            session.expire(row, list(expired))

        assert rows.unloaded_attributes(row) == sqlalchemy.inspect(row).unloaded == expired
    engine.dispose()


def test_an_attribute_that_is_mapped_after_the_first_check_counts_as_unloaded():
    class Base(orm.DeclarativeBase):
        pass

    class Shop(Base):
        __tablename__ = "shop"
        id = orm.mapped_column(sqlalchemy.Integer, primary_key=True)

    shop = Shop(id=1)
    assert not rows.unloaded_attributes(shop)

    Shop.name = orm.mapped_column(sqlalchemy.String)
    assert rows.unloaded_attributes(shop) == {"name"}


def write(value_type, value):
    return value_type.round_trip(value, to_plain(value)).plain


def write_then_read(value_type, value, plain, round_trip=ValueType.round_trip):
    plain = round_trip(value_type, value, plain).plain
    return RoundTrip(plain, value_type.read(plain))


@pytest.mark.sweep
@settings(max_examples=60)
@given(seeds.map(lambda seed: 2 * seed + 1))  # these samples use pydantic
def test_an_argument_that_is_read_once_is_sent_or_refused_like_one_that_is_read_again(seed):
    sample = generate(seed)

    def task(value):
        pass

    task.__annotations__ = {"value": sample.annotation}

    def outcome():
        try:
            return describe(TaskSignature("task", task, {}).encode((sample.build(),), {})._asdict())
        except TypeError as refusal:
            return str(refusal)

    once = outcome()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ValueType, "round_trip", write_then_read)
        assert outcome() == once


def test_an_argument_with_unset_fields_is_validated_once():
    validated = []

    class Patch(pydantic.BaseModel):
        name: str | None = None

        def model_post_init(self, _context):
            validated.append(self)

    value = Patch()
    trip = ValueType(Patch).round_trip(value, to_plain(value))

    assert (trip.plain, first_change(value, trip.received), len(validated)) == ({}, None, 2)


def test_an_unset_tag_is_sent_and_other_unset_fields_are_not():
    class Refund(pydantic.BaseModel):
        kind: Literal["refund"] = "refund"
        reason: Literal["late", "broken"] = "late"
        note: str | None = None

    assert write(ValueType(Refund), Refund()) == {"kind": "refund"}
    assert write(ValueType(Refund), Refund(note=None)) == {"kind": "refund", "note": None}
