"""A handler receives the body, result or progress that was sent, or the sender gets an error."""

import asyncio
import enum
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, NamedTuple, TypeVar
from unittest.mock import Mock
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, SecretStr
from pydantic.alias_generators import to_camel

from raftq import AsyncClient, Delivery, NextMessage, Worker
from raftq.client.encoding.codec import MARK
from raftq.client.values import losses
from raftq.client.values.reading import result_reader
from raftq.client.values.writing import encode_hook
from raftq.worker.arguments.parameters import BodyConverter
from tests.client.fake_nodes import Node
from tests.worker import pydantic_features
from tests.worker.arguments.helpers import Salted
from tests.worker.pydantic_features import FIELDS, FRAGILE_FIELDS, MODELS

pytestmark = pytest.mark.sweep


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    table_name: str
    dry_run: bool = False


class WritesAliases(Camel):
    model_config = ConfigDict(serialize_by_alias=True, extra="forbid")


class Strict(BaseModel, strict=True):
    day: date
    color: Color
    size: tuple[int, int]


class Reversible(BaseModel):
    tags: Annotated[
        list[int],
        pydantic.PlainSerializer(lambda tags: " ".join(map(str, tags))),
        pydantic.BeforeValidator(lambda tags: tags.split() if isinstance(tags, str) else tags),
    ]


@dataclass
class Plain:
    data: bytes
    price: Decimal
    counts: dict[int, str]
    text: str = "default"


class Renamed(msgspec.Struct, rename="camel", omit_defaults=True):
    order_id: UUID
    sent_at: datetime
    dry_run: bool = False


@dataclass
class Nested:
    requests: list[Camel]


class Excluded(BaseModel):
    tenant: int = Field(default=0, exclude=True)


class Masked(BaseModel):
    password: SecretStr


class Rounded(BaseModel):
    price: Annotated[float, pydantic.PlainSerializer(round)]


class OtherName(BaseModel, serialize_by_alias=True):
    dry_run: bool = Field(default=False, serialization_alias="dry")


class Charge(BaseModel):
    cents: int


class Refund(BaseModel):
    cents: int


class Payment(BaseModel):
    step: Charge | Refund


NUMBERS = st.integers(-(2**63), 2**63 - 1)
MARKERS = [MARK, f"{MARK}abcd", f"{MARK}00ff", f"{MARK} hello", "\0", "null", '{"a": 1}', "task", "**********"]
TEXTS = st.text('a="\\\n\0é😀', max_size=8) | st.sampled_from(MARKERS)
BYTES = st.binary(max_size=8) | st.sampled_from(MARKERS).map(str.encode)
CAMELS = st.builds(Camel, tableName=TEXTS, dryRun=st.booleans())
#: Type -> its values. All of them arrive.
INTACT: dict[Any, st.SearchStrategy[Any]] = {
    Camel: CAMELS,
    WritesAliases: st.builds(WritesAliases, tableName=TEXTS, dryRun=st.booleans()),
    Strict: st.builds(Strict, size=st.tuples(NUMBERS, NUMBERS)),
    Reversible: st.builds(Reversible, tags=st.lists(NUMBERS, max_size=3)),
    Plain: st.builds(
        Plain, BYTES, st.decimals(-99, 99, places=2), st.dictionaries(NUMBERS, TEXTS, max_size=2), text=TEXTS
    ),
    Renamed: st.builds(Renamed, st.uuids(), st.datetimes(timezones=st.just(UTC)), dry_run=st.booleans()),
    Nested: st.builds(Nested, st.lists(CAMELS, max_size=2)),
    pydantic.PositiveInt: st.integers(1, 9),
    pydantic_features.Upload: st.builds(pydantic_features.Upload, fileName=st.just("a"), data=BYTES),
    dict[str, str]: st.dictionaries(TEXTS | st.sampled_from(["body", "results", "reason"]), TEXTS, max_size=2),
}
#: JSON changes some values of these types, or the values look as if a codec had encoded them.
FRAGILE: dict[Any, st.SearchStrategy[Any]] = {
    Excluded: st.builds(Excluded, tenant=st.integers(0, 1)),
    Masked: st.builds(Masked, password=TEXTS),
    Rounded: st.builds(Rounded, price=st.sampled_from([1.0, 1.5])),
    OtherName: st.builds(OtherName, dry_run=st.booleans()),
    Payment: st.builds(Payment, step=st.builds(Charge, cents=NUMBERS) | st.builds(Refund, cents=NUMBERS)),
    str: TEXTS,
    bytes: BYTES,
}


