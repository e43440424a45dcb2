"""The databases of the scenarios, and the faults that another client can cause in them."""

import os
import shutil
import socket
import sqlite3
import subprocess
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psycopg
import pymysql

from raftq.bench import temporary_postgres
from raftq.node.local.polling import wait_until
from tests.outbox.search.proxies import SocketProxy
from tests.support.missing import skip_or_fail

TASKS, MESSAGES = "raftq_outboxtask", "raftq_outbox_messages"


def require(why_unavailable):
    if why_unavailable:
        skip_or_fail(why_unavailable)


class Database:
    """`direct` and `url` reach the database itself. `faulty` and `faulty_url` go through `proxy`."""

    tables = (TASKS, MESSAGES)
    url = faulty_url = proxy = None

    def execute(self, *statements):
        with closing(self.connect()) as connection:
            return execute(connection, *statements)

    @contextmanager
    def holding(self, *statements):
        """Keep a transaction open after these statements, and roll it back."""
        with closing(self.connect()) as connection:
            execute(connection, *statements)
            yield

    def pending(self):
        """Return the queue of each pending row."""
        conditions = {TASKS: "expires_at IS NULL", MESSAGES: "refusal IS NULL"}
        queries = (f"SELECT queue FROM {table} WHERE {conditions[table]}" for table in self.tables)
        return [queue for query in queries for (queue,) in self.execute(query)]

    def locking_rows(self, queue):
        return self.holding("BEGIN", f"SELECT 1 FROM {MESSAGES} WHERE queue = '{queue}' LIMIT 1 FOR UPDATE")

    def inserting(self):
        columns = "result_id, enqueued_at, backend, queue, job, trace, message_id, refusal"
        job = '{"task": "none", "args": [-1, 0]}'
        values = f"'{'0' * 32}', now(), 'default', 'tasks-a', '{job}', '{{}}', '', ''"
        return self.holding("BEGIN", f"INSERT INTO {TASKS} ({columns}) VALUES ({values})")

    @contextmanager
    def ignoring_outcomes(self):
        """Let a trigger keep every pending row pending, without an error."""
        self.execute(*self.CREATE_TRIGGERS)
        yield
        self.execute(*self.DROP_TRIGGERS)


def execute(connection, *statements):
    cursor = connection.cursor()
    for statement in statements:
        cursor.execute(statement)
    return list(cursor.fetchall()) if cursor.description else []


class Sqlite(Database):
    CREATE_TRIGGERS = (
        f"CREATE TRIGGER a BEFORE DELETE ON {MESSAGES} BEGIN SELECT RAISE(IGNORE); END",
        f"CREATE TRIGGER b BEFORE UPDATE ON {TASKS} WHEN OLD.expires_at IS NULL BEGIN SELECT RAISE(IGNORE); END",
    )
    DROP_TRIGGERS = ("DROP TRIGGER a", "DROP TRIGGER b")

    def __init__(self, stack: ExitStack, folder: Path):
        self._file = folder / "shop.db"
        options = {"transaction_mode": "IMMEDIATE", "timeout": 120}
        self.direct = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(self._file), "OPTIONS": options}
        self.faulty = self.direct | {"OPTIONS": options | {"timeout": 0.5}}
        self.url = self.faulty_url = f"sqlite:///{self._file}"

    def connect(self):
        return sqlite3.connect(self._file, timeout=120, isolation_level=None)

    def locking_table(self):
        return self.holding("BEGIN IMMEDIATE")


