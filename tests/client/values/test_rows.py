"""Rows of SQLModel as results: what is refused, what is named in a warning, and what the checks cost."""

import sys
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import pydantic
import pytest
import sqlalchemy
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy.orm import defer
from sqlmodel import Field, Session, SQLModel, create_engine, select

from raftq import JobFailed, Worker, checkpoint
from raftq.client.values import advice, guards
from raftq.testing import Recorder
from tests.client.worker.memory_worker import drain, with_memory_node

TASKS = "raftq.tasks"
STORED = {"id": 1, "status": "paid", "cents": 4200, "revision": 5}
WITHOUT_CENTS = {"id": 1, "status": "paid", "revision": 5}


class Bill(SQLModel, table=True):
    id: int | None = Field(None, primary_key=True)
    status: str = "new"
    cents: int = 0
    revision: int = Field(0, sa_column_kwargs={"onupdate": sqlalchemy.text("revision + 1")})
    secret: str = Field("", exclude=True)


class Envelope(pydantic.BaseModel):
    bill: Bill


@dataclass
class Amount:
    cents: int = 0


@dataclass
class Plain:
    id: int
    status: str
    revision: int


class Strict(pydantic.BaseModel, extra="forbid"):
    id: int
    status: str
    revision: int


class Packed(msgspec.Struct, forbid_unknown_fields=True):
    id: int
    status: str
    revision: int


@pytest.fixture(scope="module")
def engine():
    engine = create_engine("sqlite://", poolclass=sqlalchemy.StaticPool, connect_args={"check_same_thread": False})
    Bill.__table__.create(engine)
    with Session(engine) as session:
        session.add(Bill(**STORED))
        session.commit()
    yield engine
    engine.dispose()


def loaded_without(engine, *columns):
    with Session(engine) as session:
        return session.get(Bill, 1, options=[defer(getattr(Bill, column)) for column in columns])


def committed(engine):
    with Session(engine) as session:
        session.add(bill := Bill(cents=4200))
        session.commit()
    return bill


def refreshed_in_part(engine):
    with Session(engine) as session:
        session.add(bill := Bill(status="paid", cents=4200))
        session.commit()
        session.refresh(bill, ["id", "status", "revision"])
    return bill


def updated(engine):
    with Session(engine, expire_on_commit=False) as session:
        session.add(bill := Bill(cents=4200))
        session.commit()
        bill.status = "paid"
        session.commit()
    return bill


def steps(worker, value, returns=..., takes=Any):
    """Return a task that returns `value`, a task that takes it, and the list of what that task has got."""
    got = []

    async def give():
        return value

    async def take(value):
        got.append(value)

    if returns is not ...:
        give.__annotations__["return"] = returns
    take.__annotations__["value"] = takes
    return worker.task(result_seconds=60)(give), worker.task(take), got


def passed_on(value, returns=..., takes=Any):
    worker = Worker()
    give, take, got = steps(worker, value, returns, takes)
    with Recorder(run=worker):
        give.using(then=take.with_result()).enqueue()
    return got


@pytest.mark.parametrize(("returns", "takes"), [(..., Any), (Bill, Bill), (Bill, Amount), (list[Bill], Any)])
@with_memory_node
async def test_a_row_that_a_commit_has_unloaded_reaches_no_next_step_and_no_caller(client, engine, returns, takes):
    worker = Worker(client)
    row = committed(engine)
    give, take, got = steps(worker, [row] if returns == list[Bill] else row, returns, takes)
    await give.using(then=take.with_result()).aenqueue()
    alone = await give.aenqueue()
    await drain(worker)

    [letter] = [each async for each in client.find(f"{TASKS}.dead")]
    assert (got, letter.dead_letter.deliveries) == ([], 1)
    assert "a commit has unloaded this Bill" in letter.dead_letter.reason
    assert (await alone.astatus()).state == "acked"
    with pytest.raises(JobFailed):
        await alone.aresult()


@pytest.mark.parametrize("returns", [..., Bill])
@with_memory_node
async def test_a_batch_completes_although_its_parts_return_unloaded_rows(client, engine, returns, caplog):
    worker = Worker(client)
    give, announce, got = steps(worker, committed(engine), returns)
    async with client.batch("bills", then=announce.using(when="succeeded").message("done")) as batch:
        await give.using(batch=batch).aenqueue()
        await give.using(batch=batch).aenqueue()
    await drain(worker)

    assert got == ["done"]
    assert caplog.text.count("Bill.cents, Bill.id, Bill.revision, Bill.status.") == 1


@pytest.mark.parametrize("returns", [..., Bill])
@pytest.mark.parametrize(("build", "column"), [(refreshed_in_part, "cents"), (updated, "revision")])
def test_the_only_warning_about_a_partly_loaded_row_names_its_column(engine, build, column, returns, caplog):
    [received] = passed_on(build(engine), returns, Bill)

    assert received.status == "paid"
    [warning] = caplog.messages
    assert f"instead: Bill.{column}." in warning


