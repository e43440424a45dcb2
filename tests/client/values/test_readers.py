"""Each reader of a value gets that value, or the value is refused with its path, its type and a way out."""

import traceback
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any
from unittest.mock import Mock

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Client, JobFailed, Rejected, Worker, checkpoint
from raftq.client.values import losses
from raftq.testing import Recorder
from raftq.worker.arguments.parameters import BodyConverter
from tests.worker.memory_worker import drain, with_memory_node

SECRET = "s3cr3t"


@dataclass
class Order:
    number: int


@dataclass
class GiftOrder(Order):
    greeting: str


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Session(pydantic.BaseModel):
    number: int
    _key: str = ""


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None


class Approved(pydantic.BaseModel):
    order: int


class Declined(pydantic.BaseModel):
    order: int


def declare(worker, function, how, **options):
    return (worker.task if how == "task" else worker.handler)(queue=f"{how}-{function.__name__}", **options)(function)


def giver(worker, value, returns, how="task", **options):
    async def give():
        return value

    give.__annotations__ = {"return": returns}
    return declare(worker, give, how, **options)


def taker(worker, takes, got, how="task"):
    async def take(value):
        got.append(value)

    take.__annotations__ = {"value": takes}
    return declare(worker, take, how).with_result()


def chain(value, returns, takes, first="task", second="task"):
    worker, got = Worker(), []
    give = giver(worker, value, returns, first)
    step = taker(worker, takes, got, second)
    with Recorder(run=worker):
        give.using(then=step).enqueue() if first == "task" else give.enqueue(then=step)
    return got


CHAINS = pytest.mark.parametrize(
    ("first", "second"), [("task", "handler"), ("handler", "task"), ("handler", "handler")]
)


@CHAINS
@pytest.mark.parametrize(
    ("value", "takes"), [(b"abc", str), ("cafe", bytes), (Declined(order=1), Approved | Declined)], ids=repr
)
def test_a_chain_with_a_handler_passes_on_no_other_value(first, second, value, takes):
    with pytest.raises(Rejected, match="would arrive"):
        chain(value, type(value), takes, first, second)


@CHAINS
def test_a_chain_with_a_handler_passes_on_bytes_and_a_partial_update(first, second):
    assert chain(b"\xff", bytes, bytes, first, second) == [b"\xff"]

    [patch] = chain(Patch(name="a"), Patch, Patch, first, second)
    assert patch.model_dump(exclude_unset=True) == {"name": "a"}


@pytest.mark.parametrize(("returns", "takes"), [(bytes, str), (str, bytes), (Any, bytes), (list[bytes], set[bytes])])
def test_a_step_of_another_worker_needs_the_same_annotation_for_bytes(returns, takes):
    give = giver(Worker(), None, returns)
    with pytest.raises(TypeError, match="belongs to another Worker"):
        give.using(then=taker(Worker(), takes, [])).message()


@pytest.mark.parametrize(("returns", "takes"), [(bytes, bytes | None), (bytes, Any), (Order, Approved), (date, str)])
def test_a_step_of_another_worker_may_declare_any_unambiguous_type(returns, takes):
    assert giver(Worker(), None, returns).using(then=taker(Worker(), takes, [])).message().then


@pytest.mark.parametrize(
    ("kind", "body", "text"),
    [
        (
            dict,
            Login(password=SECRET),
            "`body.password` has the type SecretStr, but would arrive as str. JSON has only",
        ),
        (
            dict[str, str],
            {SECRET: SECRET.encode()},
            "`body[...]` has the type bytes, but would arrive as str. JSON has",
        ),
        (dict[str, Any], {SECRET.encode(): 1}, "`body.keys()` has the type bytes, but would arrive as str. JSON has"),
        (dict[str, int], {1: 1, "1": 2}, "`body` would arrive with another value of the type dict. Use text keys"),
        (set[str], {b"abc", "YWJj"}, "`body[]` has the type bytes, but would arrive as str. JSON has"),
        (list, [float("nan")], "`body[]` has the type float, but would arrive as NoneType. JSON has no NaN"),
    ],
)
def test_a_refusal_names_the_path_the_type_and_the_way_out_but_no_value(kind, body, text):
    refusal = BodyConverter(kind).mismatch(body)
    assert text in refusal
    assert SECRET not in refusal


def test_a_checkpoint_that_does_not_fit_shows_no_value():
    worker = Worker()

    def charge() -> Approved:
        return {"order": SECRET}

    @worker.task
    def pay():
        checkpoint("charge", charge)

    with Recorder(run=worker), pytest.raises(Rejected, match=r"does not fit .* order: ") as caught:
        pay.enqueue()
    assert SECRET not in "".join(traceback.format_exception(caught.value))


