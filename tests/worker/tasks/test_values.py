"""An enqueue raises and sends nothing, or the function gets what a direct call gives it."""

import enum
import inspect
import math
import typing
from collections import Counter, OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from django.utils.datastructures import MultiValueDict
from django.utils.functional import lazystr
from django.utils.safestring import SafeString
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Client, Rejected, Worker
from raftq.testing import Recorder


@dataclass(frozen=True)
class Line:
    price: Decimal
    note: Any = field(default=None, compare=False)


@dataclass(frozen=True)
class DryLine(Line):
    dry_run: bool = True


@dataclass
class Upload:
    path: Path
    lines: list[Line]


class Colour(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: int


class Page(TypedDict):
    number: int


class Row(msgspec.Struct, array_like=True, tag=True):
    page: Page


class User(pydantic.BaseModel):
    name: str = "ada"
    password: pydantic.SecretStr | None = None
    role: str = pydantic.Field("guest", exclude=True)


class Consuming(pydantic.BaseModel):
    name: str

    @pydantic.model_validator(mode="before")
    @classmethod
    def take_name(cls, data):
        return {"name": data.pop("name")}


UNTYPED = inspect.Parameter.empty
AWARE = datetime(2026, 12, 31, 22, tzinfo=timezone(timedelta(hours=-5)))


def task_of(annotation):
    def echo(value):
        return value

    if annotation is not UNTYPED:
        echo.__annotations__["value"] = annotation
    return Worker().task(echo)


def received(annotation, value):
    task = task_of(annotation)
    with Recorder() as recorder:
        task.enqueue(value)
        return recorder.messages[0].run(task)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (datetime, AWARE),
        (Path, Path("/a/b")),
        (Path | None, None),
        (Upload, Upload(Path("a"), [Line(Decimal("9.90"))])),
        (dict[int, set[UUID]], {1: {UUID(int=1)}}),
        (bytes, b"\xff"),
        (int, 2**70),
        (Point, Point(1)),
        (Row, Row({"number": 1})),
        (list[User], [User()]),
        (Consuming, Consuming(name="ada")),
        (Iterable[int], [1]),
        (typing.Iterable[int], [1]),
        (str | UUID, "a"),
        (str | UUID, UUID(int=1)),
        (UNTYPED, AWARE),
        (dict, {"a": [Decimal("9.90"), b"\xff", AWARE.date(), AWARE.time()], "raftq-types": {"a": "uuid"}}),
        ("OnlyForTypeCheckers", {"a": [1]}),
        ("not an expression", 1),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_value_arrives_as_it_was_sent(annotation, value):
    assert repr(received(annotation, value)) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value", "wanted"),
    [(UNTYPED, (1, 2), [1, 2]), (float, 1, 1.0), (str, lazystr("a"), "a"), (UNTYPED, [SafeString("a")], ["a"])],
)
def test_an_equal_value_arrives_as_the_annotated_type(annotation, value, wanted):
    found = received(annotation, value)
    assert (found, type(found)) == (wanted, type(wanted))


def test_a_datetime_keeps_its_offset_in_the_repeated_hour():
    sent = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert received(datetime, sent).isoformat() == "2026-10-25T02:30:00+01:00"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [
        (int, "1", "Expected `int`"),
        (UUID, str(UUID(int=1)), "would arrive as UUID"),
        (Counter[str] | None, Counter("a"), "would arrive as dict"),
        (Path, 5, "Expected"),
        (UNTYPED, timedelta(1), "Annotate it"),
        (UNTYPED, [AWARE, {1}], "type set"),
        (UNTYPED, {UUID(int=1): 1, 2: 2}, "keys"),
        (UNTYPED, Decimal("NaN"), "another value"),
        (str, UUID(int=1), "would arrive as str"),
        (UNTYPED, Path("a"), "Annotate it"),
        (UNTYPED, Point(1), "Annotate it"),
        (UNTYPED, {1.5: 2}, "keys"),
        (UNTYPED, math.nan, "NoneType"),
        (UNTYPED, object(), "JSON has no object"),
        (UNTYPED, "\ud800", "surrogate"),
        (dict, MultiValueDict({"a": [1]}), "a MultiValueDict has a list"),
        (Line, DryLine(Decimal(1)), "DryLine"),
        (Line, {"price": "1", "dry_run": True}, "dict"),
        (Line, Line(Decimal(1), note=AWARE), r"value\.note"),
        (Page, {"number": 1, "dry_run": True}, "another value"),
        (User, User(password="secret"), r"value\.password"),
        (User, User(role="admin"), r"value\.role"),
        ("OnlyForTypeCheckers", Path("a"), "TYPE_CHECKING"),
    ],
    ids=lambda value: ascii(value)[:14],
)
def test_a_value_that_would_change_is_refused_with_its_name(annotation, value, text):
    with pytest.raises(TypeError, match=f"the argument 'value' cannot be sent: .*{text}"):
        task_of(annotation).message(value)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Upload, {"path": "a", "lines": [{"price": "1", "dry_run": True}]}),
        (frozenset[Line], [{"price": "1", "dry_run": True}]),
        (dict[int, Page], {"1": {"number": 1, "dry_run": True}}),
        (User, {"dry_run": True}),
        (Row, ["Row", {"number": 1, "dry_run": True}]),
        (Row, ["Row", {"number": 1}, True]),
    ],
)
def test_a_worker_drops_no_nested_field_of_another_release(annotation, value):
    task = task_of(annotation)
    with Recorder() as recorder, Client() as client:
        client.queue(task.queue).enqueue({"value": value}, attributes={"kind": task.name})
        with pytest.raises(Rejected, match="would drop the field"):
            recorder.messages[0].run(task)


