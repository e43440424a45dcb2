"""The features of fields and models that pydantic's manual shows, for the tests of the JSON round trip.

Each field is tried in every kind of class that pydantic validates, and as the type of the whole body.
"""

import dataclasses
import enum
from collections import deque
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import annotated_types
import pydantic
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field
from typing_extensions import TypeAliasType, TypedDict


class Size(enum.IntEnum):
    SMALL = 1


@pydantic.dataclasses.dataclass
class Cat:
    pet: Literal["cat"]


@pydantic.dataclasses.dataclass
class Dog:
    pet: Literal["dog"]


class Feature(NamedTuple):
    kind: Any
    #: Inputs that pydantic accepts.
    valid: st.SearchStrategy[Any]
    #: A JSON value that pydantic refuses.
    invalid: Any


def _even(number: int) -> int:
    if number % 2:
        raise ValueError("odd")
    return number


def _one_of(*values: Any) -> st.SearchStrategy[Any]:
    return st.sampled_from(values)


POSITIVE, WORDS, DATA = st.integers(1, 2**62), st.text("abé", min_size=1, max_size=3), st.binary(max_size=4)
#: Their values always arrive.
FIELDS = {
    "PositiveInt": Feature(pydantic.PositiveInt, POSITIVE, -500),
    "bounds": Feature(Annotated[float, Field(ge=0, lt=1)], st.floats(0, 0.9), 1),
    "multiple_of": Feature(pydantic.conint(multiple_of=5), _one_of(0, 15), 7),
    "annotated_types": Feature(Annotated[int, annotated_types.Gt(0)], POSITIVE, 0),
    "pattern": Feature(Annotated[str, Field(pattern="^[abé]+$")], WORDS, "x"),
    "StringConstraints": Feature(pydantic.constr(to_upper=True, max_length=3), WORDS, "long"),
    "conbytes": Feature(pydantic.conbytes(max_length=4), _one_of(b"", b"task"), "far too long"),
    "conlist": Feature(pydantic.conlist(int, min_length=1), st.lists(POSITIVE, min_size=1, max_size=2), []),
    "condecimal": Feature(pydantic.condecimal(decimal_places=2), st.decimals(0, 9, places=2), "0.001"),
    "StrictInt": Feature(pydantic.StrictInt, POSITIVE, 1.5),
    "strict date": Feature(Annotated[date, pydantic.Strict()], st.dates(), 1),
    "FiniteFloat": Feature(pydantic.FiniteFloat, st.floats(-9, 9), "inf"),
    "AwareDatetime": Feature(pydantic.AwareDatetime, st.datetimes(timezones=st.just(UTC)), "2026-01-01T00:00:00"),
    "PastDate": Feature(pydantic.PastDate, _one_of(date(2000, 1, 1)), "2999-01-01"),
    "UUID4": Feature(pydantic.UUID4, st.uuids(version=4), str(UUID(int=1))),
    "HttpUrl": Feature(pydantic.HttpUrl, _one_of("https://example.org/a?b=c"), "ftp://example.org"),
    "optional": Feature(pydantic.PositiveInt | None, POSITIVE | st.none(), 0),
    "items": Feature(dict[str, list[pydantic.PositiveInt]], st.dictionaries(WORDS, st.lists(POSITIVE)), {"a": [0]}),
    "type alias": Feature(TypeAliasType("Cents", pydantic.PositiveInt), POSITIVE, 0),
    "AfterValidator": Feature(Annotated[int, pydantic.AfterValidator(_even)], _one_of(0, 2), 1),
    "BeforeValidator": Feature(Annotated[int, pydantic.BeforeValidator(_even)], _one_of(0, 2), 1),
    "PlainValidator": Feature(Annotated[int, pydantic.PlainValidator(_even)], _one_of(0, 2), 1),
    "WrapValidator": Feature(Annotated[int, pydantic.WrapValidator(lambda n, call: _even(call(n)))], _one_of(2), 1),
    "discriminator": Feature(Annotated[Cat | Dog, Field(discriminator="pet")], _one_of(Cat("cat"), Dog("dog")), {}),
    "standard types": Feature(
        tuple[pydantic.PositiveInt, time, timedelta, Decimal, Size, frozenset[int]],
        _one_of((1, time(1, 2), timedelta(days=400, microseconds=1), Decimal("1.10"), Size.SMALL, frozenset([1]))),
        [0, "01:02:00", "P1D", "1", 1, []],
    ),
}
#: In some kinds of classes, JSON cannot carry their values. The sender must then get an error.
FRAGILE_FIELDS = {
    "SecretStr": Feature(pydantic.SecretStr, WORDS, 1),
    "Json": Feature(pydantic.Json[list[int]], _one_of("[1]"), "["),
    "Base64Bytes": Feature(pydantic.Base64Bytes, _one_of(b"dGFzaw=="), "a"),
    "ByteSize": Feature(pydantic.ByteSize, _one_of("1KiB"), "much"),
    "ImportString": Feature(pydantic.ImportString, _one_of("math.cos"), "math.nothing"),
    "Path": Feature(Path, _one_of("/a/b"), 1),
    "IPv4Address": Feature(IPv4Address, _one_of("10.0.0.1"), "ten"),
    "deque": Feature(deque[pydantic.PositiveInt], _one_of([1]), [0]),
}
#: Kind of class -> a function that returns such a class with the one field `value`.
CLASSES: dict[str, Callable[[Any], Any]] = {
    "model": lambda kind: pydantic.create_model("Body", value=(kind, ...)),
    "pydantic dataclass": lambda kind: pydantic.dataclasses.dataclass(
        type("Body", (), {"__annotations__": {"value": kind}})
    ),
    "dataclass": lambda kind: dataclasses.make_dataclass("Body", [("value", kind)]),
    "TypedDict": lambda kind: TypedDict("Body", {"value": kind}),  # type: ignore[operator]
}