def is_lost(value: Any, *, has_codec: bool, is_result: bool) -> bool:
    match value:
        case Excluded():
            return value.tenant != 0
        case Masked():
            return value.password.get_secret_value() not in ("", "**********")
        case Rounded():
            return value.price == 1.5
        case OtherName():
            return value.dry_run
        case Payment():
            return isinstance(value.step, Refund)
        case str():
            return not has_codec and value in MARKERS[1:3]
        case bytes():
            return not has_codec and not is_result and value.startswith(MARK.encode())
    return False


@pytest.fixture(params=[None, Salted()], ids=["plain", "codec"])
def codec(node: Node, request: pytest.FixtureRequest) -> Any:
    return request.param


def examples(values: st.SearchStrategy[Any]) -> list[Any]:
    """Draw the values first, so that one run of a worker handles all of them."""
    drawn = []

    @settings(max_examples=12, database=None, deadline=None, suppress_health_check=list(HealthCheck))
    @given(values)
    def draw(value: Any) -> None:
        drawn.append(value)

    draw()
    return drawn


class RoundTrips:
    """Sends values of one type as bodies, as results for a next step, as stored results and as progress."""

    def __init__(self, worker: Worker, name: str, kind: Any, values: list[Any]) -> None:
        self.kind, self.values = kind, values
        self.bodies: dict[int, Any] = {}
        self.results: dict[int, Any] = {}
        self.progress: dict[int, Any] = {}

        @worker.handler("bodies", kind=name)
        async def take_body(body: kind, delivery: Delivery) -> None:
            self.bodies[int(delivery.attributes["index"])] = body

        @worker.handler("first", kind=name, result_seconds=600)
        async def first(index: int, delivery: Delivery) -> kind:
            if delivery.deliveries == 1:
                await delivery.report(values[index])
                await delivery.release()
            else:
                self.progress[index] = delivery.progress
            return values[index]

        @worker.handler("next", kind=name)
        async def take_result(body: kind, delivery: Delivery) -> None:
            self.results[int(delivery.attributes["index"])] = body

        self.take_body, self.first, self.take_result = take_body, first, take_result
        self.refused: set[int] = set()
        self.ids: dict[int, str] = {}

    async def send(self, index: int) -> None:
        try:
            await self.take_body.enqueue(self.values[index], attributes={"index": index})
        except TypeError:
            self.refused.add(index)
        then = self.take_result.with_result(attributes={"index": index})
        self.ids[index] = (await self.first.enqueue(index, then=then)).id


@pytest.mark.slow
async def test_values_arrive_intact_and_only_those_that_cannot_are_refused(node: Node, codec: Any) -> None:
    async with AsyncClient(node.url, codec=codec) as client:
        worker, trips = Worker(client, dead_letter_queue="dead", concurrency=50), []
        for number, (kind, values) in enumerate((INTACT | FRAGILE).items()):
            markers = {str: MARKERS, bytes: [text.encode() for text in MARKERS]}.get(kind, [])
            trips.append(RoundTrips(worker, f"type{number}", kind, [*examples(values), *markers]))
        await asyncio.gather(*[trip.send(index) for trip in trips for index in range(len(trip.values))])
        await worker.run(until_empty=True)
        failures = 0
        for trip in trips:
            sent, has_codec = dict(enumerate(trip.values)), codec is not None
            bodies = {at: one for at, one in sent.items() if not is_lost(one, has_codec=has_codec, is_result=False)}
            results = {at: one for at, one in sent.items() if not is_lost(one, has_codec=has_codec, is_result=True)}
            assert (trip.bodies, trip.refused) == (bodies, sent.keys() - bodies.keys())
            assert trip.results == results
            assert await trip.first.results([trip.ids[at] for at in results]) == list(results.values())
            assert {at: result_reader(trip.kind)(trip.progress[at]) for at in results} == results
            failures += len(sent) - len(results)
        assert (await client.stats("dead"))["ready"] == failures > 0


@pytest.mark.parametrize("name", [*FIELDS, *FRAGILE_FIELDS, *MODELS])
def test_a_handler_gets_what_pydantic_would_return_and_nothing_that_it_forbids(name: str) -> None:
    features = [MODELS[name]] if name in MODELS else pydantic_features.variants((FIELDS | FRAGILE_FIELDS)[name])
    for kind, valid, invalid in features:
        converter, adapter = BodyConverter(kind), pydantic.TypeAdapter(kind)
        assert not converter.fits(invalid), kind
        for value in map(adapter.validate_python, examples(valid)):
            try:
                body = value if isinstance(value, bytes) else msgspec.to_builtins(value, enc_hook=encode_hook)
                is_refused = converter.mismatch(value) is not None
            except TypeError:
                is_refused = True
            if is_refused:
                assert name in FRAGILE_FIELDS, value
            elif isinstance(body, bytes):  # a binary body is the input of the validators
                assert converter(Mock(body=body)) == adapter.validate_python(body)
            else:
                assert converter(Mock(body=msgspec.json.decode(msgspec.json.encode(body)))) == value


