"""Generates a value and its annotation from a seed, describes values, and changes them in place.

Nothing here uses raftq. A handler's process generates the same value from the same seed.
"""

import dataclasses
import enum
import json
import math
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cache
from random import Random
from typing import Any, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import numpy as np
import pydantic
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import defer, registry
from sqlmodel import Field, Session, SQLModel, create_engine, select


class Colour(enum.Enum):
    RED = "red"


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None


class Export(pydantic.BaseModel):
    rows: Iterable[int]


class Table(SQLModel, registry=registry()):
    pass


class Bill(Table, table=True):
    id: int | None = Field(default=None, primary_key=True)
    day: date
    total: Decimal = Field(max_digits=9, decimal_places=2)
    state: str = "new"


def _stored_bill(*options):
    engine = create_engine("sqlite://")
    Table.metadata.create_all(engine)
    try:
        with Session(engine) as session:
            session.add(Bill(day=date(2027, 1, 4), total=Decimal("9.90"), state="paid"))
            session.commit()
            session.expunge_all()
            return session.exec(select(Bill).options(*options)).one()
    finally:
        engine.dispose()


class Sample(NamedTuple):
    annotation: Any
    #: Returns a new, equal object at each call.
    build: Callable[[], Any]
    #: See `NEEDS_ANNOTATION`. Any other trait is a reason for which a road may refuse the value.
    traits: frozenset[str] = frozenset()


#: The trait of values that every road carries, except as an argument without an annotation.
NEEDS_ANNOTATION = "needs an annotation"
#: Bytes whose annotation says `str`. They may arrive as the same characters in either class.
MISTYPED = b"mistyped"


def _constant(value, *traits):
    return Sample(type(value), lambda: value, frozenset(traits))


def _common_leaves(rng):
    zone = rng.choice([None, UTC, timezone(timedelta(minutes=rng.randrange(-720, 720)))])
    return [
        _constant(rng.randrange(-(2**63), 2**63)),
        _constant(rng.choice(["", "é", "1", "null", "YWJj", str(UUID(int=7))])),
        _constant(rng.random() < 0.5),
        _constant(rng.uniform(-1, 1)),
        _constant(Decimal(rng.randrange(10**20)).scaleb(-2)),
        _constant(UUID(int=rng.getrandbits(128))),
        _constant(datetime(2026, 12, 31, rng.randrange(24), 0, 0, rng.choice([0, 1]), zone)),
        _constant(datetime(2026, 12, 31, 22, tzinfo=timezone(timedelta(hours=-5)))),
        _constant(date(2027, 1, rng.randint(1, 31))),
        _constant(time(rng.randrange(24), tzinfo=zone)),
        _constant(timedelta(seconds=rng.randrange(10**6)), NEEDS_ANNOTATION),
        _constant(Colour.RED, NEEDS_ANNOTATION),
        Sample(set[int], lambda: {1, 2}, frozenset({NEEDS_ANNOTATION})),
        _constant(2**70, "large integer"),
        _constant(rng.choice([math.nan, math.inf]), "not finite"),
        Sample(str, lambda: MISTYPED, frozenset({"mistyped"})),
    ]


def _leaf(rng, uses_pydantic):
    if uses_pydantic:
        own = [
            _constant(b"text"),
            _constant(b"\xff", "no UTF-8"),
            Sample(Patch, lambda: Patch(name="ada"), frozenset({NEEDS_ANNOTATION})),
            Sample(Export, lambda: Export(rows=[1, 2]), frozenset({"iterator"})),
            Sample(Bill, _stored_bill, frozenset({"row"})),
            Sample(Bill, lambda: _stored_bill(defer(Bill.state)), frozenset({"row", "unloaded"})),
        ]
    else:
        own = [
            _constant(rng.randbytes(3)),
            Sample(bytearray, lambda: bytearray(b"\xff\x00"), frozenset({"bytearray"})),
            Sample(list[float], lambda: np.arange(8.0)[:2], frozenset({"array"})),
        ]
    return rng.choice(own if rng.random() < 0.35 else _common_leaves(rng))


