"""Rows of SQLModel: a column that was not loaded never arrives as its default, and the checks run no query."""

import contextvars
import enum
import pickle
import sys
import uuid
from collections import deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from types import MappingProxyType
from typing import Any

import msgspec
import pydantic
import pytest
import sqlalchemy
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy.orm import defer
from sqlmodel import AutoString, Field, Session, SQLModel, create_engine, select

from raftq import Client, JobFailed, NewMessage, Rejected, Worker, checkpoint, current_delivery
from raftq.client.encoding.body_encoding import encode
from raftq.client.values import check
from raftq.client.values.columns import rows_in
from raftq.testing import Recorder
from tests.worker.memory_worker import drain, with_memory_node

TASKS = "raftq.tasks"
STORED = {"id": 1, "status": "paid", "cents": 4200, "revision": 5}
WITHOUT_CENTS = {"id": 1, "status": "paid", "revision": 5}


class Bill(SQLModel, table=True):
    id: int | None = Field(None, primary_key=True)
    status: str = "new"
    cents: int = 0
    revision: int = Field(0, sa_column_kwargs={"onupdate": sqlalchemy.text("revision + 1")})
    secret: str = Field("", exclude=True)


class Payment(SQLModel, table=True):
    id: uuid.UUID = Field(primary_key=True)
    day: date
    total: Decimal
    details: dict[str, date] = Field({}, sa_type=sqlalchemy.JSON)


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
        session.refresh(bill, ["id", "status", "revision", "secret"])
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


@pytest.mark.sweep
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


@pytest.mark.sweep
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


@pytest.mark.sweep
@settings(max_examples=25)
@given(columns=st.sets(st.sampled_from(["status", "cents", "revision", "secret"])), place=st.integers(0, 3))
def test_a_warning_names_exactly_the_columns_that_the_stored_result_lacks(engine, columns, place):
    row = loaded_without(engine, *columns)
    result = [row, [row], {"bill": row}, Envelope(bill=row)][place]
    warnings = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(check._log, "_warned", set())
        patch.setattr(check._log, "warning", lambda _format, text: warnings.append(text))
        [received] = passed_on(result)

    stored = received if place == 0 else received[0 if place == 1 else "bill"]
    assert stored == {name: value for name, value in STORED.items() if name not in columns}
    named = {name for name in Bill.model_fields if any(f"Bill.{name}" in text for text in warnings)}
    assert named == STORED.keys() - stored.keys()


@pytest.mark.sweep
@pytest.mark.parametrize("takes", [Any, dict[str, int | str], Plain, Strict, Packed])
def test_a_partly_loaded_row_reaches_every_kind_of_step_with_its_own_keys_only(engine, takes):
    [received] = passed_on(loaded_without(engine, "cents"), Bill, takes)
    assert received == (takes(**WITHOUT_CENTS) if takes in (Plain, Strict, Packed) else WITHOUT_CENTS)


@dataclass
class Charge:
    id: int
    status: str
    revision: int
    cents: int = 0


@pytest.mark.sweep
@pytest.mark.parametrize(("takes", "runs"), [(Charge, 0), (Plain, 1), (Bill, 1)])
@with_memory_node
async def test_a_next_task_gets_no_default_for_an_unloaded_column_and_no_warning(client, engine, takes, runs, caplog):
    worker = Worker(client)
    _, take, got = steps(worker, None, takes=takes)

    @worker.task
    async def find():
        return loaded_without(engine, "cents")

    await find.using(then=take.with_result()).aenqueue()
    await drain(worker)

    assert len(got) == runs
    assert ("`result.cents` is not loaded" in caplog.text, "lacks columns" in caplog.text) == (not runs, False)


def test_a_partly_loaded_row_reaches_a_step_that_its_job_does_not_name_with_a_warning(engine, caplog):
    worker, got = Worker(), []

    @worker.handler("find")
    def find():
        return loaded_without(engine, "cents")

    @worker.handler("take")
    def take(bill: dict):
        got.append(bill)

    with Recorder() as recorder, Client() as client:
        client.queue("find").enqueue(None, then=take.with_result())
        recorder.work(worker)
    assert (got, "instead: Bill.cents." in caplog.text) == ([WITHOUT_CENTS], True)


def assert_lacks_cents(bill):
    assert bill.id is not None
    with pytest.raises(sqlalchemy.exc.InvalidRequestError, match=r"Bill.cents .* added to Bill later. Load the row by"):
        getattr(bill, "cents", 0)


def as_result(row):
    worker = Worker()
    give, _, _ = steps(worker, row, Bill)
    with Recorder(run=worker):
        return give.enqueue().result()