@with_memory_node
async def test_only_a_result_that_is_too_large_gets_advice_on_sizes(client):
    worker = Worker(client)
    step = taker(worker, str, [])
    await giver(worker, b"abc", bytes).using(then=step).aenqueue()
    await giver(worker, "x" * 100_000, str, "handler").aenqueue(then=step)
    await drain(worker)

    [changed] = (await client.peek("task-give.dead")).messages
    [large] = (await client.peek("handler-give.dead")).messages
    assert ["within the limit" in each.dead_letter.reason for each in (changed, large)] == [False, True]


def with_key(session):
    session._key = SECRET
    return session


@pytest.mark.parametrize("how", ["task", "handler"])
@pytest.mark.parametrize(
    ("value", "returns", "path"),
    [
        (GiftOrder(1, SECRET), Order, "`result`"),
        ((GiftOrder(1, SECRET),), list[Order], "`result[]`"),
        (with_key(Session(number=1)), Session, "`result._key`"),
        ({"number": 1}, Order, None),
        ({"day": date(2027, 1, 4)}, dict, None),
        ({"order": "1"}, Approved, None),
    ],
)
def test_a_result_that_arrives_changed_gets_one_warning_and_a_conversion_none(caplog, how, value, returns, path):
    worker = Worker()
    give = giver(worker, value, returns, how, result_seconds=60)
    with Recorder(run=worker):
        give.enqueue()
        give.enqueue()

    assert len(caplog.messages) == (path is not None)
    assert path is None or f"does not arrive as it was returned: {path}" in caplog.text
    assert SECRET not in caplog.text


def test_a_step_that_loses_a_private_attribute_gets_a_warning_and_one_that_converts_none(caplog):
    assert chain(Approved(order=1), Approved, Declined) == [Declined(order=1)]
    assert caplog.messages == []

    assert chain(with_key(Session(number=1)), Any, Session) == [Session(number=1)]
    assert "`result._key`" in caplog.text


def test_an_untyped_step_that_lacks_an_excluded_field_gets_a_warning(caplog):
    class Account(pydantic.BaseModel):
        name: str
        key: str = pydantic.Field("", exclude=True)

    assert chain(Account(name="a", key=SECRET), Account, dict) == [{"name": "a"}]
    assert "`result.key`" in caplog.text


@dataclass
class Price:
    amount: float

    def __post_init__(self):
        self.amount *= 100


def test_a_validator_that_changes_a_number_again_is_refused_even_for_an_int_in_a_float_field():
    with pytest.raises(Rejected, match=r"`result\.amount`"):
        chain(Price(5), Price, Price)


@dataclass
class Import:
    errors: list[str]
    is_ok: bool = True

    def __post_init__(self):
        self.is_ok = not self.errors


def test_a_caller_gets_no_result_that_reading_would_change_even_if_only_once():
    result = Import([])
    result.is_ok = False

    worker = Worker()
    with Recorder(run=worker), pytest.raises(JobFailed):
        giver(worker, result, Import, result_seconds=60).enqueue().result()


class Member(pydantic.BaseModel):
    key: str = pydantic.Field("", exclude=True)
    name: str


class Admin(Member):
    level: int = 1


@pytest.mark.parametrize("how", ["task", "handler"])
def test_a_subclass_with_an_excluded_field_is_kept_with_a_warning(how, caplog):
    worker = Worker()
    give = giver(worker, Admin(name="a", key=SECRET), Member, how, result_seconds=60)
    with Recorder(run=worker), Client() as client:
        job = give.enqueue()
        assert client.job(f"{how}-give", job.id).result == {"name": "a", "level": 1}
    assert "does not arrive as it was returned" in caplog.text


def test_an_excluded_field_excuses_no_later_field_that_reading_changes():
    class Trimmed(Member, str_strip_whitespace=True):
        pass

    worker = Worker()
    result = Trimmed(name="a", key=SECRET).model_copy(update={"name": " a"})
    with Recorder(run=worker), pytest.raises(JobFailed):
        giver(worker, result, Trimmed, result_seconds=60).enqueue().result()


def test_none_does_not_become_a_default_of_its_own_class():
    class Search(pydantic.BaseModel):
        limit: Any = pydantic.Field(10, exclude_if=lambda limit: limit is None)

    assert "leaves it out of the JSON" in BodyConverter(Search).mismatch(Search(limit=None))


