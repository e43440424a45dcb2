"""What is sent is the value that the program gave to raftq, and a finished job is never repeated for its result."""

import asyncio
import functools
from collections import defaultdict
from dataclasses import dataclass
from datetime import UTC, date
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pydantic
import pytest
import sqlalchemy
from django.utils.functional import lazystr
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy import orm

from raftq import BulkResult, JobFailed, NextMessage, Worker
from raftq.client.encoding.body_encoding import encode, encode_limited
from raftq.client.values import reused_results
from raftq.client.values.hand_over import copy_of_body, hand_over
from raftq.testing import Recorder
from tests.worker.memory_worker import drain, with_memory_node


class Color(Enum):
    RED = "red"


class Row(pydantic.BaseModel):
    number: int = 0


@dataclass
class Box:
    number: Any = 0


class Tagged(msgspec.Struct, tag=True, rename="upper"):
    content: object


KEYS = st.text(max_size=2) | st.integers(0, 9) | st.uuids() | st.dates() | st.just(Color.RED)
LEAVES = st.one_of(
    KEYS,
    st.none(),
    st.integers(),
    st.floats(),
    st.binary(max_size=2),
    st.binary(max_size=2).map(bytearray),
    st.decimals(),
    st.datetimes(timezones=st.sampled_from([None, UTC])),
    st.times(),
    st.timedeltas(),
    st.builds(Row),
    st.builds(object),
    st.just(msgspec.Raw(b"1")),
    st.sets(KEYS),
)


def containers(items):
    return st.lists(items) | st.tuples(items) | st.dictionaries(KEYS, items) | items.map(Box) | items.map(Tagged)


def outcome(function):
    try:
        return function()
    except TypeError, ValueError:
        return "refused"


@pytest.mark.sweep
@given(st.recursive(LEAVES, containers, max_leaves=8))
def test_a_copy_is_stored_as_its_value_would_be(value):
    def stored(body):
        fields = msgspec.msgpack.decode(encode({"body": body}))
        return type(fields["body"]), msgspec.json.encode(fields)

    assert outcome(lambda: stored(copy_of_body(value))) == outcome(lambda: stored(value))
    assert outcome(lambda: encode_limited(hand_over(value), 9999)) == outcome(lambda: encode_limited(value, 9999))


def fill(row, number):
    (row if isinstance(row, dict) else vars(row))["number"] = number
    return row


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [dict, Row, Box])
@pytest.mark.parametrize("annotation", [Row, Any])
@pytest.mark.parametrize("as_messages", [False, True])
@with_memory_node
async def test_a_reused_body_is_sent_with_each_of_its_values(client, kind, annotation, as_messages):
    @Worker(client).handler("rows")
    async def take(row: annotation):
        pass

    row = kind()
    rows = (fill(row, number) for number in (1, 2, 3))
    await take.aenqueue_many(map(take.message, rows) if as_messages else rows)
    assert [message.body["number"] for message in (await client.peek("rows")).messages] == [1, 2, 3]


@pytest.mark.parametrize("has_then", [False, True])
@with_memory_node
async def test_a_body_may_change_while_its_enqueue_waits(client, monkeypatch, has_then):
    monkeypatch.setattr(client, "_check_recipients", lambda message: asyncio.sleep(1))
    then = NextMessage(queue="next", body=None) if has_then else ()
    body, calls = {"numbers": []}, []
    for number in range(3):
        body["numbers"].append(number)
        calls.append(asyncio.create_task(client.queue("reused").enqueue(body, then=then)))
        await asyncio.sleep(0)
    body["numbers"].clear()
    await asyncio.gather(*calls)

    stored = [message.body["numbers"] for message in (await client.peek("reused")).messages]
    assert sorted(stored) == [[0], [0, 1], [0, 1, 2]]


def test_a_message_keeps_the_value_that_it_was_built_with():
    @Worker().handler("rows")
    def take(row: Row):
        pass

    row = Row()
    message = take.message(row)
    with Recorder() as recorder:
        take.enqueue_many([message])
        fill(row, 7)
        take.enqueue_many([message])
    assert [each.body["number"] for each in recorder.enqueued("rows")] == [0, 0]


def test_the_bodies_of_a_list_may_share_a_model_with_a_generator():
    class Page(pydantic.BaseModel):
        lines: Any

    @Worker().handler("pages")
    def take(page: Any):
        pass

    with Recorder() as recorder:
        take.enqueue_many([Page(lines=iter([1]))] * 2)
    assert [each.body for each in recorder.enqueued("pages")] == [{"lines": [1]}] * 2