def as_next_task(row):
    return passed_on([row], Any, list[Bill])[0][0]


def as_next_handler(row):
    worker, got = Worker(), []
    give, _, _ = steps(worker, Envelope(bill=row))

    @worker.handler("bills")
    def take(envelope: Envelope):
        got.append(envelope.bill)

    with Recorder(run=worker):
        give.using(then=take.with_result()).enqueue()
    return got[0]


def as_next_step_of_a_part(row):
    worker = Worker()
    give, take, got = steps(worker, row, Bill, Bill)
    with Recorder(run=worker), Client().batch("bills") as batch:
        give.using(batch=batch, then=take.with_result()).enqueue()
    return got[0]


def as_checkpoint(row, returns=Bill):
    worker, got = Worker(), []

    def load() -> returns:
        return row

    @worker.task
    def charge():
        got.append(checkpoint("bill", load))

    with Recorder(run=worker):
        charge.enqueue()
    return got[0]


def as_argument(row):
    worker = Worker()
    _, take, got = steps(worker, None, takes=Bill)
    with Recorder(run=worker):
        take.enqueue(row)
    return got[0]


@pytest.mark.sweep
@pytest.mark.parametrize("road", [as_result, as_next_task, as_next_handler, as_next_step_of_a_part, as_checkpoint])
def test_an_unloaded_column_arrives_unloaded(engine, road):
    received = road(loaded_without(engine, "cents"))

    assert received.model_dump() == WITHOUT_CENTS
    assert_lacks_cents(received)
    assert_lacks_cents(pickle.loads(pickle.dumps(received)))
    assert_lacks_cents(as_argument(received))


def test_a_committed_row_that_nothing_may_read_arrives_with_its_key_only(engine):
    with Session(engine) as session:
        session.add(row := Bill(cents=4200))
        session.commit()
        session.refresh(row, ["secret"])

    assert_lacks_cents(as_checkpoint(row))
    assert "id" not in vars(row)


def test_an_excluded_column_that_is_unloaded_does_not_arrive_as_its_default(engine):
    with pytest.raises(Rejected, match=r"`result\.secret` is not loaded"):
        as_checkpoint(committed(engine))


def test_a_committed_row_is_refused_before_the_next_step_of_a_part(engine):
    with pytest.raises(Rejected, match="a commit has unloaded"):
        as_next_step_of_a_part(committed(engine))


def test_a_column_that_was_added_after_a_result_raises_and_names_the_cure():
    assert_lacks_cents(passed_on(WITHOUT_CENTS, dict, Bill)[0])


def test_a_dict_without_a_primary_key_is_a_new_row_with_defaults():
    assert passed_on({"status": "paid"}, dict, Bill)[0].cents == 0


def test_a_merge_keeps_the_stored_value_of_an_unloaded_column_and_an_add_inserts_the_row(engine):
    with Session(engine) as session:
        assert session.merge(as_result(loaded_without(engine, "cents"))).cents == 4200

    with Session(engine) as session:
        session.add(copy := as_result(WITHOUT_CENTS | {"id": 1000}))
        session.commit()
        assert (copy.status, copy.cents) == ("paid", 0)


def test_an_annotation_that_would_give_an_unloaded_column_its_default_refuses_the_row(engine):
    with pytest.raises(Rejected, match="cents` is not loaded"):
        as_checkpoint(loaded_without(engine, "cents"), Amount)
    with pytest.raises(Rejected, match="cents` is not loaded"):
        passed_on(loaded_without(engine, "cents"), Amount)

    assert as_checkpoint(loaded_without(engine, "cents"), Plain) == Plain(**WITHOUT_CENTS)


def test_the_own_ack_of_a_job_passes_no_committed_row_to_a_next_step(engine):
    worker = Worker()
    _, take, got = steps(worker, None, takes=Amount)

    @worker.task
    def create():
        current_delivery().ack(result=committed(engine))

    with Recorder(run=worker), pytest.raises(Rejected, match="a commit has unloaded this Bill"):
        create.using(then=take.with_result()).enqueue()
    assert got == []


def handler_for(kind):
    def take(body: kind):
        pass

    return Worker().handler("bills")(take)


