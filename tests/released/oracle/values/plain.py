"""Dataclasses, attrs classes, Structs, scalars and containers."""

import collections
import enum
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal, NamedTuple, NotRequired
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pendulum
from typing_extensions import TypedDict

from tests.released.oracle.routes import add, sample
from tests.released.oracle.values.common import A_TIME, AN_ID, Color, Moment, Stats, Status


class Permission(enum.IntFlag):
    R = 1
    W = 2


@dataclass
class Line:
    sku: str
    qty: int
    price: Decimal


@dataclass
class Order:
    id: uuid.UUID
    lines: list[Line]
    at: datetime
    color: Color
    note: str | None = None


add("dataclass", Order, lambda: Order(AN_ID, [Line("a", 1, Decimal("1.50"))], A_TIME, Color.RED))
add(
    "dataclass_zone",
    Order,
    lambda: Order(AN_ID, [], datetime(2026, 3, 1, 12, tzinfo=ZoneInfo("Europe/Berlin")), Color.RED),
)
add("dataclass_sloppy_price", Line, lambda: Line("a", 1, 1.1))
add("dataclass_sloppy_int_price", Line, lambda: Line("a", 1, 0))
add("dataclass_sloppy_uuid", Order, lambda: Order(str(AN_ID), [], A_TIME, "red"))


add("dataclass_nan", Stats, lambda: Stats(float("nan"), 0))
add("dataclass_intfloat", Stats, lambda: Stats(0, 0))
add("dataclass_decimal_for_float", Stats, lambda: Stats(Decimal("1.5"), 0))
add("dataclass_bool_int", Stats, lambda: Stats(1.0, True))
add("dataclass_list_for_set", Stats, lambda: Stats(1.0, 1, ["b", "a"]))


@dataclass
class Stamp:
    n: int
    at: datetime = field(init=False)

    def __post_init__(self):
        self.at = datetime.now(UTC)


add("dataclass_postinit_time", Stamp, lambda: Stamp(1))


@dataclass
class Total:
    items: list[int]
    total: int = field(init=False)

    def __post_init__(self):
        self.total = sum(self.items)


add("dataclass_postinit_sum", Total, lambda: Total([1, 2]))


@dataclass
class Report:
    rows: int = 0
    errors: list[str] = field(default_factory=list)
    ok: bool = field(init=False)

    def __post_init__(self):
        self.ok = True


@sample(Report)
def dataclass_postinit_then_changed():
    value = Report()
    value.rows = 5
    value.ok = False
    return value


@dataclass
class Derived:
    items: list[int] = field(default_factory=list)
    count: int = 0

    def __post_init__(self):
        self.count = len(self.items)


@sample(Derived)
def dataclass_derived_appended():
    value = Derived()
    value.items.append(4)
    return value


@dataclass
class WithAny:
    name: str
    extra: dict[str, Any]


add("dataclass_any", WithAny, lambda: WithAny("a", {"at": A_TIME, "id": AN_ID, "t": (1, 2), "d": Decimal(1)}))


@dataclass
class WithPlainDict:
    by_id: dict


add("dataclass_intkeys_plain_dict", WithPlainDict, lambda: WithPlainDict({1: "a"}))


@dataclass
class WithCounter:
    by_id: dict[int, int]
    c: collections.Counter


add("dataclass_counter", WithCounter, lambda: WithCounter({1: 2}, collections.Counter("aab")))


@dataclass
class WithLists:
    d: dict[str, list[int]]


add("dataclass_defaultdict", WithLists, lambda: WithLists(collections.defaultdict(list, a=[1])))


@dataclass
class Output:
    file: Path
    size: int


add("dataclass_path", Output, lambda: Output(Path("/a/b"), 1))
add("dataclass_path_str", Output, lambda: Output("/a/b", 1))


@dataclass
class Day:
    d: date


add("dataclass_datetime_for_date", Day, lambda: Day(datetime(2026, 1, 1)))


add("dataclass_pendulum", Moment, lambda: Moment(pendulum.datetime(2026, 1, 1, tz="Europe/Paris")))


@dataclass
class Base:
    a: int


@dataclass
class Child(Base):
    b: int = 2


add("dataclass_subclass", Base, lambda: Child(1))


@dataclass
class Holder:
    x: Base
    tags: set[str]


add("dataclass_subclass_nested", Holder, lambda: Holder(Child(1), {"a"}))


@dataclass(slots=True, frozen=True, kw_only=True)
class Frozen:
    a: tuple[int, ...]
    b: frozenset[str]
    p: Permission
    td: timedelta