def test_a_pydantic_dataclass_gets_its_defaults_and_the_results_of_its_validators() -> None:
    refund = BodyConverter(pydantic_features.Refund)(Mock(body={"email": "Ada@Example.org"}))
    assert vars(refund) == {"email": "ada@example.org", "cents": 100, "notes": []}


def test_the_constraints_of_msgspec_apply_next_to_those_of_pydantic() -> None:
    converter = BodyConverter(tuple[pydantic.PositiveInt, Annotated[int, msgspec.Meta(gt=0)]])
    assert [converter.fits(body) for body in ([1, 1], [0, 1], [1, 0])] == [True, False, False]


def test_a_pydantic_constraint_in_a_struct_is_reported_as_ignored(caplog: pytest.LogCaptureFixture) -> None:
    assert BodyConverter(msgspec.defstruct("Order", [("cents", pydantic.PositiveInt)])).fits({"cents": 1})
    assert "pydantic cannot validate Order" in caplog.text


T = TypeVar("T")


@dataclass
class Envelope(Generic[T]):
    version: pydantic.PositiveInt
    content: T
    copies: list[T]


@pydantic.dataclasses.dataclass(config=ConfigDict(strict=True))
class StrictUpload:
    day: date
    data: bytes


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Envelope[bytes], Envelope(1, b"\xff", [b"\xfe"])),
        (Envelope[float | Decimal], Envelope(1, Decimal("1.10"), [1.5])),
        (StrictUpload, StrictUpload(date(2026, 1, 2), b"\xff")),
    ],
)
def test_bytes_and_decimals_arrive_unchanged_next_to_pydantic_rules(kind: Any, value: Any) -> None:
    body = msgspec.json.decode(msgspec.json.encode(value))
    assert repr(BodyConverter(kind)(Mock(body=body))) == repr(value)


def test_a_dataclass_of_pydantic_1_is_converted() -> None:
    from pydantic.v1 import dataclasses

    @dataclasses.dataclass
    class Order:
        cents: int

    assert BodyConverter(Order)(Mock(body={"cents": 1})) == Order(1)


def test_a_type_that_pydantic_refuses_is_still_converted_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert BodyConverter(Annotated[str, Field(pattern="(?!a)b")])(Mock(body="b")) == "b"  # it has no look-ahead
    assert "pydantic cannot validate" in caplog.text
    assert "look-ahead" in caplog.text


async def test_a_model_is_written_with_field_names_and_also_read_with_aliases(client: AsyncClient) -> None:
    worker, received = Worker(client), list[Camel]()

    @worker.handler("clean")
    async def clean(request: Camel) -> None:
        received.append(request)

    request = Camel.model_validate({"tableName": "orders", "dryRun": True})
    await clean.enqueue(request)
    assert (await client.peek("clean")).messages[0].body == {"table_name": "orders", "dry_run": True}
    await client.queue("clean").enqueue({"tableName": "orders", "dryRun": True})
    await worker.run(until_empty=True)
    assert received == [request, request]


def test_a_refusal_names_the_field_but_not_the_secret_also_with_a_middleware() -> None:
    worker = Worker()

    @worker.middleware
    async def timed(_delivery: Delivery, proceed: Any) -> None:
        await proceed()

    @worker.handler("logins")
    def log_in(logins: list[Masked]) -> None: ...

    with pytest.raises(TypeError, match=r"`body\[\].password` would arrive with another value") as refusal:
        log_in.message([Masked(password=SecretStr("hunter2"))])
    assert "hunter2" not in str(refusal.value)


class LargeCharge(Charge):
    approver: str


class Untyped(BaseModel):
    details: dict[str, Any]
    _cache: object = pydantic.PrivateAttr(default_factory=object)


@dataclass
class Stamped:
    at: datetime
    token: str = field(init=False, compare=False)

    def __post_init__(self) -> None:
        self.token = os.urandom(8).hex()


class Painted(BaseModel):
    model_config = ConfigDict(use_enum_values=True)
    color: Color = Color.RED


