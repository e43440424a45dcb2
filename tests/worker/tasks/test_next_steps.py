"""A result is read with the types of the tasks that get it, before it is stored."""

import asyncio
import hashlib
import zlib
from base64 import b64decode, b64encode
from dataclasses import dataclass
from datetime import UTC, date, time
from decimal import Decimal
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Worker
from raftq.client.values import check
from raftq.testing import Recorder
from raftq.worker.tasks import signature
from tests.worker.helpers import at_work
from tests.worker.memory_worker import drain, with_memory_node

READERS = "raftq_result_for"
FULL = {"name": "Ada", "email": None, "plan": "free"}


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None
    plan: str = "free"


class Approved(pydantic.BaseModel):
    order: int


class Declined(pydantic.BaseModel):
    order: int


class Refunded(Approved):
    pass


class Scraped(pydantic.BaseModel):
    email: str
    price: str
    day: str


class Clean(pydantic.BaseModel, str_to_lower=True, str_strip_whitespace=True):
    email: str
    price: Decimal
    day: date


@dataclass
class Order:
    order: int
    language: str = "en"


class Chain:
    """A task that returns `value`, and a next step for each of the types."""

    def __init__(self, value, *types, returns=Any, worker=None, **options):
        self.worker = worker or Worker()
        self.got = []

        async def give():
            return value

        give.__annotations__["return"] = returns
        self.give = self.worker.task(name="give", **options)(give)
        self.steps = [self.step(kind, f"take{number}").with_result() for number, kind in enumerate(types)]

    def step(self, kind, name, worker=None, **options):
        async def take(value):
            self.got.append(value)

        take.__annotations__["value"] = kind
        return (worker or self.worker).task(name=name, **options)(take)

    def run(self, **options):
        """Return what the steps have got."""
        with Recorder() as recorder:
            self.give.using(then=self.steps, **options).enqueue()
            recorder.work(self.worker, follow_failures=True)
        return self.got


@pytest.fixture(autouse=True)
def _fresh_warnings(monkeypatch):
    monkeypatch.setattr(check._log, "_warned", set())


@pytest.mark.sweep
@settings(max_examples=20, deadline=None)
@given(st.fixed_dictionaries({}, optional=dict.fromkeys(FULL, st.sampled_from(["free", "Ada"]))), st.booleans())
def test_a_partial_update_arrives_with_exactly_the_fields_that_were_set(fields, is_in_list):
    patch = Patch(**fields)
    [got] = Chain([patch], list[Patch]).run()[0] if is_in_list else Chain(patch, Patch).run()
    assert (got, got.model_dump(exclude_unset=True)) == (patch, fields)


CLASSES = st.sampled_from([Approved, Declined, Refunded])


@pytest.mark.sweep
@settings(max_examples=25, deadline=None)
@given(returned=CLASSES, other=CLASSES, is_first=st.booleans())
def test_a_step_that_declares_the_class_of_a_result_never_gets_another(returned, other, is_first):
    union = returned | other if is_first else other | returned
    got = Chain(returned(order=7), union).run()
    assert list(map(type, got)) in ([returned], [])
    assert got or not is_first


@with_memory_node
async def test_a_result_that_would_change_is_a_dead_letter_and_no_step_runs(client):
    chain = Chain({"a": [Declined(order=7)]}, dict, dict[str, list[Approved | Declined]], worker=Worker(client))
    await chain.give.using(then=chain.steps).aenqueue()
    await drain(chain.worker)

    [letter] = [each async for each in client.find("raftq.tasks.dead")]
    assert "`result[...][]` has the type Declined, but would arrive as Approved" in letter.dead_letter.reason
    assert (chain.got, letter.attributes["kind"]) == ([], "give")


@with_memory_node
async def test_the_part_of_a_batch_is_checked_and_keeps_all_its_fields(client):
    patching = Chain(Patch(name="Ada"), Patch, worker=Worker(client))
    declining = Chain(Declined(order=7), Approved | Declined, worker=Worker(client, task_queue="other"))
    async with client.batch("orders") as batch:
        for chain in patching, declining:
            await chain.give.using(then=chain.steps, batch=batch).aenqueue()
    await drain(patching.worker)
    await drain(declining.worker)

    assert [patch.model_fields_set for patch in patching.got] == [set(FULL)]
    assert declining.got == []