def results_of(give, count, *, atomic=True):
    """Return what the next steps get from a bulk handler that calls `give` with its result and its bodies."""
    worker, got = Worker(), {}

    @worker.bulk_handler("numbers", size=count)
    def handle(numbers: list[int]):
        result = BulkResult()
        give(result, numbers)
        return result

    def step_for(number):
        return worker.task(name=f"show{number}")(lambda row: got.update({number: row})).with_result()

    messages = [handle.message(number, then=step_for(number)) for number in range(count)]
    with Recorder(run=worker):
        handle.enqueue_many(messages, atomic=atomic)
    return [got.get(number) for number in range(count)]


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [dict, Row, Box])
@pytest.mark.parametrize("atomic", [True, False])
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2)), min_size=1, max_size=5))
@settings(max_examples=20)
def test_a_bulk_result_is_its_copy_only_if_its_object_was_reused_for_another_value(kind, atomic, calls):
    def give(result, numbers):
        rows = [kind(), kind(), kind()]
        for number, (row, value) in zip(numbers, calls, strict=True):
            result.succeed(number, fill(rows[row], value))
        for row in rows:
            fill(row, 99)

    is_reused = {row: len({value for other, value in calls if other == row}) > 1 for row, _ in calls}
    expected = [{"number": value if is_reused[row] else 99} for row, value in calls]
    assert results_of(give, len(calls), atomic=atomic) == expected


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [dict, Row, Box])
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2)), min_size=1, max_size=5))
@settings(max_examples=20)
def test_a_bulk_result_is_its_copy_only_if_a_part_was_reused_for_another_value(kind, calls):
    def give(result, numbers):
        parts, constant = [kind(), kind(), kind()], ["new"]
        for number, (part, value) in zip(numbers, calls, strict=True):
            result.succeed(number, {"part": fill(parts[part], value), "tags": constant})
        for part in parts:
            fill(part, 99)

    is_reused = {part: len({value for other, value in calls if other == part}) > 1 for part, _ in calls}
    expected = [{"part": {"number": value if is_reused[part] else 99}, "tags": ["new"]} for part, value in calls]
    assert results_of(give, len(calls)) == expected


@pytest.mark.sweep
@pytest.mark.parametrize("wrap", [lambda vector: vector, lambda vector: {"vector": vector}], ids=["bare", "in a dict"])
@pytest.mark.parametrize(("count", "chunk_size"), [(3, 1), (4, 2), (3, 2), (5, 4)])
def test_each_message_gets_its_own_row_of_a_reused_buffer(wrap, count, chunk_size):
    def give(result, numbers):
        buffer = np.empty((chunk_size, 2))
        for start in range(0, count, chunk_size):
            chunk = numbers[start : start + chunk_size]
            buffer.fill(-1)
            buffer[: len(chunk)] = np.outer(chunk, [1, 10])
            for number, vector in zip(chunk, buffer, strict=False):
                result.succeed(number, wrap(vector))

    assert results_of(give, count) == [wrap([number, 10 * number]) for number in range(count)]


def test_a_view_that_is_given_once_may_be_filled_later():
    def give(result, numbers):
        matrix = np.outer(numbers, [2.0, 20.0])
        for number, vector in zip(numbers, matrix, strict=True):
            result.succeed(number, vector)
        matrix /= 2

    assert results_of(give, 3) == [[0, 0], [1, 10], [2, 20]]


def late_change_warnings(caplog):
    return [text for text in caplog.messages if "after its last succeed()" in text]


@pytest.mark.parametrize("late_change", [dict.clear, lambda row: row.update(saved=True), None])
def test_a_reused_result_keeps_its_values_and_a_change_after_the_last_call_warns_once(late_change, caplog, monkeypatch):
    monkeypatch.setattr(reused_results._log, "_warned", set())

    def give(result, numbers):
        row = {}
        for number in numbers:
            result.succeed(number, fill(row, number))
        if late_change:
            late_change(row)

    for _ in range(2):
        assert results_of(give, 3) == [{"number": 0}, {"number": 1}, {"number": 2}]
    assert len(late_change_warnings(caplog)) == (1 if late_change else 0)


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_struct_in_a_reused_result_stays_itself(is_nested):
    def give(result, numbers):
        struct = Tagged(None)
        row = {"day": date(2030, 1, 2), "status": struct} if is_nested else struct
        for number in numbers:
            struct.content = number
            result.succeed(number, row)

    structs = [{"type": "Tagged", "CONTENT": number} for number in range(3)]
    assert results_of(give, 3) == (
        [{"day": "2030-01-02", "status": each} for each in structs] if is_nested else structs
    )


def test_a_row_whose_id_is_filled_in_afterwards_computes_its_fields_from_that_id():
    class Invoice(Row):
        @pydantic.computed_field
        @functools.cached_property
        def url(self) -> str:
            return f"/invoices/{self.number}"

    def give(result, numbers):
        result.succeed(numbers[0], invoice := Invoice())
        invoice.number = 7

    assert results_of(give, 1) == [{"number": 7, "url": "/invoices/7"}]


