"""The outbox with the sessions, schemas and settings that the manuals of PostgreSQL's libraries show. The tests share
one server, whose encoding is SQL_ASCII as after `initdb` without a locale."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from sqlalchemy import Column, Engine, Integer, MetaData, NullPool, create_engine, func, select
from sqlalchemy.orm import Session, declarative_base
from sqlalchemy.sql.dml import UpdateBase

from raftq import Client, outbox
from raftq.bench import temporary_postgres
from raftq.client.connection import development
from raftq.client.errors import Unavailable
from raftq.node.local import http_probe
from raftq.outbox import deployment, presence, table_discovery
from raftq.outbox.relay_thread import Relay
from raftq.testing import Server
from tests.cluster.programs import Start, done
from tests.support.missing import skip_or_fail

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("outbox-setups")]

NewUrl = Callable[[], str]
NewRelay = Callable[[str], Relay]


@pytest.fixture(scope="module")
def new_url() -> Iterator[NewUrl]:
    """Create an empty database."""
    if why := temporary_postgres.why_unavailable():
        skip_or_fail(why)
    names = (f"shop{number}" for number in count())
    with temporary_postgres.running(encoding="SQL_ASCII") as server:

        def create() -> str:
            name = next(names)
            execute(server.url, f"CREATE DATABASE {name}")
            return server.url.replace("/postgres?", f"/{name}?")

        yield create


@pytest.fixture
def url(new_url: NewUrl) -> str:
    return new_url()


@pytest.fixture
def client(raftq_server: Server) -> Iterator[Client]:
    with Client(raftq_server.url) as client:
        client.queue("jobs").define()
        yield client


@pytest.fixture
def new_relay(client: Client) -> Iterator[NewRelay]:
    with ExitStack() as stack:
        yield lambda url: Relay(stack.enter_context(closing(table_discovery.open_outbox(url))), client)


def execute(url: str, *statements: str) -> None:
    with psycopg.connect(url, autocommit=True) as db:
        for statement in statements:
            db.execute(statement)


def store(url: str, body: str, schema: str = "public", **options: Any) -> None:
    with psycopg.connect(url, **options) as db:
        for statement in (f"CREATE SCHEMA IF NOT EXISTS {schema}", f"SET search_path = {schema}", *outbox.statements()):
            db.execute(statement)
        outbox.enqueue(db, "jobs", body)


def bodies(client: Client) -> list[Any]:
    return [message.body for message in client.queue("jobs").peek().messages]


def engine_of(url: str, **options: Any) -> Engine:
    url = url.replace("postgresql:", "postgresql+psycopg:") + "&client_encoding=utf8"
    return create_engine(url, poolclass=NullPool, **options)


def order_model(*engines: Engine, schema: str | None = None) -> Any:
    base = declarative_base(metadata=MetaData(schema=schema))
    order: Any = type("Order", (base,), {"__tablename__": "orders", "id": Column(Integer, primary_key=True)})
    outbox.add_table(base.metadata)
    for engine in engines:
        base.metadata.create_all(engine)
    return order


def counts(engine: Engine, order: Any) -> list[int | None]:
    """Return the numbers of orders and of messages."""
    with engine.connect() as db:
        return [db.scalar(select(func.count()).select_from(table)) for table in order.metadata.sorted_tables]


def test_a_relay_leaves_no_state_but_its_heartbeat_that_a_pooler_would_pass_on(client: Client, url: str) -> None:
    with closing(table_discovery.open_outbox(url)) as tables:
        for _ in range(6):  # psycopg would prepare a statement at its sixth use
            store(url, "größe", cursor_factory=psycopg.RawCursor)
            Relay(tables, client).send_waiting()
        for state in ("pg_listening_channels()", "pg_prepared_statements"):
            query = f"SELECT * FROM {state}"  # noqa: S608 - the names are constants
            assert tables._connection.execute(query) == []
        locks = "SELECT mode, classid::bigint FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
        assert tables._connection.execute(locks) == [("ShareLock", int.from_bytes(b"rftd"))]
    assert bodies(client) == ["größe"] * 6


def test_a_read_only_database_holds_its_rows_back(
    client: Client, url: str, new_relay: NewRelay, caplog: pytest.LogCaptureFixture
) -> None:
    store(url, "once")
    new_relay(f"{url}&options=-cdefault_transaction_read_only%3Don").send_waiting()
    assert bodies(client) == []
    assert "read-only" in caplog.messages[0]
    new_relay(url).send_waiting()
    assert bodies(client) == ["once"]


def test_rows_in_other_schemas_are_reported_until_the_url_names_them(
    client: Client, url: str, new_relay: NewRelay, caplog: pytest.LogCaptureFixture
) -> None:
    for schema in ("acme", "bolt"):
        store(url, schema, schema)
    relay = new_relay(url)
    relay.send_waiting()
    assert "add schema=acme,bolt" in caplog.messages[0]
    store(url, "public")
    new_relay(f"{url}&schema=acme").send_waiting()
    relay.send_waiting()
    assert bodies(client) == ["acme", "public"]
    caplog.clear()
    for _ in range(3):
        relay.survey()
    [line] = caplog.messages
    assert line.startswith("rows wait in bolt.raftq_outbox_messages")
    execute(url, "ALTER TABLE acme.raftq_outbox_messages DROP COLUMN queue")  # a broken table delays no other
    new_relay(f"{url}&schema=*").send_waiting()
    assert bodies(client) == ["acme", "public", "bolt"]


@pytest.mark.parametrize("setup", ["binds", "replica", "schema", "translated schema", "two phases"])
def test_a_session_commits_order_and_message_together(url: str, setup: str) -> None:
    execute(url, "CREATE SCHEMA sales")
    translation = {None: "sales"} if setup == "translated schema" else None
    engine = engine_of(url, execution_options={"schema_translate_map": translation})
    replica = engine_of(f"{url}&options=-cdefault_transaction_read_only%3Don")
    order = order_model(engine, schema="sales" if setup == "schema" else None)

    class Routing(Session):
        def get_bind(self, mapper: Any = None, clause: Any = None, **_: Any) -> Engine:
            return engine if self._flushing or isinstance(clause, UpdateBase) else replica

    session = {
        "binds": Session(binds={order: engine}),
        "replica": Routing(),
        "two phases": Session(engine, twophase=True),
    }.get(setup, Session(engine))
    with session:
        for end in (session.rollback, session.commit):
            session.execute(select(order))
            session.add(order())
            session.flush()
            outbox.enqueue(session, "jobs", 1)
            end()
    assert counts(engine, order) == [1, 1]


def test_a_session_that_writes_to_another_database_is_refused(new_url: NewUrl) -> None:
    default, sales = engine_of(new_url()), engine_of(new_url())
    order = order_model(default, sales)
    with Session(default, binds={order: sales}) as session:
        session.add(order())
        session.flush()
        with pytest.raises(ValueError, match=r"session\.connection\(bind_arguments="):
            outbox.enqueue(session, "jobs", "after the order")
        session.rollback()

        outbox.enqueue(session, "jobs", "before the order")
        session.add(order())
        with pytest.raises(ValueError, match="one commit could fail"):
            session.commit()
        session.rollback()
        assert counts(default, order) == counts(sales, order) == [0, 0]

        session.add(order())
        outbox.enqueue(session.connection(bind_arguments={"mapper": order}), "jobs", "as advised")
        session.commit()
        session.execute(select(order))
        outbox.enqueue(session, "jobs", "after a read")
        session.commit()
    assert (counts(default, order), counts(sales, order)) == ([0, 1], [1, 1])


PROJECT = """
import json, os
import django
from django.conf import settings