@pytest.mark.sweep
@pytest.mark.parametrize("build", [committed, lambda engine: loaded_without(engine, "cents")], ids=["all", "one"])
@pytest.mark.parametrize(
    "send",
    [
        as_argument,
        lambda row: handler_for(Bill).enqueue(row),
        lambda row: handler_for(Amount).message(row),
        lambda row: handler_for(Envelope).enqueue_many([Envelope(bill=row)]),
        lambda row: Client().queue("bills").enqueue({"bill": row}),
        lambda row: Client().queue("bills").enqueue(Envelope(bill=row)),
    ],
    ids=["task", "handler", "dataclass", "nested", "by name", "nested by name"],
)
def test_a_sender_refuses_a_row_whose_unloaded_column_could_become_a_default(engine, build, send):
    with Recorder() as recorder, pytest.raises((TypeError, ValueError), match="refresh"):
        send(build(engine))
    assert recorder.enqueued("bills") == []


@pytest.mark.parametrize("kind", [dict, Any, Plain, Strict])
def test_a_handler_that_needs_no_unloaded_column_takes_the_row(engine, kind):
    assert handler_for(kind).message(loaded_without(engine, "cents")).body == WITHOUT_CENTS


def test_a_column_that_a_sender_has_left_out_gets_its_default():
    worker, got = Worker(), []

    @worker.handler("bills")
    def take(bill: Bill):
        got.append(bill)

    with Recorder() as recorder:
        Client().queue("bills").enqueue({"id": 7})
        recorder.work(worker)
    assert got[0].status == as_argument(Bill(id=7)).status == "new"


def test_the_columns_of_a_row_arrive_as_declared_and_a_json_column_keeps_its_json():
    columns = {"id": uuid.UUID(int=7), "day": date(2027, 1, 4), "total": Decimal("1.10")}
    [received] = passed_on(Payment(**columns), Payment, Payment)
    assert {name: getattr(received, name) for name in columns} == columns

    [received] = passed_on({"day": "soon", "details": {"due": "2027-01-04"}}, dict, Payment)
    assert (received.day, received.details) == ("soon", {"due": "2027-01-04"})


class Note(SQLModel, table=True):
    id: int = Field(primary_key=True)
    data: bytes


class Photo(SQLModel, table=True):
    model_config = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    id: int = Field(primary_key=True)
    data: bytes
    day: date | None = None


class Upload(SQLModel, table=True):
    model_config = pydantic.ConfigDict(val_json_bytes="base64")

    id: int = Field(primary_key=True)
    data: bytes


@pytest.mark.parametrize("table", [Note, Upload])
def test_the_bytes_of_a_row_that_writes_them_as_text_arrive_as_they_were(table):
    [received] = passed_on(table(id=1, data=b"YWRh"), table, table)
    assert received.data == b"YWRh"


@with_memory_node
async def test_a_binary_column_is_read_with_the_options_of_its_class(client):
    photo = Photo(id=1, data=b"\x89PNG\xfb\xff\xfe", day=date(2027, 1, 4))
    worker = Worker(client)
    got = []

    @worker.handler("photos")
    async def by_name(body: Photo):
        got.append(body)

    @worker.task
    async def give(argument: Photo) -> Photo:
        return argument

    @worker.task
    async def take(result: Photo):
        got.append(result)

    await client.queue("photos").enqueue(photo)
    await give.using(then=take.with_result()).aenqueue(photo)
    await drain(worker)
    assert [(each.data, each.day) for each in got] == [(photo.data, photo.day)] * 2


@with_memory_node
async def test_a_row_that_a_middleware_commits_arrives_with_its_id(client, engine):
    worker, current = Worker(client), contextvars.ContextVar("session")

    @worker.middleware
    async def unit_of_work(_delivery, proceed):
        with Session(engine, expire_on_commit=False) as session:
            current.set(session)
            await proceed()
            session.commit()

    @worker.task(result_seconds=60)
    async def create() -> Bill:
        current.get().add(bill := Bill(cents=4200))
        return bill

    job = await create.aenqueue()
    await drain(worker)
    assert (await job.aresult()).id is not None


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


class Color(enum.Enum):
    RED = "red"


class UuidAsText(sqlalchemy.TypeDecorator):
    impl = sqlalchemy.String
    cache_ok = True
    python_type = uuid.UUID

    def process_bind_param(self, value, _dialect):
        return value.hex

    def process_result_value(self, value, _dialect):
        return uuid.UUID(value)


class Reversed(sqlalchemy.TypeDecorator):
    impl = sqlalchemy.String
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value[::-1]

    def process_result_value(self, value, _dialect):
        return value[::-1]


class InUtc(sqlalchemy.TypeDecorator):
    impl = sqlalchemy.DateTime
    cache_ok = True

    def process_result_value(self, value, _dialect):
        return value.replace(tzinfo=UTC)