@pytest.mark.sweep
def test_a_row_that_is_given_twice_arrives_with_the_id_of_a_later_flush_and_is_not_read_before():
    class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
        pass

    class User(Base):
        __tablename__ = "users"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True, init=False)

    engine, queries = sqlalchemy.create_engine("sqlite://"), []
    Base.metadata.create_all(engine)
    sqlalchemy.event.listen(engine, "before_cursor_execute", lambda *call: queries.append(call[2].split()[0]))

    def give(result, numbers):
        with orm.Session(engine) as session:
            session.add(user := User())
            result.succeed(numbers[0], user)
            session.commit()
            result.succeed(numbers[1], {"user": user})
            assert queries == ["INSERT"]
            session.refresh(user)
            result.succeed(numbers[2], user)

    assert results_of(give, 3) == [{"id": 1}, {"user": {"id": 1}}, {"id": 1}]
    engine.dispose()


def test_a_reused_result_keeps_each_value_of_its_nested_objects():
    class Report(pydantic.BaseModel):
        rows: list[Row]
        total: Decimal = Decimal(0)
        counts: defaultdict[str, int]

    def give(result, numbers):
        report = Report(rows=[Row()], counts=defaultdict(lambda: 0))
        for number in numbers:
            report.rows[0].number = report.counts["a"] = number
            report.total = Decimal(number)
            result.succeed(number, report)

    assert results_of(give, 2) == [{"rows": [{"number": n}], "total": str(n), "counts": {"a": n}} for n in (0, 1)]


@with_memory_node
async def test_a_reused_result_that_had_no_json_does_not_get_a_later_value(client):
    worker = Worker(client)

    @worker.bulk_handler("numbers", size=2, result_seconds=60)
    async def handle(numbers: list[int]):
        result, row = BulkResult(), {}
        result.succeed(numbers[0], fill(row, object()))
        result.succeed(numbers[1], fill(row, 2))
        return result

    enqueued = await handle.aenqueue_many([1, 2])
    await drain(worker)
    jobs = await client.jobs("numbers", [each.id for each in enqueued])
    assert [(job.result, bool(job.reason)) for job in jobs] == [(None, True), ({"number": 2}, False)]


@with_memory_node
async def test_a_bulk_result_that_nothing_reads_is_not_dumped(client):
    worker, dumps = Worker(client), []

    class Report:
        def model_dump(self, mode):
            dumps.append(mode)

    @worker.bulk_handler("numbers", size=1)
    async def handle(numbers: list[int]):
        result = BulkResult()
        result.succeed(numbers[0], Report())
        return result

    await handle.aenqueue(1)
    await drain(worker)
    assert ((await client.stats("numbers"))["totals"]["acked"], dumps) == (1, [])


@pytest.mark.sweep
@pytest.mark.parametrize("annotation", [dict, Any, dict[str, str]])
@with_memory_node
async def test_a_path_and_a_lazy_string_in_a_result_arrive_as_text(client, annotation):
    worker, got = Worker(client), []

    @worker.task(result_seconds=60)
    async def export() -> annotation:
        return {"file": Path("a"), "title": lazystr("Done")}

    @worker.task
    async def show(exported):
        got.append(exported)

    job = await export.using(then=show.with_result()).aenqueue()
    await drain(worker)
    assert [await job.aresult(), *got] == [{"file": "a", "title": "Done"}] * 2


@dataclass
class ExpiredRow:
    """Like a row of SQLAlchemy after its commit."""

    id: int

    def __init__(self):
        pass

    def __getattr__(self, name):
        raise (RuntimeError("the session is closed") if name == "id" else AttributeError(name))


@pytest.mark.sweep
@pytest.mark.parametrize("annotation", [Any, ExpiredRow])
@pytest.mark.parametrize("is_needed", [False, True])
@with_memory_node
async def test_a_result_that_cannot_be_read_repeats_no_job(client, annotation, is_needed):
    worker, runs = Worker(client), []

    @worker.task(result_seconds=60)
    async def create() -> annotation:
        runs.append("create")
        return ExpiredRow()

    @worker.task
    async def send(row):
        runs.append("send")

    job = await (create.using(then=send.with_result()) if is_needed else create).aenqueue()
    await drain(worker)
    with pytest.raises(JobFailed, match="the session is closed" if is_needed else "the job has succeeded"):
        await job.aresult()
    assert runs == ["create"]


@pytest.mark.parametrize("result_seconds", [None, 60])
def test_a_recorder_acks_a_job_whose_result_cannot_be_read(result_seconds):
    worker, runs = Worker(), []

    @worker.task(result_seconds=result_seconds)
    def create():
        runs.append("create")
        return ExpiredRow()

    with Recorder(run=worker):
        create.enqueue()
    assert runs == ["create"]


@with_memory_node
async def test_a_result_is_dumped_once_for_its_checks_and_its_ack(client):
    worker, dumps = Worker(client), []

    class Order(pydantic.BaseModel):
        note: str | None = None

        @pydantic.field_serializer("note")
        def count(self, note):
            dumps.append(note)

    @worker.task(result_seconds=60)
    async def create() -> Order:
        return Order()

    @worker.task
    async def send(order):
        pass

    await create.using(then=send.with_result()).aenqueue()
    await drain(worker)
    assert dumps == [None]