@pytest.mark.parametrize(
    ("value", "later"),
    [(b"a", bytes | str), (b"a", object), (b"a", Any | None), (AWARE, UNTYPED), (Line(Decimal(1)), "Unimported")],
)
def test_a_release_that_cannot_convert_an_argument_does_not_get_its_json(value, later):
    with Recorder() as recorder:
        task_of(type(value)).enqueue(value)
        with pytest.raises(Rejected, match="cannot convert the argument `value`"):
            recorder.messages[0].run(task_of(later))


def test_an_ordered_dict_never_arrives_in_another_order():
    ordered = OrderedDict(a=1, b=2)
    ordered.move_to_end("a")
    try:
        assert list(received(dict, ordered)) == ["b", "a"]
    except TypeError as error:  # it depends on the version of msgspec
        assert "keys" in str(error)  # noqa: PT017


def test_a_class_that_is_defined_after_the_first_use_is_converted(monkeypatch):
    task = task_of("list[DefinedLater]")
    task.message([])
    monkeypatch.setitem(globals(), "DefinedLater", Line)
    assert task.message([Line(Decimal(1))]).body == {"value": [{"price": "1", "note": None}]}


LEAVES = {
    int: st.integers(),
    str: st.text(max_size=3),
    bool: st.booleans(),
    float: st.floats(allow_nan=False, allow_infinity=False),
    bytes: st.binary(max_size=3),
    date: st.dates(),
    datetime: st.datetimes(
        datetime(2000, 1, 1), datetime(2100, 1, 1), timezones=st.sampled_from([None, UTC, AWARE.tzinfo])
    ).map(lambda moment: moment.replace(fold=0)),
    UUID: st.uuids(),
    Colour: st.just(Colour.RED),
    Path: st.just(Path("a/b")),
    Line: st.builds(Line, st.decimals(-9, 9, places=2)),
}


def containers_of(typed):
    kind, value = typed
    return st.sampled_from(
        [
            (list[kind], [value]),
            (dict[str, kind], {"k": value}),
            (dict[int, kind], {1: value}),
            (kind | None, value),
            (tuple[kind, int], (value, 0)),
        ]
    )


TYPED_VALUES = st.recursive(
    st.one_of(st.tuples(st.just(kind), values) for kind, values in LEAVES.items()),
    lambda inner: inner.flatmap(containers_of),
    max_leaves=3,
)


@st.composite
def calls(draw):
    """Return a signature, a call, and whether each value has its annotated type."""
    kinds = sorted([*draw(st.lists(st.sampled_from([0, 1, 3]), max_size=4)), *draw(st.sets(st.sampled_from([2, 4])))])
    first_default, first_keyword = draw(st.integers(0, 5)), draw(st.integers(0, 5))
    parameters, args, kwargs, is_typed = [], [], {}, True
    for index, kind in enumerate(kinds):
        annotation, value = draw(TYPED_VALUES)
        if draw(st.integers(0, 4)) == 4:
            annotation, is_typed = draw(st.sampled_from([UNTYPED, draw(TYPED_VALUES)[0]])), False
        has_default = index >= first_default and kind not in (2, 4)
        name = ["queue", "args", "priority", "body", "kwargs", "name"][index]
        parameters.append(inspect.Parameter(name, kind, annotation=annotation, default=... if has_default else UNTYPED))

        if has_default and draw(st.booleans()):
            continue
        if kind < 3 and len(args) == index and (kind != 1 or index < first_keyword):
            args.append(value)
        elif kind in (1, 3, 4):
            kwargs[name] = value
    return inspect.Signature(parameters), args, kwargs, is_typed