server = json.loads(os.environ["SERVER"])


class Router:
    def db_for_read(self, model, **hints):
        return "replica"


settings.configure(
    INSTALLED_APPS=["raftq.django"],
    DATABASES={"default": server, "replica": server | {"NAME": "template1"}},
    DATABASE_ROUTERS=[Router()],
    TASKS={"default": {"BACKEND": "raftq.django.RaftqBackend"}},
)
django.setup()
from django.core.management import call_command
from django.db import connection, transaction
from raftq import Client, outbox
from raftq.django.relay import ProjectOutbox
from raftq.outbox.relay_thread import Relay
"""

BOTH_KINDS = """
from shop import note


def enqueue():
    with transaction.atomic():
        outbox.enqueue(connection, "jobs", "message")
        for value in json.loads(os.environ["VALUES"]):
            note.enqueue(value).refresh()


call_command("migrate", verbosity=0)
enqueue()
with Client() as client:
    Relay(ProjectOutbox("default", 0, sends_messages=True), client).send_waiting()
enqueue()
"""


def django_database(url: str) -> str:
    access = psycopg.conninfo.conninfo_to_dict(url)
    server = {"ENGINE": "django.db.backends.postgresql", "USER": "test", "HOST": access["host"]}
    return json.dumps(server | {"NAME": access["dbname"]})


def test_both_relays_send_both_kinds_of_rows_of_django_unchanged(
    client: Client, url: str, new_relay: NewRelay, environ: dict[str, str], start: Start, tmp_path: Path
) -> None:
    values = [{"surname": "Lovelace", "id": 1}, 1e16, "a\0b", "\\u0000"]
    environ |= {"SERVER": django_database(url), "VALUES": json.dumps(values)}
    environ["PYTHONPATH"] += os.pathsep + str(tmp_path)
    (tmp_path / "project.py").write_text(PROJECT + BOTH_KINDS)
    (tmp_path / "shop.py").write_text("from django.tasks import task\n@task\ndef note(value): ...")
    done(start("project"))
    assert bodies(client) == ["message"]
    new_relay(url).send_waiting()
    assert bodies(client) == ["message"] * 2
    assert repr([message.body["args"][0] for message in client.queue("default").peek().messages]) == repr(values * 2)


ABORTED = """
from contextlib import nullcontext, suppress
from django.db import DatabaseError, connections
from shop import note

