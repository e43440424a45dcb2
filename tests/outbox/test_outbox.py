"""Messages that commit with the rows of a SQLite database, on a real node. `tests/cluster/test_outbox.py` has
PostgreSQL."""

import asyncio
import sqlite3
import threading
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from raftq import Client, Forbidden, NewMessage, NextMessage, Patience, SyncQueue, Worker, outbox
from raftq.outbox import connections, queue_sender, sqlite_lock, table_discovery
from raftq.outbox.interfaces import Sender
from raftq.outbox.message_table import MessageTable
from raftq.outbox.relay_thread import Relay
from raftq.outbox.schema import insert_statement
from raftq.testing import Recorder, Server
from tests.outbox.helpers import bodies, rows


@dataclass
class Charge:
    order: int


def test_a_message_is_sent_if_and_only_if_its_transaction_commits(
    client: Client, db: sqlite3.Connection, relay: Relay
) -> None:
    outbox.enqueue(db, "jobs", "rolled back")
    db.rollback()
    outbox.enqueue(db, "jobs", "committed")
    relay.send_waiting()
    assert client.queues() == []
    db.commit()
    relay.send_waiting()
    relay.send_waiting()
    assert bodies(client) == ["committed"]
    assert rows(db) == 0


def test_sqlalchemy_stores_messages_in_its_transactions(client: Client, file: Path, relay: Relay) -> None:
    engine = create_engine(f"sqlite:///{file}")
    with Session(engine) as session:
        outbox.enqueue(session, "jobs", "rolled back")
    with Session(engine) as session, session.begin():
        outbox.enqueue(session, "jobs", "session")
    with engine.begin() as connection:
        outbox.enqueue(connection, "jobs", "connection: 'é' :a %s")
    scoped = scoped_session(sessionmaker(engine))
    outbox.enqueue(scoped, "jobs", "scoped")
    scoped.commit()
    scoped.remove()
    engine.dispose()
    relay.send_waiting()
    assert bodies(client) == ["session", "connection: 'é' :a %s", "scoped"]


def test_async_sqlalchemy_stores_messages_in_its_transactions(client: Client, file: Path, relay: Relay) -> None:
    async def store() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{file}")
        make = async_sessionmaker(engine)
        async with make() as session:
            await outbox.enqueue(session, "jobs", "rolled back")
        async with make.begin() as session:
            await session.execute(text("SELECT 1"))
            await outbox.enqueue(session, "jobs", "session")
        async with engine.begin() as connection:
            await outbox.enqueue(connection, "jobs", "connection")
        await engine.dispose()

    asyncio.run(store())
    relay.send_waiting()
    assert bodies(client) == ["session", "connection"]


def test_a_message_arrives_as_if_it_had_been_sent_at_once(client: Client, db: sqlite3.Connection, relay: Relay) -> None:
    options: list[dict[str, Any]] = [
        {"group": "ada", "priority": 3, "attributes": {"a": 1, "b": "é"}},
        {"delay_seconds": 600},
        {"eta": datetime.now(UTC) + timedelta(hours=1)},
        {"dedup_id": "a"},
    ]
    given = [b"\0\xff", "é", 2**70, {"a": [1, None]}, Charge(1)]
    for queue in ("direct", "outbox"):
        client.queue(queue).define()
    for body in given:
        for option in options:
            client.queue("direct").enqueue(body, **option)
            outbox.enqueue(db, "outbox", body, **option)
    db.commit()
    relay.send_waiting()
    for state in ("ready", "delayed"):
        direct, sent = (client.queue(queue).peek(state=state).messages for queue in ("direct", "outbox"))
        for one, other in zip(sent, direct, strict=True):
            assert (one.body, one.attributes, one.group) == (other.body, other.attributes, other.group)
            assert (one.priority, one.due_ms or 0) == (other.priority, pytest.approx(other.due_ms or 0, abs=300_000))
        assert len(sent) >= len(given)


@pytest.mark.sweep
def test_messages_are_sent_in_their_order_and_queues_take_turns(
    client: Client, db: sqlite3.Connection, relay: Relay
) -> None:
    for number in range(250):
        outbox.enqueue(db, "jobs", number)
    outbox.enqueue(db, "others", 1)
    db.commit()
    relay.send_waiting()
    assert bodies(client) == list(range(250))
    assert bodies(client, "others") == [1]


