"""A worker drops no field behind a validator that sees the keys of a body, and runs the jobs that it migrates."""

import itertools
import time
import warnings
from dataclasses import dataclass
from typing import Annotated

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AliasPath, BeforeValidator, Field, model_serializer, model_validator

from raftq import Client, Rejected, Worker
from raftq.testing import Recorder


class Request(pydantic.BaseModel):
    user: int = 0
    seen_ns: int = 0


class Options(pydantic.BaseModel):
    request: Request


def before(change, base=Request):
    class Model(base):
        @model_validator(mode="before")
        @classmethod
        def check(cls, data):
            return change(data)

    return Model


class FallingBack(Request):
    user: int

    @model_validator(mode="wrap")
    @classmethod
    def migrate(cls, data, handler, _info):
        try:
            return handler(data)
        except pydantic.ValidationError:
            return handler({"user": data["uid"]})


class Versioned(before(lambda data: data)):
    @model_serializer(mode="wrap")
    def add_version(self, handler):
        return {**handler(self), "version": 2}


class Open(before(lambda data: data), extra="allow"): ...


class Wrapped(pydantic.BaseModel):
    request: Request = Field(validation_alias=AliasPath("requests", 0))


def without(data, key):
    return {name: item for name, item in data.items() if name != key}


def run(kind, value):
    def echo(value):
        return value

    echo.__annotations__["value"] = kind
    task = Worker().task(echo)
    with Recorder() as recorder, Client() as client:
        client.queue(task.queue).enqueue({"value": value}, attributes={"kind": task.name})
        return recorder.messages[0].run(task)


#: A model, and a body of another release that it reads in full.
MIGRATIONS = {
    "renames": (before(lambda data: {"user": data["uid"], **without(data, "uid")}), {"uid": 7}),
    "copies": (before(lambda data: {**data, "user": data.get("uid", 0)}), {"uid": 7}),
    "reads": (before(lambda data: {**data, "user": 8 if {**data}.get("urgent") else 7}), {"urgent": False}),
    "reads all": (before(lambda data: {key: data[key.lower()] for key in data}), {"user": 7}),
    "discards": (before(lambda data: without(data, "legacy")), {"user": 7, "legacy": 1}),
    "adds": (before(lambda data: {**without(data, "legacy"), "scratch": 1}), {"user": 7, "legacy": 1}),
    "stamps": (before(lambda data: {**data, "seen_ns": time.monotonic_ns()}), {"user": 7}),
    "falls back": (FallingBack, {"uid": 7}),
    "reads its own JSON": (Versioned, {"user": 7, "version": 2}),
}


@pytest.mark.sweep
@pytest.mark.parametrize(("kind", "body"), MIGRATIONS.values(), ids=MIGRATIONS)
def test_a_validator_may_consume_a_key_but_hides_no_new_field(kind, body):
    assert run(kind, body).user == 7
    with pytest.raises(Rejected, match=r"would drop the field `value\.dry_run`"):
        run(kind, {**body, "dry_run": True})


def test_a_model_that_allows_extra_fields_takes_a_new_one():
    assert run(Open, {"dry_run": True}).dry_run is True


NEW = {"user": 7, "dry_run": True}


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (before(lambda data: {"request": data["old"]}, Options), {"old": NEW}),
        (before(lambda data: {"request": Request(**data["request"])}, Options), {"request": NEW}),
        (before(lambda data: data["flat"]), {"flat": NEW}),
        (Wrapped, {"requests": [NEW]}),
        (Wrapped, {"request": NEW}),
    ],
    ids=["renamed", "built", "flattened", "path", "name"],
)
def test_a_new_field_is_found_wherever_its_object_is_moved(kind, body):
    with pytest.raises(Rejected, match=r"would drop the field `value\.(\w+\.)?dry_run`"):
        run(kind, body)


def by_loop(data):
    return {key.replace("uid", "user"): item for key, item in data.items()}


def by_lookup(data):
    if user := data.pop("uid", None):
        data["user"] = user
    return data


def in_root_validator(rename):
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):

        class Model(Request):
            @pydantic.root_validator(pre=True)
            def check(cls, data):  # noqa: N805 - pydantic makes it a class method
                return rename(data)

    return Model


def in_field_validator(rename, mode="before", inner=Request):
    class Model(pydantic.BaseModel):
        request: inner

        @pydantic.field_validator("request", mode=mode)
        @classmethod
        def migrate(cls, data, handler):
            return handler(rename(data)) if mode == "wrap" else rename(data)

    return Model


def in_constructor(rename):
    class Model(Request):
        def __init__(self, **data):
            super().__init__(**rename(data))

    return Model


def annotated(rename):
    return Annotated[Request, BeforeValidator(rename)]


def alone(request):
    return request


def nested(request):
    return {"request": request}