call_command("migrate", verbosity=0)
callbacks = []
for name, block in [("aborted", nullcontext()), ("recovered", transaction.atomic("replica"))]:
    with transaction.atomic("replica"):
        transaction.on_commit(lambda: callbacks.append(name), "replica")
        note.enqueue(name)
        with suppress(DatabaseError), block:
            connections["replica"].cursor().execute("SELECT 1 / 0")
assert callbacks == ["aborted", "recovered"], "Django runs them in both cases"
"""


def test_a_task_stays_held_if_the_commit_of_another_database_rolls_back_after_a_caught_error(
    client, url, new_relay, environ, start, tmp_path
):
    environ |= {"SERVER": django_database(url)}
    environ["PYTHONPATH"] += os.pathsep + str(tmp_path)
    (tmp_path / "project.py").write_text(PROJECT + ABORTED)
    (tmp_path / "shop.py").write_text("from django.tasks import task\n@task\ndef note(value): ...")
    done(start("project"))
    new_relay(url).send_waiting()
    assert [message.body["args"] for message in client.queue("default").peek().messages] == [["recovered"]]


TAKEOVER = """
import time
from types import SimpleNamespace
from unittest.mock import Mock
from raftq import Worker
from raftq.django import relay as django_relay
from raftq.outbox import presence, table_discovery


@Worker(codec=Mock()).handler("jobs")
def keep(text: str): ...


def sent_after(seconds):
    clock.now += seconds
    relay.send_waiting()
    return [message.body for message in client.queue("jobs").peek().messages]


clock = django_relay.time = presence.time = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
call_command("migrate", verbosity=0)
outbox.enqueue(connection, "jobs", "public")
outbox.enqueue(connection, keep, "secret")
dedicated = table_discovery.open_outbox(os.environ["DATABASE"])
dedicated.tables()
with Client() as client, connection.cursor() as cursor:
    scope = django_relay.WorkerScope({}, frozenset({"default"}))
    outbox_of_worker = ProjectOutbox("default", 0, sends_messages=True, scope=scope)
    relay = Relay(outbox_of_worker, client)
    assert sent_after(0) == sent_after(600) == []
    with outbox_of_worker.surveys()["default"](False) as tables:
        [warning] = tables["raftq_outbox_messages"]().warnings
    assert "leaves them to a separate relay" in warning
    dedicated.close()
    name = "datname = current_database() AND application_name = 'raftq outbox'"
    while cursor.execute(f"SELECT 1 FROM pg_stat_activity WHERE {name}").fetchall():
        time.sleep(0.01)
    assert sent_after(59) == []
    assert sent_after(2) == ["public"]