def test_a_later_step_of_a_chain_is_checked_too():
    chain = Chain(Declined(order=7), Approved | Declined)
    with Recorder() as recorder:
        chain.step(int, "first").using(then=chain.give.using(then=chain.steps).message()).enqueue(1)
        recorder.work(chain.worker, follow_failures=True)
    assert chain.got == [1]


def test_a_cured_result_gets_no_warning(caplog):
    assert Chain(Patch(name="Ada"), Patch, Patch | None).run() == [Patch(name="Ada")] * 2
    assert not caplog.messages


def test_a_step_without_the_class_gets_all_fields_with_a_warning(caplog):
    assert FULL in Chain(Patch(name="Ada"), Patch, dict).run()
    assert "model_dump(exclude_unset=True)" in caplog.text


def test_a_kept_result_has_all_fields():
    chain = Chain(Patch(name="Ada"), Patch, result_seconds=60)
    with Recorder(run=chain.worker):
        assert chain.give.using(then=chain.steps).enqueue().result() == FULL


@pytest.mark.sweep
@pytest.mark.parametrize("reader", ["handler", "task of another worker", "namesake in another queue"])
@with_memory_node
async def test_a_reader_that_the_worker_does_not_know_gets_all_fields(client, reader):
    chain = Chain(Patch(name="Ada"), Patch, worker=Worker(client))
    other = Worker(client, task_queue="other")
    if reader == "handler":
        step = other.handler("other")(lambda delivery: None)
    else:
        step = chain.step(dict, "take0" if "namesake" in reader else "foreign", other)
    await chain.give.using(then=[*chain.steps, step.with_result()]).aenqueue()
    await drain(chain.worker)

    assert [message.body async for message in client.find("other")] == [FULL]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "kind", "wanted"),
    [
        (
            Scraped(email=" Ada@a", price="1.10", day="2027-01-04"),
            Clean,
            Clean(email="ada@a", price="1.10", day="2027-01-04"),
        ),
        (Declined(order=7), Order, Order(7)),
        (Approved(order=7), Refunded, Refunded(order=7)),
        (Declined(order=7), Approved, Approved(order=7)),
        ({"order": 7}, Approved | Declined, Approved(order=7)),
        (Declined(order=7), Any, {"order": 7}),
    ],
)
def test_a_step_may_convert_a_result_into_another_type(value, kind, wanted):
    assert Chain(value, kind).run() == [wanted]


@with_memory_node
async def test_a_result_that_does_not_fit_its_step_is_stored_for_another_release(client):
    chain = Chain(Declined(order=7), Clean, worker=Worker(client))
    await chain.give.using(
        then=chain.step(Clean, "later", queue="later").using(delay_seconds=3600).with_result()
    ).aenqueue()
    async with at_work(chain.worker):
        await asyncio.sleep(2)
    assert [message.body async for message in client.find("later")] == [{"order": 7}]


def test_an_error_callback_is_no_reader_of_the_result():
    chain = Chain(Declined(order=7), Declined)
    chain.steps.append(chain.step(Approved | Declined | None, "apologize").using(when="failed").with_result())
    assert chain.run() == [Declined(order=7)]


def test_the_check_runs_no_lazy_import_of_a_step(monkeypatch):
    monkeypatch.setattr(signature, "has_pending_import", lambda _: True)
    assert signature.TaskSignature("take", lambda value: None, {}).type_for_result("value") is None


def test_the_readers_are_named_only_if_there_are_any_and_there_is_room():
    chain = Chain(None, Patch)
    full = {f"a{number}": 1 for number in range(62)}
    named = chain.give.using(then=chain.steps).message().attributes

    assert named[READERS] == "raftq.tasks/take0/value"
    assert READERS not in chain.give.using(then=chain.steps, attributes=full).message().attributes
    assert READERS not in chain.give.using(then=chain.give.message(), attributes=named).message().attributes


