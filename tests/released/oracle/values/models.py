"""pydantic's models."""

import html
import ipaddress
import random
import time
import uuid
from collections.abc import Iterable
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, Generic, Optional, TypeVar

import pydantic
from pydantic import (
    Base64Bytes,
    BaseModel,
    ConfigDict,
    EmailStr,
    Field,
    HttpUrl,
    Json,
    PositiveInt,
    PrivateAttr,
    RootModel,
    SecretStr,
    computed_field,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
    v1,
)
from pydantic.alias_generators import to_camel

from tests.released.oracle.routes import add, sample
from tests.released.oracle.values.common import A_TIME, AN_ID, Color, Status


class User(BaseModel):
    id: uuid.UUID
    email: EmailStr
    url: HttpUrl | None = None
    roles: set[str] = set()
    at: datetime = A_TIME
    st: Status = Status.OK


add("model_user", User, lambda: User(id=AN_ID, email="A@Example.com", url="https://a.example"))
ROLES = ["admin", "billing", "support", "audit", "sales", "legal", "ops", "dev", "hr"]


class AccountWithRoles(BaseModel):
    name: str
    roles: set[str]
    password_hash: str = Field("", exclude=True)


add("model_excluded_set", AccountWithRoles, lambda: AccountWithRoles(name="a", roles=set(ROLES), password_hash="x"))


class AccountWithIds(BaseModel):
    name: str
    ids: set[int]
    password_hash: str = Field("", exclude=True)


# A set of constants would have another order when its module comes from a .pyc file, so this one is built from a tuple.
IDS = (7, 15, 3)
add("model_excluded_intset", AccountWithIds, lambda: AccountWithIds(name="a", ids=set(IDS), password_hash="x"))


class ExpiringToken(BaseModel):
    name: str
    token: SecretStr
    expires: datetime

    @computed_field
    @property
    def seconds_left(self) -> float:
        return (self.expires - datetime.now(UTC)).total_seconds()


add("model_secret_clock", ExpiringToken, lambda: ExpiringToken(name="a", token="x", expires=A_TIME))


class Expiring(BaseModel):
    name: str
    expires: datetime

    @computed_field
    @property
    def seconds_left(self) -> float:
        return (self.expires - datetime.now(UTC)).total_seconds()


add("model_clock", Expiring, lambda: Expiring(name="a", expires=A_TIME))


class Camel(BaseModel):
    model_config = ConfigDict(
        alias_generator=to_camel, populate_by_name=True, use_enum_values=True, str_strip_whitespace=True
    )
    first_name: str
    color: Color = Color.RED
    n: float = 0


add("model_camel", Camel, lambda: Camel(firstName="a"))


@sample(Camel)
def model_assigned_strip():
    value = Camel(firstName="a")
    value.first_name = "text from a tool\n"
    return value


@sample(User)
def model_assigned_str():
    value = User(id=AN_ID, email="a@example.com")
    value.st = "bad"
    value.url = "https://a.example"
    return value


@sample(User)
def model_copy_update():
    return User(id=AN_ID, email="a@example.com").model_copy(update={"email": "Bob@Example.COM"})


class Price(BaseModel):
    amount: float

    @field_validator("amount")
    @classmethod
    def rounded(cls, value):
        return round(value, 2)


@sample(Price)
def model_round_accumulate():
    value = Price(amount=0.1)
    value.amount += 0.2
    return value


class Money(BaseModel):
    total: Decimal = Decimal(0)

    @field_serializer("total")
    def serialize(self, value):
        return float(value)


add("model_decimal_float", Money, lambda: Money(total=Decimal("19.99")))
add("model_decimal_third", Money, lambda: Money(total=Decimal(1) / 3))


class SloppyDefaults(BaseModel):
    total: Decimal = 0
    avg: float = 0


add("model_default_int", SloppyDefaults, lambda: SloppyDefaults())


@sample(SloppyDefaults)
def model_assign_float_to_decimal():
    value = SloppyDefaults()
    value.total = 19.99
    return value