def variants(feature: Feature) -> Iterator[Feature]:
    """Yield the feature as the type of a body, and as a field of each kind of class."""
    yield feature
    for build in CLASSES.values():
        yield Feature(build(feature.kind), st.fixed_dictionaries({"value": feature.valid}), {"value": feature.invalid})


@pydantic.dataclasses.dataclass
class Refund:
    email: str
    cents: int = Field(default=100, gt=0)
    notes: list[str] = Field(default_factory=list)

    @pydantic.field_validator("email")
    @classmethod
    def lower(cls, value: str) -> str:
        return value.lower()


@pydantic.dataclasses.dataclass(config=ConfigDict(extra="forbid", str_strip_whitespace=True), frozen=True, slots=True)
class Upload:
    file_name: str = Field(alias="fileName")
    data: bytes = b""
    chunks: list[bytes | None] = Field(default_factory=list)


@dataclasses.dataclass(slots=True)
class FieldAsDefault:
    cents: int = Field(default=100, gt=0)


@dataclasses.dataclass
class Period:
    start: int
    end: int

    @pydantic.model_validator(mode="after")
    def check_order(self) -> "Period":
        if self.end < self.start:
            raise ValueError("ends before it starts")
        return self


@pydantic.with_config(ConfigDict(str_max_length=3))
class Configured(TypedDict):
    name: str


@pydantic.dataclasses.dataclass
class Tree:
    size: pydantic.PositiveInt
    children: "list[Tree]" = Field(default_factory=list)


class Page[T](
    BaseModel,
):
    items: list[T]


class Box(BaseModel):
    side: int = Field(validation_alias=pydantic.AliasChoices("s", pydantic.AliasPath("sides", 0)), frozen=True)
    made: datetime = Field(default_factory=lambda: datetime(2026, 1, 1, tzinfo=UTC))

    @pydantic.computed_field
    def volume(self) -> int:
        return self.side % 100


class ClosedBox(Box, extra="forbid", strict=True): ...


class Shelf(BaseModel, extra="forbid"):
    boxes: list[ClosedBox | int]


class Webhook(BaseModel):
    payload: pydantic.Json[list[int]]
    counts: list[pydantic.Json[int] | None]


class Open(BaseModel, extra="allow"):
    size: int


class Tags(pydantic.RootModel[list[pydantic.PositiveInt]]): ...


class Point(NamedTuple):
    x: pydantic.PositiveInt
    data: bytes


def _fields(**values: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.fixed_dictionaries(values)


MODELS = {
    "defaults and field_validator": Feature(Refund, _fields(email=_one_of("Ada@X")), {"email": "", "cents": -500}),
    "config, alias and bytes": Feature(
        Upload, _fields(fileName=WORDS, data=DATA, chunks=st.lists(DATA | st.none())), {"fileName": "a", "other": 1}
    ),
    "Field in a plain dataclass": Feature(FieldAsDefault, _fields() | _fields(cents=POSITIVE), {"cents": 0}),
    "model_validator": Feature(Period, _fields(start=st.just(0), end=POSITIVE), {"start": 1, "end": 0}),
    "with_config": Feature(Configured, _fields(name=WORDS), {"name": "long"}),
    "recursive": Feature(Tree, _one_of({"size": 1, "children": [{"size": 2}]}), {"size": 1, "children": [{"size": 0}]}),
    "generic": Feature(Page[pydantic.PositiveInt], _fields(items=st.lists(POSITIVE)), {"items": [0]}),
    "alias path and computed_field": Feature(Box, _fields(s=POSITIVE), {"sides": []}),
    "computed_field without extra": Feature(
        Shelf, _fields(boxes=st.lists(_fields(s=POSITIVE), max_size=2)), {"boxes": [{"s": 1, "volume": 1, "other": 1}]}
    ),
    "Json": Feature(Webhook, _one_of({"payload": "[1, 2]", "counts": ["3", None]}), {"payload": "[1,", "counts": []}),
    "extra": Feature(Open, _fields(size=POSITIVE, other=WORDS), {"other": ""}),
    "RootModel": Feature(Tags, st.lists(POSITIVE), [0]),
    "NamedTuple": Feature(Point, st.tuples(POSITIVE, DATA), [0, ""]),
}
