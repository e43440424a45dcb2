"""Sends each kind of value, in each kind of holder, to each kind of reader, on each road, under a `Recorder`.

A cell is

- equal: the reader gets the value, with its type;
- converted: the reader declares no type or another one, and gets the same content, such as the text of a UUID;
- early: it is refused before any job has run;
- late: it is refused after the job has run;
- wrong: the reader gets anything else, and no error.
"""

import base64
import dataclasses
import enum
import functools
import itertools
from contextlib import suppress
from datetime import datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic

from raftq import Client, Refused, Worker, acheckpoint
from raftq.testing import Recorder

CLIENT = Client()
OUTCOMES = ("equal", "converted", "early", "late", "wrong")


class Colour(enum.Enum):
    RED = "red"


class Approved(pydantic.BaseModel, frozen=True):
    order: int


class Declined(pydantic.BaseModel, frozen=True):
    order: int


class Patch(pydantic.BaseModel, frozen=True):
    name: str | None = None
    email: str | None = None


#: name -> the value, its type, the other types that a reader may declare, and the forms that have the same content.
LEAVES = {
    "binary": (b"\xff\xfe\x00", bytes, [str], []),
    "ascii bytes": (b"abcd", bytes, [str], ["abcd"]),
    "text": ("abcd", str, [bytes], [b"abcd"]),
    "secret": (pydantic.SecretStr("hunter2"), pydantic.SecretStr, [str], ["hunter2"]),
    "second of a union": (Declined(order=7), Declined, [Approved | Declined], [{"order": 7}]),
    "partial update": (Patch(name="a"), Patch, [], [{"name": "a", "email": None}, {"name": "a"}]),
    "decimal": (Decimal("9.90"), Decimal, [str], ["9.90"]),
    "datetime": (
        datetime(2027, 1, 4, 23, tzinfo=timezone(timedelta(hours=-5))),
        datetime,
        [],
        ["2027-01-04T23:00:00-05:00"],
    ),
    "zoned time": (time(9, tzinfo=ZoneInfo("Europe/Berlin")), time, [], []),
    "enum": (Colour.RED, Colour, [str], ["red"]),
}
#: Only these are tried with each pair of classes. The others meet their own class, and a model.
AMBIGUOUS = ("binary", "ascii bytes", "text")
BASE64 = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")


@functools.cache
def holder_type(holder, leaf):
    model = functools.partial(pydantic.create_model, "Model")
    match holder:
        case "bare":
            return leaf
        case "list":
            return list[leaf]
        case "set":
            return set[leaf]
        case "key":
            return dict[leaf, int]
        case "dict":
            return dict[str, leaf]
        case "dataclass":
            return dataclasses.make_dataclass("Data", [("x", leaf)])
        case "attrs":
            return attrs.define(type("Attrs", (), {"__annotations__": {"x": leaf}}))
        case "struct":
            return msgspec.defstruct("Struct", [("x", leaf)])
        case "typed dict":
            return TypedDict("Typed", {"x": leaf})
        case "model":
            return model(x=leaf)
        case "base64 model":
            return model(x=leaf, __config__=BASE64)
        case "aliased model":
            return model(y=(leaf, pydantic.Field(alias="x")), __config__={"serialize_by_alias": True})
        case "extra field":
            return model(__config__={"extra": "allow"})
        case "excluded field":
            return model(x=(leaf | None, pydantic.Field(None, exclude=True)))


def pack(holder, leaf, value):
    simple = {"bare": lambda: value, "list": lambda: [value], "set": lambda: {value}, "key": lambda: {value: 1}}
    if holder in simple:
        return simple[holder]()
    return {"x": value} if holder in ("dict", "typed dict") else holder_type(holder, leaf)(x=value)


ABSENT = object()


def unpack(holder, value):
    if holder in ("list", "set", "key"):
        return next(iter(value))
    if holder == "bare":
        return value
    return (
        value.get("x", ABSENT)
        if isinstance(value, dict)
        else getattr(value, "y" if hasattr(value, "y") else "x", ABSENT)
    )


NAMED = ["dict", "dataclass", "attrs", "struct", "typed dict", "model", "base64 model", "aliased model"]


class Cell(NamedTuple):
    leaf: str
    writer: str
    reader: str
    reader_leaf: Any

    @property
    def value(self):
        return pack(self.writer, LEAVES[self.leaf][1], LEAVES[self.leaf][0])

    @property
    def writer_type(self):
        return holder_type(self.writer, LEAVES[self.leaf][1])

    @property
    def reader_type(self):
        return holder_type(self.reader, self.reader_leaf)

    @property
    def name(self):
        return f"{self.leaf} in {self.writer} -> {getattr(self.reader_leaf, '__name__', 'Union')} in {self.reader}"

    def judge(self, received, *, is_untyped=False):
        value, _, _, forms = LEAVES[self.leaf]
        try:
            got = unpack(self.reader, received)
        except Exception:
            return "wrong"
        is_untyped = is_untyped or self.reader_leaf is Any or self.reader == "extra field"
        if got is ABSENT:  # the class has left it out of its JSON
            return "converted" if self.writer == "excluded field" else "wrong"
        if type(got) is type(value) and got == value and getattr(got, "tzinfo", 0) == getattr(value, "tzinfo", 0):
            return "equal" if getattr(got, "model_fields_set", 0) == getattr(value, "model_fields_set", 0) else "wrong"
        if is_untyped and isinstance(value, bytes):
            forms = [*forms, base64.b64encode(value).decode(), base64.urlsafe_b64encode(value).decode()]
        if is_untyped:
            forms = [*forms, *{"zoned time": ["09:00:00"]}.get(self.leaf, [])]
        return "converted" if any(type(got) is type(form) and got == form for form in forms) else "wrong"