@sample(SloppyDefaults)
def model_assign_decimal_to_float():
    value = SloppyDefaults()
    value.avg = Decimal("19.99")
    return value


class Touched(BaseModel):
    n: int
    updated_at: datetime | None = None

    @model_validator(mode="after")
    def touch(self):
        self.updated_at = datetime.now(UTC)
        return self


add("model_touch", Touched, lambda: Touched(n=1))


class Cell(BaseModel):
    value: str | int | float | Decimal | datetime | date | None


add("model_cell_datetime", Cell, lambda: Cell(value=A_TIME))
add("model_cell_decimal", Cell, lambda: Cell(value=Decimal("1.50")))


class FloatOrDecimal(BaseModel):
    value: float | Decimal


add("model_float_or_decimal", FloatOrDecimal, lambda: FloatOrDecimal(value=Decimal("1.50")))


class DateOrDatetime(BaseModel):
    start: date | datetime


add("model_date_or_datetime_midnight", DateOrDatetime, lambda: DateOrDatetime(start=datetime(2026, 3, 1)))
add("model_date_or_datetime_noon", DateOrDatetime, lambda: DateOrDatetime(start=datetime(2026, 3, 1, 12)))


class DatetimeOrDate(BaseModel):
    start: datetime | date


add("model_datetime_or_date", DatetimeOrDate, lambda: DatetimeOrDate(start=date(2026, 3, 1)))


class Score(BaseModel):
    score: float
    opt: float | None = None


add("model_nan", Score, lambda: Score(score=1, opt=float("nan")))
add("model_inf", Score, lambda: Score(score=float("inf")))
Item = TypeVar("Item")


class Page(BaseModel, Generic[Item]):
    items: list[Item]
    total: int


add("model_generic", Page[Price], lambda: Page[Price](items=[Price(amount=1)], total=1))
add("model_generic_bare", Page[Price], lambda: Page(items=[Price(amount=1)], total=1))
add("model_generic_without_parameter", Page, lambda: Page(items=[Price(amount=1)], total=1))


class Success(BaseModel):
    id: int
    data: dict | None = None


class Failure(BaseModel):
    id: int
    error: str


add("model_union_second", Success | Failure, lambda: Failure(id=1, error="x"))
add("model_union_first", Success | Failure, lambda: Success(id=1))


class Person(BaseModel):
    id: int
    name: str


class PersonWithBio(Person):
    bio: str | None = None


add("model_base_or_detail", Person | PersonWithBio, lambda: PersonWithBio(id=1, name="a"))
add("model_detail_or_base", PersonWithBio | Person, lambda: Person(id=1, name="a"))
add("model_subclass", Person, lambda: PersonWithBio(id=1, name="a", bio="b"))
add("model_dict_for_model", Person, lambda: {"id": 1, "name": "a"})
add("model_for_dict", dict, lambda: Person(id=1, name="a"))
add("model_or_dict", Person | dict, lambda: {"id": 1, "name": "a"})
add("model_dict_or_model", dict | Person, lambda: Person(id=1, name="a"))
add("model_dictany_or_model", dict[str, Any] | Person, lambda: Person(id=1, name="a"))


class Envelope(BaseModel):
    status: str
    data: Person | dict | None = None


add("model_envelope_model", Envelope, lambda: Envelope(status="ok", data=Person(id=1, name="a")))


class AnyEnvelope(BaseModel):
    status: str
    data: Any = None


add("model_envelope_any", AnyEnvelope, lambda: AnyEnvelope(status="ok", data=Person(id=1, name="a")))
add("model_basemodel", BaseModel, lambda: Person(id=1, name="a"))


class WithPrivate(BaseModel):
    a: int
    _created_at: float = PrivateAttr(default_factory=time.time)


add("model_private", WithPrivate, lambda: WithPrivate(a=1))


class WithBytes(BaseModel):
    data: bytes


add("model_bytes", WithBytes, lambda: WithBytes(data=b"abc"))


class WithBase64(BaseModel):
    data: Base64Bytes


add("model_base64", WithBase64, lambda: WithBase64(data=b"/wA="))


