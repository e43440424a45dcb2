"""Takes the project in `project/` through pairs of conditions, with real processes and databases."""

import json
import os
import subprocess
import sys
from contextlib import closing, nullcontext, suppress
from contextvars import Context
from pathlib import Path
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

import django
import psycopg
import pytest
from django.db import DataError, OperationalError, transaction
from django.db.utils import ConnectionHandler

from raftq.bench import temporary_postgres
from raftq.worker.threads import django_connections
from tests.django.combinations.conditions import CONDITIONS, REQUIRED, covering_combinations
from tests.worker.processes import query_helpers
from tests.worker.processes.query_program import SLOW, strike_in_query

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("django-combinations")]

MANAGE = Path(__file__).with_name("project") / "manage.py"
COMBINATIONS = [
    pytest.param(each, id="-".join(each), marks=() if each in REQUIRED else pytest.mark.extended)
    for each in covering_combinations()
]


@pytest.fixture(scope="module")
def postgres_url():
    if reason := temporary_postgres.why_unavailable():
        pytest.skip(reason)
    with temporary_postgres.running() as server:
        yield server.url


def new_postgres_database(url):
    name = f"shop{uuid4().hex}"
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    [host] = parse_qs(urlsplit(url).query)["host"]
    return {"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": "test", "HOST": host}


def test_without_autocommit_a_job_does_not_inherit_an_aborted_transaction(postgres_url):
    connection = ConnectionHandler({"default": new_postgres_database(postgres_url) | {"AUTOCOMMIT": False}})["default"]

    def job(sql):
        django_connections.begin_job()
        with connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()

    with closing(connection):
        with pytest.raises(DataError):
            Context().run(job, "SELECT 1 / 0")
        assert Context().run(job, "SELECT 2") == (2,)


def test_the_job_after_a_timeout_in_a_query_gets_a_working_connection(postgres_url, monkeypatch):
    connections = ConnectionHandler({"default": new_postgres_database(postgres_url) | {"CONN_MAX_AGE": None}})
    monkeypatch.setattr(django.db, "connections", connections)
    monkeypatch.setattr(django_connections, "_is_configured", lambda: True)

    def time_out():
        connections["default"].ensure_connection()
        connections["default"].connection.pgconn.send_query(b"SELECT pg_sleep(1)")
        raise TimeoutError

    def next_job():
        with connections["default"].cursor() as cursor:
            cursor.execute("SELECT 2")
            return cursor.fetchone()[0]

    with closing(connections["default"]):
        with pytest.raises(TimeoutError):
            django_connections.call_like_request(time_out)
        assert django_connections.call_like_request(next_job) == 2


@pytest.fixture
def timing_out(postgres_url, monkeypatch):
    """Runs a query on Django's connection, and interrupts the slow one as a job's timeout does."""
    connections = ConnectionHandler({"default": new_postgres_database(postgres_url)})
    monkeypatch.setattr(transaction, "connections", connections)
    with closing(connections["default"]) as connection:
        connection.cursor().execute("CREATE TABLE marks (mark text)")
        strike_in_query(postgres_url, connection.connection.info.backend_pid)
        yield lambda query: connection.cursor().execute(query)


def test_no_commit_hook_runs_for_a_transaction_that_a_timeout_has_undone(timing_out):
    def order():
        with transaction.atomic():
            timing_out("INSERT INTO marks VALUES ('undone')")
            transaction.on_commit(lambda: hooks.append("committed"))
            with suppress(TimeoutError):
                timing_out(SLOW)

    hooks = []
    with pytest.raises(django.db.InternalError, match="nothing was committed"), query_helpers.job():
        order()
    assert (hooks, timing_out("SELECT * FROM marks").fetchall()) == ([], [])


@pytest.mark.parametrize("is_savepoint", [False, True])
def test_a_job_can_save_that_it_has_timed_out(timing_out, is_savepoint):
    with query_helpers.job(), transaction.atomic() if is_savepoint else nullcontext():
        with suppress(TimeoutError), transaction.atomic():
            timing_out("INSERT INTO marks VALUES ('undone')")
            timing_out(SLOW)
        timing_out("INSERT INTO marks VALUES ('timed out')")
    assert timing_out("SELECT * FROM marks").fetchall() == [("timed out",)]


def test_a_job_learns_that_the_lock_of_its_first_query_is_lost(postgres_url):
    connection = ConnectionHandler({"default": new_postgres_database(postgres_url)})["default"]

    def job():
        django_connections.begin_job()
        connection.cursor().execute("SELECT pg_advisory_lock(7)")
        with psycopg.connect(postgres_url) as other:
            other.execute("SELECT pg_terminate_backend(%s, 60000)", [connection.connection.info.backend_pid])
        connection.cursor().execute("SELECT 1")

    with closing(connection), pytest.raises(OperationalError):
        Context().run(job)


@pytest.mark.parametrize("combination", COMBINATIONS)
def test_committed_calls_run_once_others_never_and_jobs_outlast_dropped_connections(
    combination, raftq_server, tmp_path, request
):
    conditions = dict(zip(CONDITIONS, combination, strict=True))
    postgres = None if "sqlite" in combination else new_postgres_database(request.getfixturevalue("postgres_url"))
    environment = os.environ | {
        "RAFTQ_URL": raftq_server.url,
        "DJANGO_SETTINGS_MODULE": "settings",
        "COMBINATION": json.dumps(conditions | {"folder": str(tmp_path), "postgres": postgres}),
    }
    outputs = []

    def manage(*arguments):
        command = [sys.executable, MANAGE, *arguments]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        outputs.append(done.stdout)
        assert done.returncode == 0, done.stdout

    if "test" in combination:
        manage("test", "--noinput", "shop.in_a_test")
    else:
        manage("migrate", "--run-syncdb")
        manage("call")
        manage("raftq_worker", "--until-empty")

    expected = ["committed", "after the drop", "last"]
    if "view" in combination and "autocommit" in combination:
        expected.append("committed: on_commit")
    events = (tmp_path / "events").read_text().splitlines()
    recorded = [f"recorded {text}" for text in expected if "middleware" in combination]
    assert sorted(events) == sorted(expected + recorded), "\n".join(outputs)