class Point(NamedTuple):
    x: int
    day: date


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Charge, LargeCharge(cents=1, approver="ada")),
        (Charge, Refund(cents=1)),
        (Masked, {"password": "hunter2"}),
        (dict[str, Any], {"id": UUID(int=1), "sizes": (1, 2), "by_number": {1: 2}}),
        (Untyped, Untyped(details={"day": date(2026, 1, 1), "by_number": {1: 2}})),
        (Stamped, Stamped(datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")))),
        (Annotated[str, pydantic.AfterValidator(str.lower)] | Charge, "ADA"),
        (list[Point], [(1, "2026-01-01")]),
        (Decimal, "1.10"),
        (Painted, Painted()),
    ],
)
def test_a_conversion_that_the_handler_asks_for_is_not_refused(kind: Any, body: Any) -> None:
    assert BodyConverter(kind).mismatch(body) is None


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Charge | Refund, Refund(cents=1)),
        (dict[str, Excluded], {"a": Excluded(tenant=1)}),
        (tuple[int, Excluded | None], (1, Excluded(tenant=1))),
        (Payment, {"step": Refund(cents=1)}),
        (dict, Masked(password=SecretStr("hunter2"))),
    ],
)
def test_a_changed_value_is_found_inside_containers_and_unions(kind: Any, body: Any) -> None:
    assert "would arrive" in (BodyConverter(kind).mismatch(body) or "")


@pytest.mark.parametrize("result", ["x" * 70_000, object(), float("nan")], ids=["large", "object", "nan"])
async def test_a_needed_result_that_cannot_be_stored_rejects_the_message(node: Node, codec: Any, result: Any) -> None:
    async with AsyncClient(node.url, codec=codec) as client:
        worker, received = Worker(client, dead_letter_queue="dead"), list[Any]()

        @worker.handler("searches")
        async def search() -> Any:
            return result

        @worker.handler("mails")
        async def mail(found: Any) -> None:
            received.append(found)

        await search.enqueue(then=mail.with_result())
        async with client.batch("all", then=mail.message("done")) as batch:
            await search.enqueue(batch=batch)
        await worker.run(until_empty=True)
        letters = (await client.peek("dead")).messages
        assert received == []
        assert ["cannot be stored" in one.dead_letter.reason for one in letters if one.dead_letter] == [True, True]


async def test_text_in_a_chain_is_not_decoded_as_base64_unless_it_is_a_result(node: Node, client: AsyncClient) -> None:
    worker, received = Worker(client), list[bytes]()

    @worker.handler("files")
    async def store(data: bytes) -> None:
        received.append(data)

    await store.enqueue(b"first", then=NextMessage(queue="files", body="task"))
    await worker.run(until_empty=True)
    assert received == [b"first", b"task"]


@pytest.mark.parametrize("method", ["ack", "transact"])
async def test_a_value_returned_after_the_ack_is_reported_as_missing(
    node: Node, client: AsyncClient, caplog: pytest.LogCaptureFixture, method: str
) -> None:
    worker = Worker(client)

    @worker.handler("sums", result_seconds=600)
    async def add(result: int | None, delivery: Delivery) -> int:
        await (delivery.ack(result=result) if method == "ack" else delivery.transact([], result=result))
        return 7

    late, passed = await add.enqueue(None), await add.enqueue(7)
    await worker.run(until_empty=True)
    [error] = [text for text in caplog.messages if "pass result=" in text]
    assert late.id in error
    assert await add.result(passed.id) == 7
    with pytest.raises(msgspec.ValidationError, match="acked without a result"):
        await add.result(late.id)


def test_only_the_values_that_changed_are_compared_with_their_types(monkeypatch: pytest.MonkeyPatch) -> None:
    compare = Mock(wraps=losses._is_loss)
    monkeypatch.setattr(losses, "_is_loss", compare)
    body = {"day": date(2026, 1, 1), "rows": [{"number": number} for number in range(1000)]}
    assert BodyConverter(Mapping[str, Any]).mismatch(body) is None
    assert compare.call_count == 1


@pytest.mark.parametrize("kind", [list, list[dict], list[dict[str, Any]] | None])
def test_untyped_rows_with_dates_are_not_compared_one_by_one(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    compare = Mock(wraps=losses.changes)
    monkeypatch.setattr(losses, "changes", compare)
    rows: list[Any] = [{"id": number, "day": date(2030, 1, 1)} for number in range(100)]
    assert BodyConverter(kind).mismatch(rows) is None
    assert compare.call_count == 0
    assert "`body[][...]` has the type float, but would arrive as NoneType" in str(
        BodyConverter(kind).mismatch([*rows, {"price": float("nan")}])
    )