class Base64BothWays(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    data: bytes


add("model_base64_both_ways", Base64BothWays, lambda: Base64BothWays(data=b"\xff\0a"))


class Base64OneWay(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64")
    data: bytes


add("model_base64_one_way", Base64OneWay, lambda: Base64OneWay(data=b"\xff\0a"))


class FormattedTime(BaseModel):
    at: datetime

    @field_serializer("at")
    def serialize(self, value):
        return value.strftime("%Y-%m-%d %H:%M:%S")


add("model_strftime", FormattedTime, lambda: FormattedTime(at=datetime(2026, 1, 1, 1, 1, 1, 5)))


class Milliseconds(BaseModel):
    at: datetime

    @field_serializer("at")
    def serialize(self, value):
        return int(value.timestamp() * 1000)


add("model_millis", Milliseconds, lambda: Milliseconds(at=datetime(2026, 1, 1, 1, 1, 1, 5)))


class People(RootModel[list[Person]]):
    pass


add("model_root", People, lambda: People([Person(id=1, name="a")]))


class WithJson(BaseModel):
    cfg: Json[dict]


add("model_json", WithJson, lambda: WithJson(cfg='{"a":1}'))


class Strict(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True, extra="forbid")
    at: datetime
    t: tuple[int, int]
    ip: ipaddress.IPv4Address


add("model_strict", Strict, lambda: Strict(at=A_TIME, t=(1, 2), ip=ipaddress.IPv4Address("10.0.0.1")))


class BlanksAsNone(BaseModel):
    name: str
    child: Optional["Tagged"] = None

    @model_validator(mode="before")
    @classmethod
    def replace_blanks(cls, data):
        return (
            {key: (None if value == "" else value) for key, value in data.items()} if isinstance(data, dict) else data
        )


class Tagged(BaseModel):
    x: int

    @model_serializer(mode="wrap")
    def serialize(self, handler):
        return {**handler(self), "type": type(self).__name__}


BlanksAsNone.model_rebuild()
add("model_before", BlanksAsNone, lambda: BlanksAsNone(name="a"))
add("model_before_tagged_child", BlanksAsNone, lambda: BlanksAsNone(name="a", child=Tagged(x=1)))
add("model_tagged", Tagged, lambda: Tagged(x=1))


class SerializationAlias(BaseModel):
    model_config = ConfigDict(serialize_by_alias=True)
    user_id: int = Field(0, serialization_alias="userId")


add("model_serialization_alias", SerializationAlias, lambda: SerializationAlias(user_id=5))


class Escaped(BaseModel):
    title: str

    @field_validator("title")
    @classmethod
    def escape(cls, value):
        return html.escape(value)


add("model_escape", Escaped, lambda: Escaped(title="a & b"))


@pydantic.dataclasses.dataclass
class PydanticDataclass:
    n: PositiveInt
    at: datetime


add("pydantic_dataclass", PydanticDataclass, lambda: PydanticDataclass(1, A_TIME))


class Deduplicated(BaseModel):
    tags: list[str]

    @field_validator("tags")
    @classmethod
    def deduplicate(cls, value):
        return list(set(value))


add("model_dedup_list", Deduplicated, lambda: Deduplicated(tags=ROLES))


class OldModel(v1.BaseModel):
    a: int


add("model_v1", OldModel, lambda: OldModel(a=1))


@sample(list[AccountWithIds])
def model_excluded_many_sets():
    """The order of some of these sets changes when they are rebuilt."""
    sets = [set(random.Random(seed).sample(range(10_000), 10)) for seed in range(20)]
    return [AccountWithIds(name="a", ids=ids, password_hash="x") for ids in sets]


class WithIterable(BaseModel):
    numbers: Iterable[int]


class WithOptionalIterable(BaseModel):
    numbers: Iterable[int] | None


add("model_iterable", WithIterable, lambda: WithIterable(numbers=[1, 2]))
add("model_iterable_unused", WithOptionalIterable, lambda: WithOptionalIterable(numbers=None))