"""


def test_the_worker_of_django_yields_to_a_dedicated_relay_while_it_is_connected(
    client: Client, url: str, new_relay: NewRelay, environ: dict[str, str], start: Start, tmp_path: Path
) -> None:
    environ |= {"SERVER": django_database(url), "DATABASE": url}
    environ["PYTHONPATH"] += os.pathsep + str(tmp_path)
    (tmp_path / "project.py").write_text(PROJECT + TAKEOVER)
    done(start("project"))
    new_relay(url).send_waiting()
    assert bodies(client) == ["public"], "this relay has no codec either"


@pytest.fixture
def pooled_url(url: str) -> Iterator[str]:
    """The URL of the same database behind PgBouncer, where all clients share one server connection."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        skip_or_fail("PgBouncer is not installed: apt-get install pgbouncer")
    folder = url.partition("host=")[2]
    settings = Path(folder, "pgbouncer.ini")
    settings.write_text(
        f"[databases]\n* = host={folder} user=test\n[pgbouncer]\nunix_socket_dir = {folder}\nlisten_port = 6432\n"
        "auth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n"
    )
    settings.chmod(0o644)
    with subprocess.Popen([program, "-q", settings], user=settings.parent.owner() if os.geteuid() == 0 else None) as it:
        try:
            while True:
                assert it.poll() is None
                try:
                    execute(pooled := f"{url}&port=6432")
                    break
                except psycopg.OperationalError:
                    time.sleep(0.01)
            yield pooled
        finally:
            it.kill()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Any:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(presence, "time", clock)
    return clock


def yields_after(seconds: int, relays: presence.SeparateRelays, db: Any, clock: Any) -> bool:
    """Let a worker look for relays once a second."""
    for _ in range(seconds):
        clock.now += 1
        relays.look(lambda sql: db.execute(sql).fetchall())
    return relays.may_be_running()


@pytest.mark.parametrize("name", [None, "shop"])
def test_behind_pgbouncer_a_worker_yields_to_a_relay_until_a_minute_after_it_stops(
    url, pooled_url, new_relay, clock, name
):
    store(url, "first")
    relays, relay = presence.SeparateRelays(), new_relay(pooled_url)
    with psycopg.connect(pooled_url, autocommit=True, prepare_threshold=None, application_name=name) as db:
        assert not yields_after(1, relays, db, clock)
        for _ in range(2):
            db.execute("SELECT pg_sleep(1)")  # a heartbeat has the time in seconds
            relay.send_waiting()
            assert yields_after(60, relays, db, clock)
        locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
        assert db.execute(locks).fetchall() == [(2,)], "one for workers, and one for raftq dev"
        relay._outbox.close()
        assert db.execute("SHOW application_name").fetchall() == [((name or "raftq outbox").encode(),)], (
            "0.9.0 looks for this"
        )
        assert not yields_after(1, relays, db, clock)
        clock.now += 600
        assert yields_after(1, relays, db, clock), "after an outage, the relay gets time to return"


def test_behind_pgbouncer_a_worker_yields_to_the_name_of_a_relay_without_a_heartbeat(pooled_url, clock):
    with psycopg.connect(pooled_url, autocommit=True, application_name="raftq outbox") as old_relay:
        old_relay.execute("SELECT")
        with psycopg.connect(pooled_url, autocommit=True, prepare_threshold=None) as db:
            assert yields_after(100, presence.SeparateRelays(), db, clock)


def test_behind_pgbouncer_a_worker_yields_to_a_relay_in_a_long_transaction(url, pooled_url, clock):
    relay = table_discovery.open_outbox(pooled_url)._connection
    with closing(relay), psycopg.connect(url, autocommit=True) as db, relay.transaction():
        relay.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        assert yields_after(100, presence.SeparateRelays(), db, clock)


def test_behind_pgbouncer_a_relay_sends_without_the_privilege_for_its_heartbeat(client, url, pooled_url, new_relay):
    store(url, "sent")
    execute(
        url,
        "CREATE ROLE lockless",
        "GRANT ALL ON raftq_outbox_messages TO lockless",
        "REVOKE ALL ON FUNCTION pg_try_advisory_lock_shared(bigint) FROM public",
    )
    execute(pooled_url, "SET ROLE lockless")
    new_relay(pooled_url).send_waiting()
    assert bodies(client) == ["sent"]


@pytest.fixture
def send_in_development(monkeypatch: pytest.MonkeyPatch) -> Callable[[Relay], None]:
    def send(relay: Relay) -> None:
        with monkeypatch.context() as patch:
            patch.setenv(development.NODES_VARIABLE, "http://127.0.0.1:7701")
            relay.send_waiting()

    return send


