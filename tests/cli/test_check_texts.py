"""How `raftq check` describes a body: with the paths of its fields, and without its values."""

import enum
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, NotRequired
from unittest.mock import Mock

import attrs
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from raftq import Worker
from raftq.cli.check.inspection import Inspector
from raftq.cli.check.report import FINDINGS_MAX, Origin, Problem, QueueReport, Verdict
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.models import Message


class Color(enum.Enum):
    RED = "red"


@dataclass
class Line:
    count: int = 1
    color: Color = Color.RED


@dataclass
class Order:
    lines: list[Line] = field(default_factory=list)
    by_user: dict[str, Line] = field(default_factory=dict)
    by_id: dict[int, Line] = field(default_factory=dict)


class Cat(msgspec.Struct, tag=True, rename="camel"):
    first_name: str


class Dog(msgspec.Struct, tag=True, forbid_unknown_fields=True):
    age: Annotated[int, msgspec.Meta(ge=0)] = 0


class Options(TypedDict):
    line: NotRequired[Line]


@attrs.define
class Point:
    x: int


class Invoice(pydantic.BaseModel):
    note: str = pydantic.Field("", validation_alias=pydantic.AliasChoices("Note", pydantic.AliasPath("notes", 0)))
    state: Literal["open"] = "open"
    by_user: dict[str, Line] = {}

    @pydantic.computed_field
    def total(self) -> int:
        return 0


class Open(pydantic.BaseModel, extra="allow"):
    to: str

    @pydantic.field_validator("to")
    @classmethod
    def _refuse(cls, to: str) -> str:
        if to == "s3cret":
            raise ValueError(to)
        return {"ada": "ada"}[to]


class Migrated(pydantic.BaseModel):
    new: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def _rename(cls, body: Any) -> Any:
        return {"new": body["old"]}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "body", "expected"),
    [
        (Order, {"lines": [{}, {"count": "s3cret"}]}, ["expected `int`, got `str` at `lines[].count`"]),
        (Order, {"by_user": {"s3cret": {"color": "s3cret"}}}, ["invalid enum value at `by_user.*.color`"]),
        (Order, {"by_id": {"s3cret": {}}}, ["expected `int`, got `str` at `by_id`"]),
        (Order, {"lines": [{"n": 1}], "s3cret@example.org": 1}, ["field `lines[].n`", "field `*`"]),
        (Order, {"by_user": {"s3cret": {"n": 1}}, "by_id": {"7": {"n": 1}}}, ["`by_user.*.n`", "`by_id.*.n`"]),
        (Order, '{"old": "s3cret"}', ["ignore the field `old`"]),
        (Line, {"color": "s3cret - at `$.s3cret`"}, ["invalid enum value at `color`"]),
        (Cat | Dog, {"type": "s3cret"}, ["invalid value at `type`"]),
        (Cat | Dog, {"type": "Cat", "firstName": "", "age": 1}, ["ignore the field `age`"]),
        (Cat | Dog, {"type": "Dog", "age": -1}, ["expected `int` >= 0 at `age`"]),
        (Cat | Dog, {"type": "Dog", "old": 1}, ["unknown field `old`"]),
        (Options, {"old": 1, "line": {"n": 1}}, ["field `old`", "field `line.n`"]),
        (Point, {"x": 1, "y": 2}, ["field `y`"]),
        (Invoice, {"Note": "", "note": "", "notes": [""], "total": 0}, []),
        (Invoice, {"vat_id": "s3cret", "by_user": {"s3cret": {"n": 1}}}, ["`vat_id`", "`by_user.*.n`"]),
        (Invoice, {"state": "s3cret"}, ["literal_error at `state`"]),
        (Invoice, {"by_user": {"s3cret": {"count": "s3cret"}}}, ["int_parsing at `by_user.*.count`"]),
        (pydantic.RootModel[list[Line]], [{"n": 1}], ["field `[].n`"]),
        (Open, {"to": "ada", "more": 1}, []),
        (Open, {}, ["missing field `to`"]),
        (Open, {"to": "s3cret"}, ["differently in the worker: value_error at `to`"]),
        (Open, {"to": "s3cret too"}, ["reject the body: a validator raised KeyError"]),
        (Migrated, {"old": 1}, []),
    ],
)
def test_a_finding_has_paths_but_no_values(kind: Any, body: Any, expected: list[str]) -> None:
    def run(body) -> None: ...

    run.__annotations__["body"], worker = kind, Worker()
    worker.handler("jobs")(run)
    inspect = Inspector(worker, [worker._bindings[0]._replace(client=Mock(_coding=PayloadCodec()))])
    texts = [problem.text for problem in inspect(Message(id="1-0-1", body=body)).problems]
    assert [text[-len(end) :] for text, end in zip(texts, expected, strict=True)] == expected
    assert "s3cret" not in str(texts)


def test_many_warnings_neither_grow_a_report_nor_hide_an_error() -> None:
    report, origin = QueueReport("jobs", None, "tasks:worker"), Origin("waiting", "jobs", "1-0-1")
    report.count(origin, Verdict([Problem("warning", f"field {number}") for number in range(1000)]))
    report.count(origin, Verdict([Problem("error", "late")]))
    assert (len(report.findings), report.status) == (FINDINGS_MAX + 2, "error")