@pytest.mark.sweep
def test_large_messages_are_sent_in_several_requests(
    client: Client, db: sqlite3.Connection, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = list[int]()
    send = SyncQueue.enqueue_many

    def counted(queue: SyncQueue, messages: Sequence[NewMessage], **options: Any) -> Any:
        sizes.append(len(messages))
        return send(queue, messages, **options)

    monkeypatch.setattr(SyncQueue, "enqueue_many", counted)
    for number in range(10):
        outbox.enqueue(db, "jobs", str(number) * 1_000_000)
    db.commit()
    relay.send_waiting()
    assert sizes == [5, 5]
    assert client.queue("jobs").stats()["ready"] == 10


@pytest.mark.sweep
@pytest.mark.parametrize("options", [{}, {"dedup_id": "a", "dedup_until": "leased"}, {"replace_key": "a"}])
def test_a_message_is_enqueued_once_though_its_relay_was_killed(
    client: Client,
    db: sqlite3.Connection,
    file: Path,
    relay: Relay,
    monkeypatch: pytest.MonkeyPatch,
    options: dict[str, Any],
) -> None:
    outbox.enqueue(db, "jobs", "once", **options)
    db.commit()

    def killed(*_: object) -> None:
        raise sqlite3.OperationalError("the process was killed")

    with monkeypatch.context() as patched:
        patched.setattr(MessageTable, "record_outcomes", killed)
        with closing(table_discovery.open_outbox(f"sqlite:///{file}")) as first:
            Relay(first, client).send_waiting()
    [message] = client.lease("jobs")
    client.ack("jobs", [message.receipt])
    relay.send_waiting()
    assert client.queue("jobs").stats()["totals"]["enqueued"] == 1
    assert rows(db) == 0


@pytest.mark.sweep
def test_a_refused_message_stays_with_the_reason_and_delays_no_other(
    client: Client, db: sqlite3.Connection, relay: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    for body in ("first", "x" * (2 << 20), "last"):
        outbox.enqueue(db, "jobs", body)
    for message in ('{"body": 1, "bdy": 2}', "x", '{"body": "by SQL"}'):
        db.execute(insert_statement("sqlite", "?", "?", "?"), (message, "jobs", message))
    db.commit()
    relay.send_waiting()
    assert bodies(client) == ["first", "last", "by SQL"]
    refusals = [refusal for (refusal,) in db.execute("SELECT refusal FROM raftq_outbox_messages ORDER BY number")]
    assert len(refusals) == 3
    assert "at most 1,048,576 bytes" in refusals[0]
    assert len(caplog.messages) == 3
    relay.send_waiting()
    assert len(caplog.messages) == 3


def test_a_full_queue_takes_what_fits_and_delays_no_other(
    raftq_server: Server, client: Client, db: sqlite3.Connection, file: Path
) -> None:
    client.queue("jobs").define(max_messages=2)
    for number in range(5):
        outbox.enqueue(db, "jobs", number)
    outbox.enqueue(db, "others", 1)
    db.commit()
    with Client(raftq_server.url, patience=Patience(timeout_seconds=0, attempt_seconds=60)) as hasty:
        relay = Relay(table_discovery.open_outbox(f"sqlite:///{file}"), hasty)
        for _ in range(5):
            relay.send_waiting()
        assert (bodies(client), bodies(client, "others")) == ([0, 1], [1])
        client.queue("jobs").change(max_messages=None)
        relay.send_waiting()
        relay._outbox.close()
    assert bodies(client) == [0, 1, 2, 3, 4]


def test_messages_wait_for_a_cluster_that_does_not_answer(
    raftq_server: Server, client: Client, db: sqlite3.Connection, file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for queue in ("jobs", "others"):
        outbox.enqueue(db, queue, 1)
    db.commit()
    patience = Patience(timeout_seconds=0.3, attempt_seconds=0.1)
    with Client(raftq_server.url, patience=patience) as hasty:
        relay = Relay(table_discovery.open_outbox(f"sqlite:///{file}"), hasty)
        with raftq_server.silent():
            relay.send_waiting()
            assert rows(db) == 2
        relay._outbox.close()
    assert len([line for line in caplog.messages if line.startswith("cannot send the messages of the outbox")]) == 1
    with Client(raftq_server.url) as patient:
        relay = Relay(table_discovery.open_outbox(f"sqlite:///{file}"), patient)
        relay.send_waiting()
        relay._outbox.close()
    assert (bodies(client), bodies(client, "others"), rows(db)) == ([1], [1], 0)


def test_a_missing_table_is_named_with_the_command_that_prints_it(
    client: Client, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "empty.db"
    with closing(sqlite3.connect(file)) as db:
        with pytest.raises(RuntimeError, match="`raftq outbox sql` prints"):
            outbox.enqueue(db, "jobs", 1)
        engine = create_engine(f"sqlite:///{file}")
        with engine.begin() as connection, pytest.raises(RuntimeError, match="`raftq outbox sql` prints"):
            outbox.enqueue(connection, "jobs", 1)
        engine.dispose()
        db.execute("CREATE TABLE other (a)")
        db.commit()
    relay = Relay(table_discovery.open_outbox(f"sqlite:///{file}"), client)
    relay.send_waiting()
    relay.send_waiting()
    [line] = caplog.messages
    assert line.endswith("`raftq outbox sql` prints the SQL")
    relay._outbox.close()


@pytest.mark.sweep
def test_sqlalchemy_creates_the_same_table(client: Client, db: sqlite3.Connection, tmp_path: Path) -> None:
    metadata, engine = MetaData(), create_engine(f"sqlite:///{tmp_path / 'new.db'}")
    outbox.add_table(metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        made = connection.execute(text("PRAGMA table_info(raftq_outbox_messages)")).fetchall()
        outbox.enqueue(connection, "jobs", 1)
    engine.dispose()
    columns = [(name, kind.lower()) for _, name, kind, *_ in made]
    assert columns == [
        (name, kind.lower()) for _, name, kind, *_ in db.execute("PRAGMA table_info(raftq_outbox_messages)")
    ]
    table = table_discovery.open_outbox(f"sqlite:///{tmp_path / 'new.db'}")
    Relay(table, client).send_waiting()
    table.close()
    assert bodies(client) == [1]


def test_what_has_no_transaction_is_refused() -> None:
    engine = create_engine("sqlite://")
    for wrong in (engine, sessionmaker(engine), None, "postgresql://host/name"):
        with pytest.raises(TypeError, match="the session or the connection that has the transaction"):
            outbox.enqueue(wrong, "jobs", 1)


def test_a_recorder_has_the_messages_of_the_outbox(db: sqlite3.Connection) -> None:
    worker, done = Worker(), list[int]()

    @worker.handler("charges")
    def charge(given: Charge) -> None:
        done.append(given.order)

    with Recorder() as recorder:
        outbox.enqueue(db, charge, Charge(7), group="ada")
        [message] = recorder.enqueued("charges")
        assert (message.body, message.group) == ({"order": 7}, "ada")
        recorder.work(worker)
    assert done == [7]
    assert rows(db) == 1


@pytest.mark.sweep
def test_a_refused_message_is_not_refused_again_while_its_queue_is_full(
    raftq_server: Server, client: Client, db: sqlite3.Connection, file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    client.queue("jobs").define(max_messages=1)
    for body in ("x" * (2 << 20), 1, 2, 3):
        outbox.enqueue(db, "jobs", body)
    db.commit()
    with Client(raftq_server.url, patience=Patience(timeout_seconds=0, attempt_seconds=60)) as hasty:
        relay = Relay(table_discovery.open_outbox(f"sqlite:///{file}"), hasty)
        for _ in range(4):
            relay.send_waiting()
        relay._outbox.close()
    assert bodies(client) == [1]
    assert len([line for line in caplog.messages if line.startswith("the cluster refuses")]) == 1


@pytest.mark.sweep
def test_a_worker_sends_the_rows_beside_its_work(client: Client, db: sqlite3.Connection, file: Path) -> None:
    worker, done = Worker(), []

    @worker.handler("charges")
    def charge(given: Charge) -> None:
        done.append(given.order)
        if given.order == 2:
            worker.stop()

    client.queue("charges").define()
    outbox.relay(worker, f"sqlite:///{file}")
    outbox.enqueue(db, charge, Charge(1))
    db.commit()
    asyncio.run(worker.run(until_empty=True))
    assert done == [1]

    def store() -> None:
        with closing(sqlite3.connect(file)) as other, other:
            outbox.enqueue(other, charge, Charge(2))

    worker.on_start(lambda: threading.Timer(0.1, store).start())
    asyncio.run(asyncio.wait_for(worker.run(), 60))
    assert done == [1, 2]
    assert [thread.name for thread in threading.enumerate() if thread.name == "raftq-outbox"] == []


def test_an_id_that_the_database_has_not_made_yet_is_explained(file: Path) -> None:
    class Base(DeclarativeBase): ...

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)

    worker = Worker()

    @worker.handler("charges")
    def charge(given: Charge) -> None: ...

    engine = create_engine(f"sqlite:///{file}")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        order = Order()
        session.add(order)
        with pytest.raises(TypeError, match=r"charge takes Charge.* call session\.flush\(\) before"):
            outbox.enqueue(session, charge, Charge(order.id))
        session.flush()
        outbox.enqueue(session, charge, Charge(order.id))
    engine.dispose()


def test_rows_that_cannot_be_deleted_are_sent_once(client: Client, db: sqlite3.Connection, relay: Relay) -> None:
    db.execute("CREATE TRIGGER stay BEFORE DELETE ON raftq_outbox_messages BEGIN SELECT RAISE(ABORT, 'no'); END")
    for body in range(3):
        outbox.enqueue(db, "jobs", body)
        db.commit()
        relay.send_waiting()
    assert rows(db) == 3
    db.execute("DROP TRIGGER stay")
    relay.send_waiting()
    assert (bodies(client), rows(db)) == ([0, 1, 2], 0)
    assert client.stats("jobs")["totals"]["duplicates"] == 0


def test_a_slow_relay_commits_its_progress_between_requests(
    client: Client, db: sqlite3.Connection, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = list[tuple[int, str]]()
    send = SyncQueue.enqueue_many

    def noted(queue: SyncQueue, messages: Sequence[NewMessage], **options: Any) -> Any:
        requests.append((rows(db), options["request_id"]))
        return send(queue, messages, **options)

    monkeypatch.setattr(SyncQueue, "enqueue_many", noted)
    monkeypatch.setattr(queue_sender, "COMMIT_SECONDS", 0.0)
    for number in range(3):
        outbox.enqueue(db, "jobs", number, dedup_id=str(number), dedup_until="done")
    db.commit()
    ids = [key for (key,) in db.execute("SELECT id FROM raftq_outbox_messages ORDER BY number")]
    relay.send_waiting()
    assert requests == list(zip([3, 2, 1], ids, strict=True))
    assert bodies(client) == [0, 1, 2]


def test_a_transaction_that_has_read_can_write_while_the_relay_waits_for_it(
    client: Client, db: sqlite3.Connection, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(_seconds: float) -> None:
        outbox.enqueue(db, "jobs", 2)
        db.commit()

    monkeypatch.setattr(connections, "time", SimpleNamespace(sleep=write, monotonic=time.monotonic))
    outbox.enqueue(db, "jobs", 1)
    db.commit()
    db.execute("BEGIN")
    assert rows(db) == 1
    relay.send_waiting()
    assert (bodies(client), rows(db)) == ([1, 2], 0)


def test_a_forbidden_row_blocks_only_the_rows_after_it_until_it_is_allowed(client, db, relay, monkeypatch):
    enqueue_many = SyncQueue.enqueue_many

    def forbid_follow_ups(queue, messages, **options):
        if any(message.then for message in messages):
            raise Forbidden(403, {"detail": "The token lacks produce on mails."})
        return enqueue_many(queue, messages, **options)

    for number in range(5):
        outbox.enqueue(db, "jobs", number, then=[NextMessage(queue="mails", body=1)] if number == 3 else [])
    db.commit()
    with monkeypatch.context() as patch:
        patch.setattr(SyncQueue, "enqueue_many", forbid_follow_ups)
        relay.send_waiting()
    assert bodies(client) == [0, 1, 2]
    relay.send_waiting()
    assert bodies(client) == [0, 1, 2, 3, 4]


def test_a_row_that_another_relay_is_sending_waits_unless_that_relay_is_frozen(db, file, relay, monkeypatch):
    outbox.enqueue(db, "jobs", 1)
    db.commit()
    now = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(sqlite_lock, "time", now)
    with (
        closing(connections.SqliteConnection(file)) as other,
        MessageTable(other, None, Sender("europe", has_codec=False)).claim_oldest("jobs", 9) as claimed,
    ):
        relay.send_waiting()
        assert (len(claimed), rows(db)) == (1, 1)
        now.monotonic = lambda: sqlite_lock.FROZEN_SECONDS
        relay.send_waiting()
        assert rows(db) == 0


def test_a_copy_of_the_database_repeats_no_id_although_it_repeats_row_numbers(client, db, relay):
    outbox.enqueue(db, "jobs", "in the backup")
    db.commit()
    with closing(sqlite3.connect(":memory:")) as backup:
        db.backup(backup)
        for body in "original", "restored":
            outbox.enqueue(db, "jobs", body)
            db.commit()
            relay.send_waiting()
            backup.backup(db)
    assert bodies(client) == ["in the backup", "original", "restored"]