@pytest.mark.parametrize("route", ["url", "pooled_url"])
def test_raftq_dev_takes_no_rows_once_it_has_seen_the_relay_of_a_deployment(
    client, url, new_relay, send_in_development, caplog, request, route
):
    routed_url = request.getfixturevalue(route)
    store(url, "first")
    deployed, local = new_relay(routed_url), new_relay(routed_url)
    deployed.send_waiting()

    store(url, "of production")
    send_in_development(local)
    deployed._outbox.close()  # as for a restart
    send_in_development(local)

    assert bodies(client) == ["first"]
    assert caplog.text.count("raftq dev takes none of its rows") == 1
    assert local.when_empty().done()


def test_raftq_dev_relays_beside_its_like_and_a_deployment_of_another_database(
    client, url, new_url, new_relay, send_in_development
):
    other_url = new_url()
    store(other_url, "elsewhere")
    new_relay(other_url).send_waiting()

    for body in "first", "second":
        store(url, body)
        send_in_development(new_relay(url))
    assert bodies(client) == ["elsewhere", "first", "second"]


def test_behind_pgbouncer_an_old_heartbeat_does_not_keep_raftq_dev_away(
    client, url, pooled_url, new_relay, send_in_development
):
    store(url, "local")
    key = f"{int.from_bytes(b'rftd') << 32} + extract(epoch FROM now())::bigint - {deployment.VALID_SECONDS + 1}"
    execute(pooled_url, f"SELECT pg_advisory_lock_shared({key})")
    send_in_development(new_relay(pooled_url))
    assert bodies(client) == ["local"]