@settings(max_examples=25)
@given(columns=st.sets(st.sampled_from(["status", "cents", "revision", "secret"])), place=st.integers(0, 3))
def test_a_warning_names_exactly_the_columns_that_the_stored_result_lacks(engine, columns, place):
    row = loaded_without(engine, *columns)
    result = [row, [row], {"bill": row}, Envelope(bill=row)][place]
    warnings = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(guards, "_warned", set())
        patch.setattr(advice._log, "warning", lambda _format, text: warnings.append(text))
        [received] = passed_on(result)

    stored = received if place == 0 else received[0 if place == 1 else "bill"]
    assert stored == {name: value for name, value in STORED.items() if name not in columns}
    named = {name for name in Bill.model_fields if any(f"Bill.{name}" in text for text in warnings)}
    assert named == STORED.keys() - stored.keys()


@pytest.mark.parametrize("takes", [Any, dict[str, int | str], Plain, Strict, Packed])
def test_a_partly_loaded_row_reaches_every_kind_of_step_with_its_own_keys_only(engine, takes):
    [received] = passed_on(loaded_without(engine, "cents"), Bill, takes)
    assert received == (takes(**WITHOUT_CENTS) if takes in (Plain, Strict, Packed) else WITHOUT_CENTS)


def test_a_checkpoint_names_the_columns_that_a_commit_has_unloaded(engine, caplog):
    worker, calls = Worker(), []

    def create_bill() -> Bill:
        calls.append("create")
        return committed(engine)

    @worker.task
    def charge():
        checkpoint("bill", create_bill)

    with Recorder(run=worker):
        charge.enqueue()
    assert calls == ["create"]
    [warning] = caplog.messages
    assert "the result of create_bill lacks" in warning
    assert "Bill.cents" in warning


def create_for(engine, customer) -> Bill:
    return committed(engine)


class BillCreator:
    def __call__(self, engine, customer) -> Bill:
        return committed(engine)


def run_checkpoints(functions):
    """Run one job for each function, with a checkpoint that calls it."""
    worker = Worker()

    @worker.task(retries=0)
    def charge(index: int):
        checkpoint("bill", functions[index])

    with Recorder(run=worker):
        for index in range(len(functions)):
            charge.enqueue(index)


@pytest.mark.parametrize("function", [create_for, BillCreator()])
def test_a_checkpoint_names_the_unloaded_columns_of_a_partial_call(engine, caplog, function):
    run_checkpoints([partial(function, engine, "ada")])
    assert "Bill.cents" in caplog.text


class Unprintable:
    def __repr__(self):
        raise RuntimeError("its session is closed")


@pytest.mark.parametrize("function", [create_for, BillCreator()])
def test_the_warning_of_a_checkpoint_neither_shows_nor_keeps_its_arguments(engine, caplog, function):
    run_checkpoints([partial(function, engine, customer) for customer in ("ada", "bob", Unprintable())])

    [warning] = caplog.messages
    name = "create_for" if function is create_for else "BillCreator"
    assert warning.startswith(f"the result of {name} lacks")
    assert "ada" not in str(guards._counts)


@pytest.mark.parametrize("returns", [..., Bill])
def test_a_copy_of_a_loaded_row_gives_no_warning(engine, caplog, returns):
    copy = loaded_without(engine).model_copy(update={"secret": ""})
    assert passed_on(copy, returns) == [STORED]
    assert caplog.messages == []


def test_a_copy_of_a_partly_loaded_row_is_named_for_what_it_lacks(engine, caplog):
    copy = loaded_without(engine, "cents").model_copy(update={"secret": ""})
    assert passed_on(copy, ..., Any) == [WITHOUT_CENTS]
    assert "instead: Bill.cents." in caplog.text


def test_the_check_of_rows_runs_no_query(engine):
    queries = []

    def count(*_):
        queries.append(1)

    with Session(engine) as session:
        rows = session.exec(select(Bill).where(Bill.id == 1).options(defer(Bill.cents))).all()
        worker = Worker()
        give, _, _ = steps(worker, rows)
        sqlalchemy.event.listen(engine, "before_cursor_execute", count)
        with Recorder(run=worker):
            assert give.enqueue().result() == [WITHOUT_CENTS]
        sqlalchemy.event.remove(engine, "before_cursor_execute", count)
    assert queries == []


def test_importing_sqlmodel_adds_no_work_for_each_item_of_a_plain_result(monkeypatch):
    worker = Worker()
    give, _, _ = steps(worker, [{"id": number} for number in range(500)], list[dict])

    def calls_of_a_job():
        calls = []
        with Recorder() as recorder:
            give.enqueue()
            sys.setprofile(lambda *_: calls.append(1))
            recorder.work(worker)
            sys.setprofile(None)
        return len(calls)

    calls_of_a_job()  # imports and caches
    with_sqlmodel = calls_of_a_job()
    monkeypatch.delitem(sys.modules, "sqlmodel")
    assert with_sqlmodel - calls_of_a_job() < 500