@pytest.mark.parametrize("zone", [None, UTC])
def test_a_time_without_a_named_zone_reaches_the_next_step(zone):
    assert Chain(time(9, tzinfo=zone), time).run() == [time(9, tzinfo=zone)]


def test_a_time_never_reaches_a_step_for_times_without_its_zone():
    nine = time(9, tzinfo=ZoneInfo("Europe/Berlin"))
    assert Chain(nine, time).run() == []
    assert Chain({"at": [nine]}, dict[str, list[time]]).run() == []
    assert Chain(nine, str).run() == ["09:00:00"]


class Address(pydantic.BaseModel):
    city: str | None = None


class Account(pydantic.BaseModel):
    id: int
    age: int = pydantic.Field(None, gt=0)
    address: Address = pydantic.Field(default_factory=Address)


def test_a_default_that_its_field_would_refuse_or_that_is_a_model_stays_unset():
    [account] = Chain(Account(id=1), Account).run()
    assert account.model_dump(exclude_unset=True) == {"id": 1}
    assert account.address.model_fields_set == set()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "kind", "expected"),
    [
        (b"ada", bytes, b"ada"),
        ({"name": b"ada"}, dict[str, bytes], {"name": b"ada"}),
        ({b"name": b"ada"}, dict[bytes, bytes], {b"name": b"ada"}),
        ({"name": b"ada"}, dict[str, Any], {"name": "YWRh"}),
        (b"ada", Any, "YWRh"),
        ("ada", str, "ada"),
    ],
)
def test_bytes_reach_a_step_that_declares_bytes_or_takes_plain_json(value, kind, expected):
    assert Chain(value, kind).run() == [expected]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (b"ada", str),
        (b"ada", str | None),
        ([b"ada"], list[str]),
        ({b"name": b"ada"}, dict[str, str]),
        ({"order": 7, "language": b"en"}, Order),
        ({"city": b"Ulm"}, Address),
    ],
)
@with_memory_node
async def test_bytes_never_reach_a_step_as_base64_where_it_declares_text(client, value, kind):
    chain = Chain(value, kind, worker=Worker(client))
    await chain.give.using(then=chain.steps).aenqueue()
    await drain(chain.worker)

    [letter] = [each async for each in client.find("raftq.tasks.dead")]
    assert "JSON has bytes as text, such as base64" in letter.dead_letter.reason
    assert chain.got == []


class ModelWithBytes(pydantic.BaseModel):
    name: bytes


class ModelWithBase64(pydantic.BaseModel):
    name: pydantic.Base64Bytes


class BinaryModel(pydantic.BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    name: bytes


class HexModel(pydantic.BaseModel, ser_json_bytes="hex", val_json_bytes="hex"):
    name: bytes


@dataclass
class RecordWithBytes:
    name: bytes


class AliasedModel(pydantic.BaseModel):
    name: bytes = pydantic.Field(alias="Name")


class ExcludingModel(pydantic.BaseModel):
    name: bytes = pydantic.Field(exclude=True)


@dataclass
class RecordWithDefault:
    name: bytes = b""


class RenamedStruct(msgspec.Struct, rename={"title": "name"}):
    title: bytes


@dataclass
class Mail:
    raw: bytes
    parts: list[ModelWithBytes]


@dataclass
class RecordWithBytesAndModel:
    name: bytes
    address: Address | None = None


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (ModelWithBytes(name=b"adam"), ModelWithBytes),
        (RecordWithBytes(b"adam"), RecordWithBytes),
        ({"name": b"adam"}, RecordWithBytes),
        ({"name": b"adam"}, ModelWithBase64),
        (ModelWithBase64(name=b"YWRhbQ=="), RecordWithBytes),
        ({"name": "YWRhbQ=="}, ModelWithBase64),
        ({"name": "adam"}, ModelWithBytes),
        ({"name": b"adam"}, BinaryModel),
        (HexModel(name=b"adam"), HexModel),
    ],
)
def test_bytes_reach_a_step_whose_class_reads_them_as_they_were_written(value, kind):
    [got] = Chain(value, kind).run()
    assert got.name == b"adam"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ({"name": b"adam"}, ModelWithBytes),
        ([RecordWithBytes(b"adam")], list[ModelWithBytes]),
        (ModelWithBytes(name=b"adam"), RecordWithBytes),
        (ModelWithBytes(name=b"adam"), dict[str, bytes]),
        (ModelWithBytes(name=b"adam"), RecordWithBytesAndModel),
        (ModelWithBytes(name=b"adam"), ModelWithBase64),
        (ModelWithBytes(name=b"hello, you"), ModelWithBase64),
        (ModelWithBytes(name=b"abc"), BinaryModel),
        (BinaryModel(name=b"\xfb\xff\xfe"), ModelWithBytes),
        (HexModel(name=b"adam"), RecordWithBytes),
        ({"Name": b"adam"}, AliasedModel),
        (RecordWithBytes(b"adam"), ExcludingModel),
        (ExcludingModel(name=b"adam"), RecordWithDefault),
        (RenamedStruct(b"adam"), ModelWithBytes),
        ([b"adam"], pydantic.RootModel[list[bytes]]),
        ({7: {"name": b"adam"}}, dict[int, ModelWithBytes]),
        ({"raw": b"adam", "parts": [{"name": b"adam"}]}, Mail),
    ],
)
@with_memory_node
async def test_a_step_never_gets_other_bytes_because_only_one_side_is_a_model(client, value, kind):
    chain = Chain(value, kind, worker=Worker(client))
    await chain.give.using(then=chain.steps).aenqueue()
    await drain(chain.worker)

    [letter] = [each async for each in client.find("raftq.tasks.dead")]
    assert "with another value of the type bytes" in letter.dead_letter.reason
    assert chain.got == []


