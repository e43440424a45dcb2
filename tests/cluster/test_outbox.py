"""Messages that commit with the rows of PostgreSQL, with real processes. They are killed at each step."""

import asyncio
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest
from examples.outbox import post
from sqlalchemy import MetaData, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from raftq import Client, Worker, outbox
from raftq.bench import temporary_postgres
from raftq.node.local.polling import wait_until
from raftq.outbox import table_discovery
from raftq.outbox.relay_thread import Relay
from raftq.testing import Server
from tests.cluster.programs import Start, done

pytestmark = pytest.mark.slow

Database = psycopg.Connection[tuple[Any, ...]]


@pytest.fixture
def client(raftq_server: Server) -> Iterator[Client]:
    with Client(raftq_server.url) as client:
        yield client


@pytest.fixture
def db(database: temporary_postgres.Database, environ: dict[str, str], start: Start) -> Iterator[Database]:
    """An autocommit connection to a database that has the table."""
    environ["RAFTQ_OUTBOX"] = database.url
    with psycopg.connect(database.url, autocommit=True) as db:
        db.execute("\n".join(done(start("raftq.cli", "outbox", "sql"))))
        yield db


def rows(db: Database) -> int:
    [(count,)] = db.execute("SELECT count(*) FROM raftq_outbox_messages").fetchall()
    return int(count)


def bodies(client: Client, queue: str = "jobs") -> list[Any]:
    return [message.body for message in client.queue(queue).peek(limit=500).messages]


def test_every_driver_stores_messages_that_commit_with_its_rows(
    client: Client, database: temporary_postgres.Database, db: Database, start: Start
) -> None:
    socket = database.url.partition("host=")[2]

    async def store() -> None:
        asyncpg_one = await asyncpg.connect(host=socket, user="test", database="postgres")
        async with asyncpg.create_pool(host=socket, user="test", database="postgres", min_size=1) as pool:
            async with pool.acquire() as pooled:
                for name, connection in (("asyncpg", asyncpg_one), ("asyncpg pool", pooled)):
                    for ending in ("rollback", "commit"):
                        transaction = connection.transaction()
                        await transaction.start()
                        await outbox.enqueue(connection, "jobs", f"{name}: {ending}")
                        await getattr(transaction, ending)()
            with pytest.raises(TypeError, match=r"not asyncpg\.pool\.Pool"):
                await outbox.enqueue(pool, "jobs", 1)
        await asyncpg_one.close()
        async with await psycopg.AsyncConnection.connect(database.url) as connection:
            for ending in ("rollback", "commit"):
                await outbox.enqueue(connection, "jobs", f"async psycopg: {ending}")
                await getattr(connection, ending)()
        for driver in ("asyncpg", "psycopg"):
            engine = create_async_engine(f"postgresql+{driver}://test@/postgres?host={socket}")
            async with engine.connect() as connection:
                for ending in ("rollback", "commit"):
                    await outbox.enqueue(connection, "jobs", f"async SQLAlchemy, {driver}: {ending}")
                    await getattr(connection, ending)()
            await engine.dispose()

    asyncio.run(store())
    engine = create_engine(f"postgresql+psycopg://test@/postgres?host={socket}")
    with psycopg.connect(database.url) as plain, engine.connect() as alchemist:
        for name, connection in (("psycopg", plain), ("SQLAlchemy", alchemist)):
            for ending in ("rollback", "commit"):
                outbox.enqueue(connection, "jobs", f"{name}: {ending}")
                getattr(connection, ending)()
    engine.dispose()
    assert rows(db) == 7
    start("raftq.cli", "outbox", "relay")
    wait_until(lambda: rows(db) == 0, 300, "all rows to be sent")
    names = ["asyncpg", "asyncpg pool", "async psycopg", "async SQLAlchemy, asyncpg", "async SQLAlchemy, psycopg"]
    assert bodies(client) == [f"{name}: commit" for name in [*names, "psycopg", "SQLAlchemy"]]


def test_sqlalchemy_creates_the_same_table(database: temporary_postgres.Database, db: Database) -> None:
    def columns() -> list[tuple[Any, ...]]:
        return db.execute(COLUMNS).fetchall() + db.execute(INDEXES).fetchall()

    printed = columns()
    db.execute("DROP TABLE raftq_outbox_messages")
    metadata, engine = MetaData(), create_engine(database.url.replace("postgresql:", "postgresql+psycopg:"))
    outbox.add_table(metadata)
    metadata.create_all(engine)
    engine.dispose()
    assert columns() == printed
    assert len(printed) == 8


COLUMNS = """
SELECT column_name, data_type, is_nullable, identity_generation FROM information_schema.columns
WHERE table_name = 'raftq_outbox_messages' ORDER BY ordinal_position
"""
INDEXES = "SELECT indexdef FROM pg_indexes WHERE tablename = 'raftq_outbox_messages' ORDER BY indexname"


def test_a_commit_notifies_nobody_and_the_relay_finds_its_rows(
    client: Client, database: temporary_postgres.Database, db: Database
) -> None:
    """NOTIFY would make all commits of the server wait for each other."""
    db.execute("LISTEN raftq_outbox_messages")
    client.queue("jobs").define()
    relay = Relay(table_discovery.open_outbox(database.url), client)
    relay.start()
    try:
        for number in range(5):
            outbox.enqueue(db, "jobs", number)
            [message] = client.lease("jobs", wait_seconds=60)
            client.ack("jobs", [message.receipt])
            assert message.body == number
    finally:
        relay.stop()
    assert list(db.notifies(timeout=0)) == []