add(
    "dataclass_frozen",
    Frozen,
    lambda: Frozen(a=(1, 2), b=frozenset("abc"), p=Permission.R | Permission.W, td=timedelta(seconds=1.5)),
)


@attrs.define
class Converted:
    x: int = attrs.field(converter=int)
    _secret: str = "s"
    tags: list[str] = attrs.Factory(list)


add("attrs", Converted, lambda: Converted("3"))


@attrs.define
class Payment:
    amount: Decimal = attrs.field(converter=lambda value: Decimal(value).quantize(Decimal("0.01")))
    made: datetime = attrs.field(init=False, factory=lambda: datetime.now(UTC))


add("attrs_initfalse", Payment, lambda: Payment("3"))


class CamelStruct(msgspec.Struct, rename="camel", omit_defaults=True):
    user_id: int
    opt: str | msgspec.UnsetType = msgspec.UNSET
    raw: bytes = b"x"


add("struct", CamelStruct, lambda: CamelStruct(1, raw=b"\xff"))


class FirstTagged(msgspec.Struct, tag=True):
    a: int


class SecondTagged(msgspec.Struct, tag=True):
    a: int


add("struct_union", list[FirstTagged | SecondTagged], lambda: [FirstTagged(1), SecondTagged(1)])


class Row(TypedDict):
    id: uuid.UUID
    n: int
    at: NotRequired[datetime]


add("typed_dict", Row, lambda: {"id": AN_ID, "n": 1})
add("typed_dict_extra", Row, lambda: {"id": AN_ID, "n": 1, "more": 2})
add("typed_dict_strid", Row, lambda: {"id": str(AN_ID), "n": 1})


class Pair(NamedTuple):
    a: int
    b: Decimal


add("named_tuple", Pair, lambda: Pair(1, Decimal(2)))
add("named_tuple_tuple", Pair, lambda: (1, Decimal(2)))
add("named_tuple_for_tuple", tuple[int, Decimal], lambda: Pair(1, Decimal(2)))


# Scalars and containers
add("decimal", Decimal, lambda: Decimal("1.10"))
add("decimal_zero_sum", Decimal, lambda: sum([]))
add("float_int", float, lambda: 0)
add("int_bool", int, lambda: True)
add("str_enum", str, lambda: Status.OK)
add("enum", Color, lambda: Color.RED)
add("enum_value", Status, lambda: "ok")
add("literal", Literal["ok", "bad"], lambda: "ok")
add("uuid_for_str", str, lambda: AN_ID)
add("str_for_uuid", uuid.UUID, lambda: str(AN_ID))
add("path_for_str", str, lambda: Path("/a"))
add("path", Path, lambda: Path("/a"))
add("dict_path", dict, lambda: {"f": Path("/a")})
add("dict_any", dict[str, Any], lambda: {"at": A_TIME, "d": Decimal(1), "s": {1}, "e": Color.RED})
add("dict_counter", dict[str, int], lambda: collections.Counter("aab"))
add("dict_ordered", dict, lambda: collections.OrderedDict(a=A_TIME))
add("dict_default", dict[int, list[str]], lambda: collections.defaultdict(list, {1: ["a"]}))
add("dict_default_plain", dict, lambda: collections.defaultdict(list, {1: ["a"]}))
add("optional_none", Order | None, lambda: None)
add("value_for_none", None, lambda: 5)
add("set_for_list", list[int], lambda: {1, 2})
add("tuple_for_list", list[int], lambda: (1, 2))
add("sequence", Sequence[int], lambda: [1, 2])
add("mapping", Mapping[str, int], lambda: {"a": 1})
add("iterable", Iterable[int], lambda: [1, 2])
add("str_or_uuid", str | uuid.UUID, lambda: "abc")
add("dict_or_list", dict | list, lambda: [1])
add("two_dataclasses", Line | Base, lambda: Base(1))
add("dataclass_or_dict", Base | dict, lambda: {"error": "x"})
add("bytes", bytes, lambda: b"\xff\0")
add("dict_bytes", dict, lambda: {"file": b"\xff\0"})
add("typed_dict_bytes", dict[str, bytes], lambda: {"file": b"\xff\0"})
add("big", list[Line], lambda: [Line("a", i, Decimal(i)) for i in range(1200)])
add("too_big", list[int], lambda: list(range(30000)))


add("iterator", Iterable[int], lambda: iter([1, 2]))
add("generator", Iterable[int], lambda: (number for number in (1, 2)))