HOLDERS = {
    dict[str, bytes]: lambda data: {"name": data},
    RecordWithBytes: RecordWithBytes,
    ModelWithBytes: lambda data: ModelWithBytes(name=data),
    ModelWithBase64: lambda data: ModelWithBase64(name=b64encode(data)),
    BinaryModel: lambda data: BinaryModel(name=data),
    HexModel: lambda data: HexModel(name=data),
}


@pytest.mark.sweep
@settings(max_examples=150, deadline=None)
@given(
    data=st.binary(max_size=12) | st.text("ad +/-_,", max_size=12).map(str.encode),
    returned=st.sampled_from(list(HOLDERS)),
    taken=st.sampled_from(list(HOLDERS)),
)
def test_a_step_gets_the_bytes_of_the_result_or_does_not_run(data, returned, taken):
    got = Chain(HOLDERS[returned](data), taken, returns=returned).run()
    assert got in ([HOLDERS[taken](data)], [])
    assert got or returned != taken or returned is ModelWithBytes


@with_memory_node
async def test_the_refusal_of_binary_data_in_a_model_names_the_options_that_cure_it(client):
    chain = Chain(ModelWithBytes(name=b"\x89PNG"), ModelWithBytes, worker=Worker(client))
    await chain.give.using(then=chain.steps).aenqueue()
    await drain(chain.worker)

    [letter] = [each async for each in client.find("raftq.tasks.dead")]
    assert 'set `ser_json_bytes="base64"` and `val_json_bytes="base64"`' in letter.dead_letter.reason


class Upload(pydantic.BaseModel):
    body: bytes
    checksum: bytes


class CheckedUpload(Upload):
    digest: bytes = b""

    def model_post_init(self, _context):
        self.digest = hashlib.sha256(self.body).digest()


def test_a_step_may_compute_bytes_whose_base64_the_result_has():
    digest = hashlib.sha256(b"hello").digest()
    [got] = Chain(Upload(body=b"hello", checksum=b64encode(digest)), CheckedUpload).run()
    assert (got.body, got.digest) == (b"hello", digest)


class SortedParts(pydantic.BaseModel):
    parts: Annotated[list[BinaryModel], pydantic.AfterValidator(lambda parts: sorted(parts, key=lambda p: p.name)[:2])]


def test_a_step_may_sort_and_filter_the_parts_that_hold_bytes():
    first, second, third = (BinaryModel(name=name) for name in (b"\x01", b"\xfb", b"\xff"))
    [got] = Chain({"parts": [third, first, second]}, SortedParts).run()
    assert got.parts == [first, second]