def test_a_relay_sends_only_the_rows_of_its_namespace(client, database, db, monkeypatch, caplog):
    @Worker().handler("jobs")
    def job(text: str) -> None: ...

    for namespace in ("europe", "default", ""):
        monkeypatch.setenv("RAFTQ_NAMESPACE", namespace)
        outbox.enqueue(db, job, namespace)
    with closing(table_discovery.open_outbox(database.url)) as tables:
        relay = Relay(tables, client)
        relay.send_waiting()
        relay.survey()
        relay.survey()
    assert (bodies(client), rows(db)) == (["default", ""], 1)
    assert "they are for the namespace europe" in caplog.text


def test_a_poll_and_the_search_for_foreign_rows_do_not_read_the_backlog_of_a_queue(database, db):
    db.execute(
        "INSERT INTO raftq_outbox_messages (id, queue, message, enqueued_at) "
        "SELECT n, 'full', '{}', now() FROM generate_series(1, 20000) AS n"
    )
    outbox.enqueue(db, "jobs", 1)
    db.execute("ANALYZE raftq_outbox_messages")
    count = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'raftq_outbox_messages'"
    with closing(table_discovery.open_outbox(database.url)) as tables, tables._connection.send_transaction():
        [table] = tables.tables()
        assert (table.queues(), table.left_to_other_relays()) == (["full", "jobs"], {})
        [(rows_read,)] = tables._connection.execute(count)
    assert 0 < rows_read < 5000


def test_several_relays_keep_the_order_though_one_is_killed_at_each_step(
    client: Client, db: Database, start: Start
) -> None:
    count = 1500
    relays = [start("raftq.cli", "outbox", "relay") for _ in range(3)]
    for number in range(count):
        outbox.enqueue(db, "jobs", number)
        if number in (300, 800):
            relays.pop(0).kill()
            relays.append(start("raftq.cli", "outbox", "relay"))
    wait_until(lambda: rows(db) == 0, 300, "all rows to be sent")
    received: list[Any] = []
    while messages := client.lease("jobs", max=1000):
        received += [message.body for message in messages]
    assert received == list(range(count))


def test_the_relay_continues_after_the_database_was_down(
    client: Client, database: temporary_postgres.Database, environ: dict[str, str], start: Start, tmp_path: Path
) -> None:
    environ["RAFTQ_OUTBOX"] = database.url.replace("test@", "test:secret@")
    log = tmp_path / "log"
    with log.open("wb") as file:
        start("raftq.cli", "outbox", "relay", stderr=file)
        wait_until(lambda: "`raftq outbox sql` prints the SQL" in log.read_text(), 300, "the log to name the table")
        with psycopg.connect(database.url) as db:
            for statement in outbox.statements():
                db.execute(statement)
            outbox.enqueue(db, "jobs", 1)
        wait_until(lambda: client.queues() and bodies(client) == [1], 300, "the first message")
        database.stop()
        wait_until(lambda: log.read_text().count("retrying") == 2, 300, "the log to say so")
        database.start()
        with psycopg.connect(database.url) as db:
            outbox.enqueue(db, "jobs", 2)
        wait_until(lambda: bodies(client) == [1, 2], 300, "the second message")
    assert "secret" not in log.read_text()


def test_every_payment_is_posted_once_though_relay_and_worker_are_killed(
    database: temporary_postgres.Database, raftq_server: Server, environ: dict[str, str], start: Start
) -> None:
    """Programs of `examples/outbox.py`."""
    environ["RAFTQ_OUTBOX"] = database.url
    done(start("examples.outbox", "prepare"))
    done(start("examples.outbox", "pay", "account-0", "1000"))
    paid = Counter({"account-0": 1000})
    with psycopg.connect(database.url, autocommit=True) as db, Client(raftq_server.url) as client:
        payments = client.queue("payments")
        for cents in range(1, 200):
            account = f"account-{cents % 7}"
            with db.transaction():
                [made] = db.execute(PAY, (account, cents)).fetchone() or ()
                outbox.enqueue(db, post.using(group=account).message(made, account, cents))
            paid[account] += cents

        # Kill the relay after it has enqueued some messages, before it deletes their rows.
        db.execute(HANG)
        relay = start("raftq.cli", "outbox", "relay")
        deleting = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        wait_until(lambda: db.execute(f"SELECT count(*) {deleting}").fetchone() == (1,), 300, "the relay to delete")
        assert payments.stats()["ready"] == 100
        relay.kill()
        db.execute(f"SELECT pg_terminate_backend(pid) {deleting}")
        db.execute("DROP TRIGGER hang ON raftq_outbox_messages")
        assert rows(db) == 200

        # Kill the worker after it has posted some payments, before it can ack them. It is the next relay, too.
        def start_worker() -> subprocess.Popen[str]:
            return start("raftq.cli", "worker", "examples.outbox:worker")

        with ExitStack() as silence:
            with db.transaction():
                db.execute("LOCK TABLE posted")
                worker = start_worker()
                waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
                wait_until(lambda: db.execute(waiting).fetchone() == (5,), 300, "the worker to post")
                wait_until(lambda: rows(db) == 0, 300, "the relay to go on")
                assert payments.stats()["totals"]["enqueued"] == 200
                silence.enter_context(raftq_server.silent())
            wait_until(lambda: db.execute("SELECT count(*) FROM posted").fetchone() == (5,), 300, "some payments")
            worker.kill()
            worker.wait()
        start_worker()
        wait_until(lambda: payments.stats()["totals"]["acked"] == 200, 300, "all payments to be acked")
        assert dict(db.execute("SELECT account, cents FROM balances").fetchall()) == paid


PAY = "INSERT INTO payments (account, cents) VALUES (%s, %s) RETURNING id"
HANG = """
CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(600); RETURN NULL; END';
CREATE TRIGGER hang BEFORE DELETE ON raftq_outbox_messages FOR EACH ROW EXECUTE FUNCTION hang();
"""