def _record_class(rng, name, fields, uses_pydantic):
    if rng.random() < 0.4:
        kind = dataclasses.make_dataclass(name, fields.items())
    elif uses_pydantic:
        kind = pydantic.create_model(name, **{key: (each, ...) for key, each in fields.items()})
    else:
        kind = rng.choice([msgspec.defstruct(name, fields.items()), TypedDict(name, fields)])

    kind.__module__ = __name__  # as for a class that a program defines
    globals()[name] = kind
    return kind


def _sample(rng, name, depth, uses_pydantic):
    if depth == 0:
        return _leaf(rng, uses_pydantic)

    first = _sample(rng, f"{name}a", depth - 1, uses_pydantic)
    form = rng.choice(["list", "dict", "number keys", "optional", "tuple", "record", "record"])
    if form == "list":
        return Sample(list[first.annotation], lambda: [first.build(), first.build()], first.traits)
    if form == "dict":
        return Sample(dict[str, first.annotation], lambda: {"key": first.build()}, first.traits)
    if form == "number keys":
        return Sample(dict[int, first.annotation], lambda: {7: first.build()}, first.traits | {NEEDS_ANNOTATION})
    if form == "optional":
        return first._replace(annotation=first.annotation | None)

    second = _sample(rng, f"{name}b", rng.randrange(depth), uses_pydantic)
    traits = first.traits | second.traits
    if form == "tuple":
        return Sample(tuple[first.annotation, second.annotation], lambda: (first.build(), second.build()), traits)

    kind = _record_class(rng, name, {"first": first.annotation, "second": second.annotation}, uses_pydantic)
    create = getattr(kind, "model_construct", kind)  # validation would convert the parts
    return Sample(kind, lambda: create(first=first.build(), second=second.build()), traits | {NEEDS_ANNOTATION})


@cache
def generate(seed):
    rng = Random(seed)
    return _sample(rng, f"Record{seed}", rng.choice([0, 1, 1, 2, 2, 3]), uses_pydantic=seed % 2)


def _field_names(value):
    if isinstance(value, pydantic.BaseModel):
        return list(type(value).model_fields)
    return list(getattr(value, "__dataclass_fields__", ()) or getattr(value, "__struct_fields__", ()))


def _read(record, name):
    try:
        return getattr(record, name)
    except SQLAlchemyError:
        return "not loaded"


def describe(value, *, with_unset=False):
    """Return a text that differs for values that a program can tell apart. Lists, tuples and arrays count as equal."""

    def shape(part):
        if isinstance(part, dict):
            return {repr(key): shape(item) for key, item in part.items()}
        if isinstance(part, np.ndarray):
            return shape(part.tolist())
        if isinstance(part, list | tuple | Iterator):
            return [shape(item) for item in part]
        if isinstance(part, datetime | time):
            return f"{type(part).__name__} {part.isoformat()}"
        if isinstance(part, str | bytes) and part in (MISTYPED.decode(), MISTYPED):
            return "mistyped"
        if not (names := _field_names(part)):
            return repr(part)

        if with_unset and isinstance(part, Patch):
            names = part.model_fields_set
        return {type(part).__name__: {name: shape(_read(part, name)) for name in names}}

    return json.dumps(shape(value), sort_keys=True)


def json_form(value):
    """Return what a reader gets that declares no type."""

    def convert(part):
        return part.tolist() if isinstance(part, np.ndarray) else part.model_dump(mode="json", warnings=False)

    return msgspec.to_builtins(value, enc_hook=convert, str_keys=True)


def spoil(value):
    """Change every part that can be changed, as a program does that reuses its objects."""
    if isinstance(value, np.ndarray):
        value.base.fill(-1)
    elif isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            spoil(item)
    for name in _field_names(value):
        spoil(_read(value, name))
        setattr(value, name, None)
    if isinstance(value, dict | list | set | bytearray):
        value.clear()