class Draft(pydantic.BaseModel):
    name: str
    signature: bytes = b""


def test_a_step_may_read_the_bytes_of_a_model_as_text_beside_a_default_of_bytes():
    assert Chain(ModelWithBytes(name=b"adam"), Draft).run() == [Draft(name="adam")]


@pytest.mark.parametrize(("value", "convert"), [(zlib.compress(b"ada"), zlib.decompress), (b"YWRh", b64decode)])
def test_a_step_whose_validator_changes_bytes_does_not_run(value, convert):
    assert Chain(value, Annotated[bytes, pydantic.AfterValidator(convert)], returns=bytes).run() == []


@dataclass
class RecordWithText:
    name: str


@dataclass
class SaltedRecord:
    name: bytes
    salt: bytes = b""


@dataclass
class Attachment:
    title: str
    data: bytes


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "returns", "kind", "expected"),
    [
        ("YWRh", str, pydantic.Base64Bytes, b"ada"),
        (RecordWithText("ada"), RecordWithText, ModelWithBytes, ModelWithBytes(name=b"ada")),
        ("", str, bytes, b""),
        ({"name": b"ada"}, dict[str, bytes], SaltedRecord, SaltedRecord(b"ada")),
        ({"name": bytearray(b"ada")}, dict[str, bytearray], RecordWithBytes, RecordWithBytes(b"ada")),
        ({"name": memoryview(b"ada")}, dict[str, memoryview], RecordWithBytes, RecordWithBytes(b"ada")),
        (Attachment("done", b"ada"), Attachment, Attachment | None, Attachment("done", b"ada")),
    ],
)
def test_a_step_gets_bytes_from_bytes_and_from_text_that_it_reads_on_purpose(value, returns, kind, expected):
    assert Chain(value, kind, returns=returns).run() == [expected]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "returns", "kind"),
    [
        ("done", str, bytes),
        ("done", Any, bytes),
        ({"name": "done"}, dict[str, Any], RecordWithBytes),
        (hashlib.sha256(b"ada").hexdigest(), str | None, bytes | None),
        (["done"], list[str], list[bytearray]),
        (RecordWithText("done"), RecordWithText, RecordWithBytes),
        ({"name": "done"}, dict[str, str], SaltedRecord),
    ],
)
@with_memory_node
async def test_text_is_never_decoded_as_base64_for_a_step_that_takes_bytes(client, value, returns, kind):
    chain = Chain(value, kind, returns=returns, worker=Worker(client))
    await chain.give.using(then=chain.steps).aenqueue()
    await drain(chain.worker)

    [letter] = [each async for each in client.find("raftq.tasks.dead")]
    assert "JSON has bytes as text, such as base64" in letter.dead_letter.reason
    assert chain.got == []


def run_in_next_release(value, old_take, new_take):
    """A chain is enqueued with one version of its next step, and runs with another."""
    old = Chain(value)
    new = Chain(value)
    new.worker.task(name="take")(new_take)

    with Recorder() as recorder:
        old.give.using(then=old.worker.task(name="take")(old_take).with_result()).enqueue()
        recorder.work(new.worker, follow_failures=True)


def test_bytes_reach_their_parameter_after_a_release_has_put_a_text_before_it():
    got = []

    def old_take(data: bytes):
        pass

    def new_take(label: str = "", data: bytes = b""):
        got.append(data)

    run_in_next_release(b"ada", old_take, new_take)
    assert got == [b"ada"]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [(Approved | Declined, Declined, [Declined(order=7)]), (Declined, Approved | Declined, [])],
)
def test_a_result_is_checked_with_the_parameter_that_gets_it_after_a_release_has_moved_it(first, second, expected):
    got = []

    def old_take(decision: Declined):
        pass

    def new_take(earlier: first = None, decision: second = None):
        got.append(decision)

    run_in_next_release(Declined(order=7), old_take, new_take)
    assert got == expected


def test_a_parameter_that_a_release_has_removed_has_no_type():
    def take(other: str) -> str:
        return other

    assert signature.TaskSignature("take", take, {}).type_for_result("value") is None
