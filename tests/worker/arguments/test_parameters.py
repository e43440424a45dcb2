"""Parameters of handler functions, and the conversion of bodies."""

import enum
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest

from raftq.worker.arguments.parameters import BodyConverter, Parameters
from raftq.worker.delivery import Rejected

if TYPE_CHECKING:
    from fractions import Fraction

    from raftq import Delivery


class Given:
    """The part of a delivery that `Parameters` uses."""

    parts = None

    def __init__(self, body: Any) -> None:
        self.body = body


def filled(function: Callable[..., Any], body: Any) -> list[Any]:
    return Parameters(function, {}).arguments(Given(body))  # type: ignore[arg-type]


@dataclass
class Mail:
    to: str


class Order(pydantic.BaseModel):
    item: str
    price: Decimal = Decimal(0)


@dataclass
class Orders:
    all: list[Order]


class Invoice(TypedDict):
    due: int


class Color(enum.Enum):
    RED = "red"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "body", "value"),
    [
        (str, "hello", "hello"),
        (str, b"hello", "hello"),  # curl -d hello
        (int, "5", 5),
        (bytes, b"\xff", b"\xff"),
        (bytes, "task", b"task"),  # not decoded as base64
        (Any, b"{}", b"{}"),
        (object, [1], [1]),
        (None, None, None),
        (Mail, {"to": "ada"}, Mail("ada")),
        (Mail, '{"to": "ada"}', Mail("ada")),  # raftq enqueue jobs '{"to": "ada"}'
        (Mail, b'{"to": "ada"}', Mail("ada")),
        (Invoice, {"due": 1}, {"due": 1}),
        (Color, "red", Color.RED),
        (Decimal, "1.10", Decimal("1.10")),
        (UUID, "00000000-0000-0000-0000-000000000001", UUID(int=1)),
        (datetime, "2026-01-01T00:00:00Z", datetime(2026, 1, 1, tzinfo=UTC)),
        (dict[int, str], {"1": "a"}, {1: "a"}),
        (Order, {"item": "lamp", "price": "1.10"}, Order(item="lamp", price=Decimal("1.10"))),
        (Order, '{"item": "lamp"}', Order(item="lamp")),
        (list[Order], [{"item": "lamp"}], [Order(item="lamp")]),
        (Order | Mail, {"to": "ada"}, Mail("ada")),
        (Orders, {"all": [{"item": "lamp"}]}, Orders([Order(item="lamp")])),
    ],
)
def test_a_body_is_converted_into_the_type_of_the_parameter(kind: Any, body: Any, value: Any) -> None:
    def work(given: Any) -> None: ...

    work.__annotations__["given"] = kind
    assert filled(work, body) == [value]
    assert [BodyConverter(kind).mismatch(sent) for sent in (body, value)] == [None, None]


@pytest.mark.parametrize(
    ("kind", "body", "says"),
    [
        (Mail, {"two": "ada"}, "missing required field `to`"),
        (Mail, '{"two": "ada"}', "missing required field `to`"),
        (Mail, "ada", "Expected `object`, got `str`"),
        (Order, {"price": 1}, "item: Field required$"),
        (Annotated[int, msgspec.Meta(ge=0)], -1, ">= 0"),
        (str, b"\xff", "Expected `str`, got `bytes`"),
    ],
)
def test_a_body_that_does_not_fit_is_rejected(kind: Any, body: Any, says: str) -> None:
    def work(given: Any) -> None: ...

    work.__annotations__["given"] = kind
    with pytest.raises(Rejected, match=says):
        filled(work, body)
    assert re.search(says, BodyConverter(kind).mismatch(body) or "")


@dataclass
class Upload:
    path: str

    def __post_init__(self) -> None:
        if self.path == "missing":
            raise ValueError("no such file")
        if self.path == "locked":
            raise PermissionError


class Strict(pydantic.BaseModel, strict=True):
    sizes: list[int]


class Checked(pydantic.BaseModel):
    name: str

    @pydantic.field_validator("name")
    @classmethod
    def check(cls, name: str) -> str:
        raise ValueError("not in the database")


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Upload, {"path": "missing"}),
        (Upload, {"path": "locked"}),
        (Checked, {"name": "ada"}),
        (pydantic.FilePath, "/only/on/the/worker"),
        (pydantic.FilePath, "5"),  # also a number in JSON
        (pydantic.PastDatetime, "2999-01-01T00:00:00Z"),
        (Strict, {"sizes": (1, 2)}),  # arrives as a list
        (str, object()),  # the client refuses it with an error of its own
    ],
)
def test_only_what_each_worker_rejects_is_a_mismatch(kind: Any, body: Any) -> None:
    assert BodyConverter(kind).mismatch(body) is None


def test_parameters_with_defaults_are_not_filled() -> None:
    def both(delivery: Delivery, name: str, dry: bool = False) -> None: ...

    def bare(delivery, *, dry=False) -> None: ...  # type: ignore[no-untyped-def]

    given = Given("ada")
    assert Parameters(both, {}).arguments(given) == [given, "ada"]  # type: ignore[arg-type]
    assert Parameters(bare, {}).arguments(given) == [given]  # type: ignore[arg-type]


BODIES = [{"to": "ada"}, "ada", b"\xff", 5, None]