#: For each way to rename a key: its type, how a request lies in its body, and where it is in its value.
WAYS = {
    "root validator": (in_root_validator, alone, alone),
    "constructor": (in_constructor, alone, alone),
    "annotation": (annotated, alone, alone),
    "field validator": (in_field_validator, nested, lambda value: value.request),
    "wrap validator": (lambda rename: in_field_validator(rename, "wrap"), nested, lambda value: value.request),
    "within a model validator": (
        lambda rename: before(lambda data: {"request": data["old"]}, in_field_validator(rename)),
        lambda request: {"old": request},
        lambda value: value.request,
    ),
    "around a model validator": (
        lambda rename: in_field_validator(rename, inner=before(dict)),
        nested,
        lambda value: value.request,
    ),
    "list": (lambda rename: list[annotated(rename)], lambda request: [{}, request], lambda value: value[1]),
    "dict": (lambda rename: dict[str, annotated(rename)], lambda request: {"a": request}, lambda value: value["a"]),
}


@pytest.mark.sweep
@pytest.mark.parametrize("rename", [by_loop, by_lookup])
@pytest.mark.parametrize(("declare", "pack", "unpack"), WAYS.values(), ids=WAYS)
@pytest.mark.parametrize("user", [7, 0], ids=["value", "default"])
def test_any_code_may_rename_a_key_but_hides_no_new_field(declare, pack, unpack, rename, user):
    kind = declare(rename)
    assert unpack(run(kind, pack({"uid": user}))).user == user
    with pytest.raises(Rejected, match=r"would drop the field `value\S*\.dry_run`"):
        run(kind, pack({"uid": user, "dry_run": True}))


class Transfer(pydantic.BaseModel):
    renamed: list[annotated(by_loop)]
    plain: list[Request]


@pytest.mark.sweep
@given(*[st.lists(st.dictionaries(st.sampled_from(["uid", "seen_ns", "new"]), st.integers(0, 1)), max_size=3)] * 2)
@settings(max_examples=30)
def test_a_job_waits_exactly_if_one_of_its_keys_is_dropped(renamed, plain):
    body = {"renamed": renamed, "plain": plain}
    if any("new" in each for each in renamed + plain) or any("uid" in each for each in plain):
        with pytest.raises(Rejected, match="would drop the field"):
            run(Transfer, body)
    else:
        assert [each.user for each in run(Transfer, body).renamed] == [each.get("uid", 0) for each in renamed]


def test_a_new_field_is_found_in_an_object_that_a_field_validator_moves():
    kind = in_field_validator(lambda data: {"request": data["old"]}, inner=Options)
    assert run(kind, {"request": {"old": {"user": 7}}}).request.request.user == 7
    with pytest.raises(Rejected, match=r"would drop the field `value\.request\.old\.dry_run`"):
        run(kind, {"request": {"old": NEW}})


def test_a_new_field_is_found_although_a_validator_reacts_to_an_empty_object():
    kind = in_field_validator(lambda data: data or None, inner=Request | None)
    with pytest.raises(Rejected, match=r"would drop the field `value\.request\.dry_run`"):
        run(kind, {"request": {"dry_run": True}})


@pytest.mark.parametrize("period", ["ABC", "AAB", "ABBA", "ABBAB"])
def test_a_default_that_varies_hides_no_new_field(period):
    variants = itertools.cycle(period)

    class Signup(pydantic.BaseModel):
        variant: str = Field(default_factory=lambda: next(variants))

    for _ in period:
        with pytest.raises(Rejected, match=r"would drop the field `value\.bucket`"):
            run(Signup, {"bucket": "A"})


def test_a_renamed_dict_is_converted_as_often_whatever_its_size():
    class Prices(pydantic.BaseModel):
        prices: dict[str, float] = {}

    def conversions(size):
        runs = []
        kind = Annotated[Prices, BeforeValidator(lambda data: runs.append(1) or {"prices": data.get("costs", {})})]
        assert len(run(kind, {"costs": {f"item{number}": number for number in range(size)}}).prices) == size
        return len(runs)

    assert conversions(50) == conversions(1)


def test_a_key_that_one_item_of_a_list_uses_is_still_dropped_from_another():
    kind = list[annotated(lambda data: by_loop(data) if data["seen_ns"] else data)]
    with pytest.raises(Rejected, match=r"would drop the field `value\[\]\.uid`"):
        run(kind, [{"uid": 7, "seen_ns": 1}, {"uid": 8, "seen_ns": 0}])


def test_a_key_is_dropped_although_it_rules_out_another_member_of_a_union():
    class Urgent(Request):
        level: int = 0

    with pytest.raises(Rejected, match=r"would drop the field `value\.level`"):
        run(Urgent | Request, {"user": 7, "level": "high"})


def test_the_validators_of_a_list_run_as_often_for_each_item_whatever_its_length():
    def runs_for_each(length):
        runs = []
        run(list[annotated(lambda data: runs.append(1) or by_loop(data))], [{"uid": 7}] * length)
        return len(runs) / length

    assert runs_for_each(50) == runs_for_each(1)


@dataclass
class Item:
    id: int

    def __eq__(self, other):
        return self.id == other.id

    __hash__ = None


def test_an_object_is_never_compared_with_its_json_form():
    assert run(list[Item], [{"id": 1}])[0].id == 1

    @Worker().task
    def store(item: Item): ...

    with pytest.raises(TypeError, match="has the type dict, but would arrive as Item"):
        store.message({"id": 1})