def with_lists(value):
    if isinstance(value, dict):
        return {key: with_lists(item) for key, item in value.items()}
    return [*map(with_lists, value)] if isinstance(value, list | tuple) else value


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(calls())
def test_an_enqueue_raises_and_sends_nothing_or_the_function_gets_the_direct_call(call):
    signature, args, kwargs, is_typed = call

    def echo(*args, **kwargs):
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    echo.__signature__ = signature
    task = Worker().task(echo)
    with Recorder() as recorder:
        try:
            task.enqueue(*args, **kwargs)
        except TypeError:
            assert (is_typed, recorder.messages) == (False, [])
            return
        found = recorder.messages[0].run(task)

    normalize = repr if is_typed else with_lists
    assert normalize(found) == normalize(task(*args, **kwargs))


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None
    state: typing.Literal["draft", "sent"] = "draft"
    tags: list[str] = pydantic.Field(default_factory=list)


class Patches(pydantic.BaseModel):
    by_id: dict[int, list[Patch]]
    for_all: Patch = pydantic.Field(default_factory=Patch)


class Stamped(pydantic.BaseModel):
    kind: typing.Literal["stamped"] = "stamped"
    day: date = pydantic.Field(default_factory=date.today)


class Count(pydantic.BaseModel):
    count: int = 0


def update_of(kind):
    def update(value): ...

    update.__annotations__["value"] = kind
    return Worker().task(update)


@pytest.mark.parametrize(
    "model",
    [Patch(name="ada"), Patch(email=None), Patches(by_id={1: [Patch(tags=[])]}), pydantic.RootModel[Patch](Patch())],
)
def test_a_partial_update_erases_no_other_field(model):
    task = update_of(type(model))
    with Recorder() as recorder:
        task.enqueue(model)
    received = recorder.calls(task)[0].arguments["value"]
    assert received.model_dump(exclude_unset=True) == model.model_dump(exclude_unset=True)


def test_an_unset_field_travels_if_the_worker_could_not_restore_it():
    changed = Patch()
    changed.tags.append("new")
    assert update_of(Patch).message(changed).body["value"] == {"tags": ["new"]}
    assert update_of(Stamped).message(Stamped()).body["value"].keys() == {"kind", "day"}
    assert update_of(Patch | Count).message(Count()).body["value"] == {"count": 0}


def test_an_emptied_value_of_a_factory_travels_without_the_other_unset_fields():
    class Notifying(Patch):
        ways: list[str] = pydantic.Field(default_factory=lambda: ["mail"])

    model = Notifying()
    model.ways.clear()
    assert update_of(Notifying).message(model).body["value"] == {"ways": []}


@pytest.mark.parametrize("kind", [list[str], dict[str, int], set, str, int])
def test_the_empty_value_of_a_class_stays_unset(kind):
    model = pydantic.create_model("Model", item=(kind, pydantic.Field(default_factory=kind)))
    assert update_of(model).message(model()).body["value"] == {}


def test_a_field_that_is_set_within_a_default_model_travels():
    class Outer(pydantic.BaseModel):
        inner: Patch = Patch()

    model = Outer()
    assert update_of(Outer).message(model).body["value"] == {}

    model.inner.email = None
    assert update_of(Outer).message(model).body["value"] == {"inner": {"email": None}}


def test_the_literal_of_a_lambda_stays_unset_like_a_default():
    roles = ["user"]

    class User(pydantic.BaseModel):
        tags: list[str] = pydantic.Field(default_factory=lambda: [])  # noqa: PIE807 - as people write it
        ways: list[str] = pydantic.Field(default_factory=lambda: ["mail"])
        shared: list[str] = pydantic.Field(default_factory=lambda: roles)
        copied: list[str] = pydantic.Field(default_factory=lambda roles=roles: [*roles])

    assert update_of(User).message(User()).body["value"].keys() == {"shared", "copied"}