@pytest.mark.parametrize("body", BODIES)
def test_an_option_next_to_the_delivery_keeps_its_default(body: Any, caplog: pytest.LogCaptureFixture) -> None:
    class Database: ...

    here: Any = object()

    def flag(delivery: Delivery, dry_run: bool = False) -> None: ...
    def unsure(delivery: Delivery, dry_run: bool | None = None) -> None: ...
    def resource(delivery: Delivery, database: Database = here) -> None: ...
    def hidden(delivery: Delivery, price: Fraction = here) -> None: ...
    def named(delivery: Delivery, *, region: str = "eu", database: Database = here) -> None: ...
    def bare(order: Any, dry_run=True) -> None: ...  # type: ignore[no-untyped-def]

    given = Given(body)

    def arguments(function: Callable[..., Any]) -> list[Any]:
        return Parameters(function, {"Database": Database}).arguments(given)  # type: ignore[arg-type]

    assert arguments(flag) == [given, False]
    assert arguments(unsure) == [given, None]
    assert arguments(resource) == arguments(hidden) == [given, here]
    assert arguments(named) == [given]
    assert arguments(bare) == [body, True]
    assert caplog.messages == []


def test_a_body_with_a_default_next_to_the_delivery_is_filled(caplog: pytest.LogCaptureFixture) -> None:
    def order(delivery: Delivery, mail: Mail | None = None) -> None: ...
    def fields(delivery: Delivery, mail: dict[str, str] = {}) -> None: ...  # noqa: B006
    def flag(delivery: Delivery, on: bool = False) -> None: ...
    def late(mail: Mail, delivery=None) -> None: ...  # type: ignore[no-untyped-def]
    def alone(text: str = "") -> None: ...
    def text(delivery: Delivery, region: str = "eu") -> None: ...

    assert filled(order, {"to": "ada"})[1:] == [Mail("ada")]
    assert filled(fields, {"to": "ada"})[1:] == [{"to": "ada"}]
    assert filled(flag, True)[1:] == [True]
    assert filled(late, {"to": "ada"})[0] == Mail("ada")
    assert isinstance(filled(late, {"to": "ada"})[1], Given)
    assert filled(alone, "ada") == ["ada"]
    assert caplog.messages == []
    assert filled(text, "ada")[1:] == ["ada"]
    assert caplog.messages == [
        "text: the body of each message goes into 'region'. If that is an option, write `*,` before it"
    ]


def test_a_function_may_need_nothing() -> None:
    def clean() -> None: ...
    def clean_some(*, days: int = 30) -> None: ...

    assert filled(clean, None) == filled(clean_some, "all") == []


def test_local_types_are_found() -> None:
    from raftq import Worker

    @dataclass
    class Local:
        to: str

    @Worker().handler("jobs")
    def work(mail: Local) -> None: ...


def plain(function: Callable[..., Any]) -> Callable[..., Any]:
    """A decorator that hides the parameters of the function."""

    def wrapper(*given: Any, **named: Any) -> Any:
        return function(*given, **named)

    return wrapper


class Mailer:
    def send(self, to: str) -> None: ...


def two_bodies(to: str, text: str) -> None: ...
def by_keyword(*, to: str) -> None: ...
def two_deliveries(first, second) -> None: ...  # type: ignore[no-untyped-def]
def imported_for_types(amount: Fraction) -> None: ...
def no_body(lock: Parameters) -> None: ...


@pytest.mark.parametrize(
    ("function", "says"),
    [
        (
            two_bodies,
            r"two_bodies\(to, text\) cannot be a handler: nothing fills 'text'. .*a dataclass for several fields",
        ),
        (by_keyword, "nothing fills 'to'"),
        (two_deliveries, "nothing fills 'second'"),
        (imported_for_types, "Fraction is not defined at run time: import it outside of `if TYPE_CHECKING:`"),
        (no_body, "'lock': a body cannot be converted into Parameters: use a dataclass or a pydantic model"),
        (plain(two_bodies), "put @functools.wraps"),
        (
            Mailer.send,
            r"send is a method, and nothing fills its `self`: .*worker.handler\(\"queue\"\)\(the_object.send\)",
        ),
    ],
)
def test_a_parameter_that_nothing_can_fill_is_refused(function: Callable[..., Any], says: str) -> None:
    with pytest.raises(TypeError, match=says):
        Parameters(function, {})


def test_a_field_as_the_default_of_the_body_parameter_is_validated() -> None:
    def pay(cents: int = pydantic.Field(gt=0)) -> None: ...
    def store(data: bytes = pydantic.Field(max_length=3)) -> None: ...

    for function, valid, invalid in ((pay, 1, -500), (store, "abc", "abcd")):
        body = Parameters(function, {}).body
        assert body is not None
        assert (body.fits(valid), body.fits(invalid)) == (True, False)


def test_the_error_of_a_strict_model_does_not_blame_its_valid_fields() -> None:
    kind = pydantic.create_model("Visit", __config__={"strict": True}, at=(datetime, ...), guests=(int, ...))
    reason = BodyConverter(kind).mismatch({"at": "2026-12-24T18:00:00Z", "guests": "many"})
    assert reason == "guests: Input should be a valid integer"
