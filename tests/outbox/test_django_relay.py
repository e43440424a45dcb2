"""What Django's relay costs a database server, and how it fits a project's other settings."""

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.outbox.search.databases import DATABASES

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("django-relay"), pytest.mark.usefixtures("raftq_server")]


@pytest.fixture(scope="module", params=["postgresql", pytest.param("mysql", marks=pytest.mark.extended)])
def database(request):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        yield DATABASES[request.param](stack, Path(folder))


def run(function, **settings):
    command = [sys.executable, Path(__file__).with_name("django_relay_program.py"), function, json.dumps(settings)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_a_query_cache_sees_the_writes_of_a_relay_and_serves_none_of_its_reads(database):
    found = run("query_cache", DATABASES={"default": database.direct}, APPS=["cachalot"])
    assert found == {"is_sent": [False, True], "pending": ["a", "b", "c"], "keeps_connection": True}


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_a_query_cache_sees_the_writes_of_a_relay_that_has_reconnected(database):
    found = run("query_cache_after_disconnect", DATABASES={"default": database.direct}, APPS=["cachalot"])
    assert found == {"pending": 0, "is_sent": [False, True]}


def test_a_query_cache_sees_the_writes_of_a_relay_that_has_waited_for_sqlite(tmp_path):
    default = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "main.db"), "OPTIONS": {"timeout": 0}}
    found = run("query_cache_after_busy_database", DATABASES={"default": default}, APPS=["cachalot"])
    assert found == {"pending": 0, "is_sent": [False, True]}


def test_an_idle_poll_is_one_request_and_a_claim_does_not_read_the_backlog(database):
    found = run("costs", DATABASES={"default": database.direct}, OUTBOX_URL=database.url, BACKLOG=2000)
    assert found["idle_requests"] == 1
    assert all(10 <= rows < 300 for rows in found["rows_read"]), found


def assert_refusals_when_read_only(default, server):
    server.clear()
    found = run("read_only", DATABASES={"default": default}, RAFTQ_WORKER="__main__.worker")
    assert found["sent"] == [3, 1, 1]
    assert list(found["errors"]) == ["task", "many tasks", "handler", "Django task"]
    for name, text in found["errors"].items():
        lacks_outbox = "mysql" in default["ENGINE"] and name != "Django task"
        assert ("needs PostgreSQL or SQLite" if lacks_outbox else "is read-only") in text
        assert "transaction.on_commit(" in text


def test_a_call_in_a_read_only_transaction_is_refused_with_advice_that_works(database, raftq_server):
    assert_refusals_when_read_only(database.direct, raftq_server)


def test_a_call_in_a_read_only_connection_of_sqlite_is_refused_too(tmp_path, raftq_server):
    default = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "main.db")}
    assert_refusals_when_read_only(default, raftq_server)


def test_only_postgresql_is_probed_for_tasks(database):
    found = run("probes", DATABASES={"default": database.direct}, OUTBOX_URL=database.url)
    assert found == ([[True, True], [False, False]] if database.url else [[None], [None]])


def test_raftq_dev_leaves_the_tasks_of_a_database_that_a_deployment_relays(database):
    assert run("development_relay", DATABASES={"default": database.direct}) == {"alone": 0, "beside": 1, "deployed": 0}


def test_an_idle_poll_stops_waiting_for_a_locked_table(database):
    options = {"server_side_binding": True, "prepare_threshold": 0} if database.url else {}
    assert run("locked_table", DATABASES={"default": database.direct | {"OPTIONS": options}}) == [True, False]


def test_an_empty_default_database_is_no_failure(tmp_path):
    main = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "main.db")}
    found = run("empty_default", DATABASES={"default": {}, "main": main}, DATABASE_ROUTERS=["__main__.Router"])
    assert found["main"] == found["default"] == {"pending": 0, "has_polled": True}
