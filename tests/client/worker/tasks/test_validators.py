"""A worker drops no field behind a validator that gets the whole body, and keeps running the jobs that it migrates."""

import time
from dataclasses import dataclass

import pydantic
import pytest
from pydantic import AliasPath, Field, model_serializer, model_validator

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