class Site(SQLModel, table=True):
    """SQLModel validates no loaded row, so a column holds what its SQL type loads, whatever its annotation says."""

    id: int = Field(primary_key=True)
    url: pydantic.HttpUrl = Field("https://a.example", sa_type=AutoString)
    token: uuid.UUID = Field(str(uuid.UUID(int=5)), sa_type=sqlalchemy.String)
    color_text: Color = Field("red", sa_type=sqlalchemy.String)
    amount: Amount = Field({"cents": 1}, sa_type=sqlalchemy.JSON)
    tags: set[str] = Field(["a"], sa_type=sqlalchemy.JSON)
    ratio: Decimal = Field(0.5, sa_type=sqlalchemy.Float)
    hook: pydantic.HttpUrl = Field("https://a.example", sa_type=Reversed)
    price: float = Field(0.0, sa_type=sqlalchemy.Numeric(10, 2))

    color: Color = Color.RED
    owner: uuid.UUID = Field(uuid.UUID(int=6), sa_type=UuidAsText)
    paid_at: datetime = Field(datetime(2027, 1, 4, tzinfo=UTC), sa_type=InUtc)
    period: timedelta = timedelta(days=1)
    seen_at: datetime = datetime(2027, 1, 4, tzinfo=UTC)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_a_column_arrives_as_the_database_has_loaded_it_and_can_be_saved(engine):
    Site.__table__.create(engine)
    with Session(engine) as session:
        session.add(Site(id=1, price=1.5))
        session.commit()
        row = session.get(Site, 1)

    worker = Worker()
    _, take, got = steps(worker, None, takes=Site)
    with Recorder(run=worker):
        take.enqueue(row)

    for received in *got, *passed_on(row, Site, Site):
        for name in Site.model_fields:
            before, after = getattr(row, name), getattr(received, name)
            assert (type(after), after) == (type(before), before)
        with Session(engine) as session:
            session.merge(received)
            session.commit()


def test_a_float_that_the_program_has_put_into_a_numeric_column_stays_a_float():
    [received] = passed_on({"price": 1.5}, dict, Site)
    assert (type(received.price), received.price) == (float, 1.5)


def result_of_handler(value, returns):
    worker = Worker()

    @worker.handler("bills", result_seconds=60)
    def give() -> returns:
        return value

    with Recorder(run=worker):
        return give.result(give.enqueue().id)


def test_the_annotation_of_a_handler_that_needs_no_unloaded_column_takes_the_row(engine):
    row = loaded_without(engine, "cents")

    assert result_of_handler(row, Plain) == Plain(**WITHOUT_CENTS)
    assert result_of_handler(row, dict) == WITHOUT_CENTS
    assert_lacks_cents(result_of_handler(row, Bill))


def test_the_annotation_of_a_handler_gives_an_unloaded_column_no_default(engine):
    with pytest.raises(JobFailed, match="would be misread"):
        result_of_handler(loaded_without(engine, "cents"), Amount)


def test_a_refusal_names_a_cure_that_fits_the_row(engine):
    with Session(engine) as session:
        row = session.get(Bill, 1)
        session.commit()
        session.refresh(row, ["status"])
        with pytest.raises(ValueError, match=r"session.refresh\(row, \['cents'\]\)"):
            encode(NewMessage(body=row))

    with pytest.raises(ValueError, match="load the row by its primary key"):
        encode(NewMessage(body=as_result(loaded_without(engine, "cents"))))


@dataclass(slots=True)
class Slotted:
    item: Any


class Wrapped(msgspec.Struct):
    item: Any


class Open(pydantic.BaseModel, extra="allow"):
    pass


HOLDERS = [
    lambda item: [date(2027, 1, 4), item],
    lambda item: (item,),
    lambda item: {"item": item},
    lambda item: MappingProxyType({"item": item}),
    lambda item: deque([item]),
    lambda item: Open(item=item),
    Amount,
    Slotted,
    Wrapped,
]


@pytest.mark.sweep
@settings(max_examples=50)
@given(st.lists(st.sampled_from(HOLDERS), max_size=4))
def test_a_row_is_found_at_any_depth_even_in_a_value_that_contains_itself(holders):
    value = row = Bill()
    for hold in holders:
        value = hold(value)
    cycle = [value]
    cycle += [cycle, cycle]

    assert [id(found) for found in rows_in(cycle)] == [id(row)]

    del cycle[0]
    assert rows_in(cycle) == []


def test_a_row_is_found_in_a_struct_that_the_garbage_collector_does_not_track():
    class Untracked(msgspec.Struct, gc=False):
        bill: Any

    row = Bill()
    assert [id(found) for found in rows_in([Untracked(row)])] == [id(row)]
