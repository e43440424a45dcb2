"""Takes the project in `project/` through pairs of conditions, with real processes and databases."""

import json
import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

import django
import psycopg
import pytest

from raftq.bench import temporary_postgres
from tests.django.combinations.conditions import CONDITIONS, REQUIRED, covering_combinations

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("django-combinations")]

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


@pytest.mark.parametrize("combination", COMBINATIONS)
def test_committed_calls_run_once_others_never_and_jobs_outlast_dropped_connections(
    combination, raftq_server, tmp_path, request
):
    conditions = dict(zip(CONDITIONS, combination, strict=True))
    if "pool" in combination and django.VERSION < (5, 1):  # it has no pool
        conditions["database"] = "persistent"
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