class Postgres(Database):
    CREATE_TRIGGERS = (
        "CREATE FUNCTION ignore() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'",
        f"CREATE TRIGGER a BEFORE DELETE ON {MESSAGES} FOR EACH ROW EXECUTE FUNCTION ignore()",
        (
            f"CREATE TRIGGER b BEFORE UPDATE ON {TASKS} FOR EACH ROW WHEN (OLD.expires_at IS NULL) "
            "EXECUTE FUNCTION ignore()"
        ),
    )
    DROP_TRIGGERS = (f"DROP TRIGGER a ON {MESSAGES}", f"DROP TRIGGER b ON {TASKS}")

    def __init__(self, stack: ExitStack, folder: Path):
        require(temporary_postgres.why_unavailable())
        self.url = stack.enter_context(temporary_postgres.running()).url
        host = self.url.partition("host=")[2]
        self.proxy = stack.enter_context(
            closing(SocketProxy(folder / ".s.PGSQL.5432", self._serve_relays(stack, host)))
        )
        self.direct = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test", "HOST": host}
        self.faulty, self.faulty_url = self.direct | {"HOST": str(folder)}, self.url.replace(host, str(folder))

    def _serve_relays(self, stack: ExitStack, host: str) -> str:
        """Return the socket to which the proxy forwards."""
        return f"{host}/.s.PGSQL.5432"

    def connect(self):
        return psycopg.connect(self.url, autocommit=True)

    def locking_table(self):
        return self.holding("BEGIN", f"LOCK TABLE {TASKS}")


class PooledPostgres(Postgres):
    """The relays connect through PgBouncer, which may give each transaction another server connection."""

    def _serve_relays(self, stack: ExitStack, host: str) -> str:
        program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
        require(program is None and "PgBouncer is not installed: apt-get install pgbouncer")
        settings = Path(host, "pgbouncer.ini")
        settings.write_text(
            f"[databases]\n* = host={host} user=test\n[pgbouncer]\nunix_socket_dir = {host}\nlisten_port = 6432\n"
            "auth_type = any\npool_mode = transaction\nserver_round_robin = 1\n"
        )
        settings.chmod(0o644)
        user = settings.parent.owner() if os.geteuid() == 0 else None
        pooler = stack.enter_context(subprocess.Popen([program, "-q", settings], user=user))
        stack.callback(pooler.kill)
        path = f"{host}/.s.PGSQL.6432"
        wait_until(lambda: _listens(pooler, path), 120, "PgBouncer to start")
        return path


def _listens(server, path) -> bool:
    assert server.poll() is None
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(path) == 0


class Mariadb(Database):
    tables = (TASKS,)
    CREATE_TRIGGERS = (
        (
            f"CREATE TRIGGER b BEFORE UPDATE ON {TASKS} FOR EACH ROW IF OLD.expires_at IS NULL THEN "
            "SET NEW.expires_at = NULL, NEW.message_id = '', NEW.refusal = ''; END IF"
        ),
    )
    DROP_TRIGGERS = ("DROP TRIGGER b",)

    def __init__(self, stack: ExitStack, folder: Path):
        program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
        require(program is None and "MariaDB is not installed: apt-get install mariadb-server-core")
        data, self._socket = Path(stack.enter_context(tempfile.TemporaryDirectory())), str(folder / "mariadb")
        flags = [f"--datadir={data}", f"--socket={self._socket}", "--skip-networking", "--skip-grant-tables"]
        flags += [
            "--innodb-log-file-size=8M",
            "--innodb-flush-log-at-trx-commit=0",
            *["--user=root"] * (not os.geteuid()),
        ]
        server = stack.enter_context(subprocess.Popen([program, "--no-defaults", *flags], stderr=subprocess.DEVNULL))
        stack.callback(server.kill)
        wait_until(lambda: _listens(server, self._socket), 120, "MariaDB to start")
        with closing(self.connect(None)) as connection:
            execute(connection, "CREATE DATABASE shop CHARACTER SET utf8mb4")
        self.proxy = stack.enter_context(closing(SocketProxy(folder / "proxy", self._socket)))
        self.direct = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "test", "HOST": self._socket}
        self.faulty = self.direct | {"HOST": str(folder / "proxy")}

    def connect(self, database="shop"):
        return pymysql.connect(user="test", database=database, autocommit=True, unix_socket=self._socket)

    def locking_table(self):
        return self.holding(f"LOCK TABLES {TASKS} WRITE")

    def locking_rows(self, queue):
        first = self.execute(
            f"SELECT coalesce(min(number), 0) FROM {TASKS} WHERE queue = '{queue}' AND expires_at IS NULL"
        )
        return self.holding("BEGIN", f"SELECT 1 FROM {TASKS} WHERE number = {first[0][0]} FOR UPDATE")


DATABASES = {"sqlite": Sqlite, "postgresql": Postgres, "pgbouncer": PooledPostgres, "mysql": Mariadb}