def cells():
    for leaf, (_, own, others, _) in LEAVES.items():
        pairs = [("bare", "bare"), ("list", "list"), ("set", "set"), ("list", "set")]
        pairs += [] if issubclass(own, pydantic.BaseModel) else [("key", "key")]
        for writer in *NAMED, "extra field", "excluded field":
            readers = (
                [each for each in NAMED if each not in ("struct", "typed dict")] if leaf in AMBIGUOUS else ["model"]
            )
            pairs += [(writer, reader) for reader in dict.fromkeys([writer, *readers])]
        for writer, reader in pairs:
            for reader_leaf in (
                [own] if reader == "extra field" else [own, *others, *[Any] * (reader in (writer, "dict"))]
            ):
                yield Cell(leaf, writer, reader, reader_leaf)


def function(seen, parameter=None, returns=None, value=None):
    """Return a function that notes its argument and its body in `seen`, or else that it has run."""

    async def give():
        seen["ran"] = True
        return value

    async def take(x):
        seen.update(got=x)

    chosen = give if parameter is None else take
    chosen.__annotations__ = (
        {"x": parameter} if parameter is not None else {} if returns is None else {"return": returns}
    )
    return chosen


def by_argument(cell, seen, worker, _other, name, _returns):
    worker.task(name=name)(function(seen, cell.reader_type)).enqueue(cell.value)


def by_body(cell, seen, worker, _other, name, _returns):
    handler = worker.handler(name)(function(seen, cell.reader_type))
    CLIENT.queue(name).enqueue_many([handler.message(cell.value)])


def by_result(cell, seen, worker, _other, name, _returns):
    job = worker.task(name=name, result_seconds=60)(
        function(seen, returns=cell.reader_type, value=cell.value)
    ).enqueue()
    return lambda: seen.update(got=job.result())


def by_checkpoint(cell, seen, worker, _other, name, _returns):
    def call():
        seen["ran"] = True
        return cell.value

    async def job():
        seen["got"] = await acheckpoint("call", call)

    call.__annotations__ = {"return": cell.reader_type}
    worker.task(name=name)(job).enqueue()


def by_batch(cell, seen, worker, _other, name, returns):
    part = worker.task(name=name)(function(seen, returns=returns, value=cell.value))
    with CLIENT.batch(name) as batch:
        part.using(batch=batch).enqueue()
    return lambda: [seen.update(got=result) for result in batch.results() if result is not None]


def by_chain(cell, seen, worker, other, name, returns, first="task", second="task", result_seconds=None):
    take = function(seen, cell.reader_type)
    owner = other if second == "other" else worker
    step = (owner.handler(f"{name}b") if second == "handler" else owner.task(name=f"{name}b"))(take).with_result()
    give = function(seen, returns=returns, value=cell.value)
    if first == "task":
        worker.task(name=name, result_seconds=result_seconds)(give).using(then=step).enqueue()
    else:
        CLIENT.queue(name).enqueue_many([worker.handler(name)(give).message(then=step)])


#: name -> the function, and whether it is also tried with a return annotation of the writer.
ROADS = {
    "argument": (by_argument, False),
    "body": (by_body, False),
    "result": (by_result, False),
    "checkpoint": (by_checkpoint, False),
    "batch": (by_batch, True),
    "chain": (by_chain, True),
    "chain, kept result": (functools.partial(by_chain, result_seconds=60), False),
    "chain to a handler": (functools.partial(by_chain, second="handler"), False),
    "chain from a handler": (functools.partial(by_chain, first="handler"), True),
    "chain to another Worker": (functools.partial(by_chain, second="other"), True),
}


def run(road, trials):
    """Yield the outcome of each pair of a cell and its writer's annotation. They share a recorder, which is faster."""
    workers = Worker(retries=0), Worker(retries=0, task_queue="other")
    observations = [{} for _ in trials]
    readers = []
    with Recorder() as recorder:
        for number, ((cell, returns), seen) in enumerate(zip(trials, observations, strict=True)):
            with suppress(TypeError, ValueError, Refused):
                readers.append(ROADS[road][0](cell, seen, *workers, f"job{number}", returns))
        for worker in workers:
            worker.task(name="idle")(function({}))
            recorder.work(worker, follow_failures=True, seconds=0)
        for read in filter(None, readers):
            with suppress(Exception):
                read()

    for (cell, _), seen in zip(trials, observations, strict=True):
        if "got" in seen:
            yield cell.judge(seen["got"], is_untyped=road == "batch")
        else:
            yield "late" if "ran" in seen else "early"


def usable_cells():
    for cell in cells():
        try:
            _ = cell.value, cell.reader_type
        except Exception:  # noqa: S112 - the class cannot have such a field
            continue
        yield cell


def outcomes_on(road):
    """Return the outcome of each cell of a road, by the cell's name."""
    chosen = [cell for cell in usable_cells() if road != "batch" or cell.reader_type == cell.writer_type]
    has_annotation = ROADS[road][1]
    trials = [(cell, None) for cell in chosen] + [(cell, cell.writer_type) for cell in chosen if has_annotation]

    outcomes = {}
    for group in itertools.batched(trials, 40, strict=False):
        for (cell, returns), outcome in zip(group, run(road, group), strict=True):
            outcomes[f"{road} | {cell.name}{'' if returns is None else ' | annotated'}"] = outcome
    return outcomes