def test_a_relay_that_has_lost_its_connection_renews_its_heartbeat_at_once(url, new_relay, monkeypatch):
    monkeypatch.setattr(deployment, "RENEWAL_SECONDS", 3600)
    store(url, "first")
    deployed = new_relay(url)
    deployed.send_waiting()

    others = "datname = current_database() AND pid <> pg_backend_pid()"
    execute(url, f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE {others}")  # noqa: S608 - a constant
    for _ in range(2):
        deployed.send_waiting()
    assert new_relay(url)._outbox.deployment.exists()


def test_a_relay_keeps_its_heartbeat_while_its_cluster_is_down(client, url, new_relay, monkeypatch, caplog):
    def fail(*_: Any, **__: Any) -> None:
        raise Unavailable("no node responds")

    store(url, "of production")
    monkeypatch.setattr(type(client.queue("jobs")), "enqueue_many", fail)
    deployed = new_relay(url)
    deployed.send_waiting()

    assert "no node responds" in caplog.text
    assert holds_heartbeat(deployed)


def test_a_relay_keeps_its_heartbeat_while_a_table_fails(url, new_relay, caplog):
    store(url, "of production")
    execute(url, "ALTER TABLE raftq_outbox_messages RENAME message TO renamed")
    deployed = new_relay(url)
    deployed.send_waiting()

    assert "cannot send" in caplog.text
    assert holds_heartbeat(deployed)


def holds_heartbeat(relay: Relay) -> bool:
    """The server may release the lock of a closed connection late, so only the present connection counts."""
    heartbeats = presence.heartbeats_query(deployment._KEY_CLASS)
    return bool(relay._outbox.deployment._connection.execute(f"{heartbeats} AND pid = pg_backend_pid()"))


def test_a_row_with_an_infinite_time_stops_no_other(client, url, new_relay):
    store(url, "infinite")
    execute(url, "UPDATE raftq_outbox_messages SET enqueued_at = 'infinity'")
    store(url, "next")
    new_relay(url).send_waiting()
    assert bodies(client) == ["infinite", "next"]


INFINITE_TASK = """
from shop import note

call_command("migrate", verbosity=0)
with transaction.atomic():
    note.enqueue("infinite")
    connection.cursor().execute("UPDATE raftq_outboxtask SET enqueued_at = 'infinity'")
    note.enqueue("next")
with Client() as client:
    Relay(ProjectOutbox("default", 0), client).send_waiting()
"""


def test_a_task_with_an_infinite_time_stops_no_other(client, url, environ, start, tmp_path):
    environ |= {"SERVER": django_database(url)}
    environ["PYTHONPATH"] += os.pathsep + str(tmp_path)
    (tmp_path / "project.py").write_text(PROJECT + INFINITE_TASK)
    (tmp_path / "shop.py").write_text("from django.tasks import task\n@task\ndef note(value): ...")
    done(start("project"))
    assert [message.body["args"] for message in client.queue("default").peek().messages] == [["infinite"], ["next"]]


def test_a_failure_names_its_schema_and_a_dropped_schema_is_no_failure(url, new_relay, caplog, monkeypatch):
    monkeypatch.setattr(table_discovery, "LIST_SECONDS", 3600)
    for schema in ("kept", "dropped"):
        store(url, schema, schema)
    relay = new_relay(f"{url}&schema=*")
    relay.send_waiting()
    execute(url, "DROP SCHEMA dropped CASCADE")
    relay.send_waiting()
    assert "cannot send" not in caplog.text
    execute(url, "ALTER TABLE kept.raftq_outbox_messages DROP refusal")
    relay.send_waiting()
    assert "kept.raftq_outbox_messages: " in caplog.text


@pytest.mark.parametrize(
    ("policies", "is_hidden"),
    [
        ([], True),
        (["USING (queue = 'other')"], True),
        (["TO test USING (true)"], True),
        (["USING (true)", "AS RESTRICTIVE USING (queue = 'other')"], True),
        (["TO ROLE USING (true)"], False),
    ],
)
def test_row_level_security_that_may_hide_rows_is_reported(client, url, new_relay, caplog, policies, is_hidden):
    role = "of_" + psycopg.conninfo.conninfo_to_dict(url)["dbname"]
    store(url, "first")
    execute(url, f"CREATE ROLE {role} LOGIN", f"GRANT SELECT, DELETE ON raftq_outbox_messages TO {role}")
    relay = new_relay(url.replace("test@", f"{role}@"))
    relay.send_waiting()
    relay.survey()
    execute(url, "ALTER TABLE raftq_outbox_messages ENABLE ROW LEVEL SECURITY")
    for number, policy in enumerate(policies):
        execute(url, f"CREATE POLICY p{number} ON raftq_outbox_messages {policy.replace('ROLE', role)}")
    store(url, "second")
    relay.send_waiting()
    relay.survey()
    relay.survey()
    assert bodies(client) == ["first", "second"][: 1 if is_hidden else 2]
    assert ["row-level security" in line for line in caplog.messages] == [True] * is_hidden
    assert [each.is_hidden for each in relay.backlogs().values()] == [is_hidden]


def test_a_relay_alone_serves_its_metrics_and_stays_healthy_without_its_database(environ, start, tmp_path):
    environ["RAFTQ_OUTBOX"] = f"sqlite:///{tmp_path}/missing.db"
    relay = start("raftq.cli", "outbox", "relay", "--health-port", "0", stderr=subprocess.PIPE)
    address = relay.stderr.readline().split()[-1]
    assert any("cannot send the messages" in line for line in relay.stderr)
    assert http_probe.request("GET", f"{address}/healthz", seconds=60).status == 200
    assert 'missing.db"} 0' in http_probe.request("GET", f"{address}/metrics", seconds=60).text
    relay.terminate()
    done(relay)


def test_a_probe_finds_the_rows_of_served_schemas_and_leaves_no_lock(url, new_relay):
    store(url, "sent", schema='"100%"')
    store(url, "not served")
    strict = "options=-cdefault_transaction_isolation%3Dserializable"
    relay = new_relay(f"{url}&schema=100%25&{strict}")
    relay.send_waiting()
    finds_nothing = relay._outbox.probe()

    with psycopg.connect(f"{url}&{strict}") as application:
        application.execute("SELECT count(*) FROM raftq_outbox_messages")  # this keeps others' predicate locks
        assert finds_nothing()
        locks = "SELECT count(*) FROM pg_locks WHERE relation = %s::regclass"
        assert application.execute(locks, ['"100%".raftq_outbox_messages']).fetchone() == (0,)

    store(url, "new", schema='"100%"')
    assert not finds_nothing()


def test_a_probe_stops_waiting_for_a_migration(url, new_relay):
    store(url, "sent")
    relay = new_relay(url)
    relay.send_waiting()
    with psycopg.connect(url) as migration:
        migration.execute("LOCK TABLE raftq_outbox_messages")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            relay._outbox.probe()()


def test_behind_pgbouncer_a_relay_with_a_url_does_not_probe(url, pooled_url, new_relay):
    store(url, "sent")
    relay = new_relay(pooled_url)
    relay.send_waiting()
    assert relay._outbox.probe() is None