@pytest.mark.parametrize("text", ["+A==", "/w==", "-A==", "_w", "YR=="])
def test_text_is_not_decoded_in_any_form_of_base64(text):
    class Image(pydantic.BaseModel, val_json_bytes="base64"):
        data: bytes

    assert BodyConverter(Image).mismatch({"data": text})


def test_base64_is_refused_although_a_validator_changes_it():
    class Lower(pydantic.BaseModel, str_to_lower=True):
        name: str

    assert "base64" in BodyConverter(Lower).mismatch({"name": b"hello"})


def test_a_text_that_was_assigned_without_validation_is_converted_into_its_declared_type():
    class User(pydantic.BaseModel):
        email: pydantic.EmailStr

    user = User(email="a@example.org").model_copy(update={"email": "b@EXAMPLE.org"})
    assert chain(user, User, User) == [User(email="b@example.org")]


class OpenLogin(pydantic.BaseModel):
    password: Annotated[pydantic.SecretStr, pydantic.PlainSerializer(pydantic.SecretStr.get_secret_value)]


class HexDigest(pydantic.BaseModel):
    data: Annotated[bytes, pydantic.PlainSerializer(bytes.hex)]


class Sparse(pydantic.BaseModel):
    tags: list[str] | None = pydantic.Field(None, exclude_if=lambda tags: tags is None)


class Tagged(pydantic.BaseModel):
    tags: list[str] = []


@pytest.mark.parametrize(
    ("value", "takes", "received"),
    [
        (OpenLogin(password=SECRET), dict[str, str], {"password": SECRET}),
        (HexDigest(data=b"\xff"), dict[str, str], {"data": "ff"}),
        ("ff", Annotated[bytes, pydantic.BeforeValidator(bytes.fromhex)], b"\xff"),
        (Sparse(tags=None), Tagged, Tagged()),
    ],
)
def test_a_step_gets_what_the_programs_own_serializer_or_validator_makes(value, takes, received):
    assert chain(value, type(value), takes) == [received]


def test_a_model_that_is_returned_as_a_dict_gets_a_warning(caplog):
    worker = Worker()
    give = giver(worker, Login(password=SECRET), dict, result_seconds=60)
    with Recorder(run=worker):
        assert give.enqueue().result() == {"password": "**********"}
    assert "asterisks of a secret" in caplog.text


def test_a_model_is_written_no_more_often_for_many_converted_parts(monkeypatch):
    class Report(pydantic.BaseModel):
        rows: list[dict[str, Any]]

    write = Mock(wraps=losses.to_plain)
    monkeypatch.setattr(losses, "to_plain", write)
    assert BodyConverter(Report).mismatch(Report(rows=[{"day": date(2027, 1, 4)}] * 50)) is None
    assert write.call_count <= 1


@pytest.mark.parametrize("last", [{b"abc": 1}, {"key": Login(password=SECRET)}, {"key": float("nan")}])
def test_a_loss_is_found_in_the_last_of_many_untyped_rows(last):
    @dataclass
    class Report:
        rows: list[dict[str, Any]]

    rows = [{"day": date(2027, 1, 4)}] * 50
    assert BodyConverter(Report).mismatch(Report(rows)) is None
    assert "would arrive" in BodyConverter(Report).mismatch(Report([*rows, last]))


LEAVES = st.binary(min_size=1, max_size=3) | st.sampled_from(["cafe", "YWJj", "a"])
SHAPES = {
    "bare": (lambda kind: kind, lambda leaf: leaf),
    "list": (lambda kind: list[kind], lambda leaf: [leaf]),
    "set": (lambda kind: frozenset[kind], lambda leaf: frozenset([leaf])),
    "tuple": (lambda kind: tuple[int, kind], lambda leaf: (1, leaf)),
}


@pytest.mark.sweep
@settings(max_examples=100)
@given(
    LEAVES, st.sampled_from([str, bytes]), st.lists(st.sampled_from(["bare", "list", "tuple"]), max_size=3), st.data()
)
def test_bytes_and_text_reach_a_step_unchanged_or_not_at_all(leaf, takes, shapes, data):
    is_declared = type(leaf) is takes
    value = leaf
    for shape in [data.draw(st.sampled_from(sorted(SHAPES))), *shapes]:
        takes = SHAPES[shape][0](takes)
        value = SHAPES[shape][1](value)

    try:
        got = chain(value, Any, takes)
    except Rejected, LookupError:  # the latter if the text is no base64, so that the step does not fit
        got = []
    assert got == ([value] if is_declared else [])
