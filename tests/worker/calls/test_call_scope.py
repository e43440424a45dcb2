"""What begins and ends with a call is the same on all roads: coroutine, thread and process, each single and bulk."""

import json
import os
import sqlite3
import subprocess
import sys
from collections import defaultdict
from contextlib import closing
from itertools import product
from types import SimpleNamespace

import pytest

from tests.worker.calls import scope_program
from tests.worker.calls.scope_program import BODIES, TRACE
from tests.worker.modes import MODES

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module", params=list(product(MODES, ["single", "bulk"])), ids="-".join)
def road(request, tmp_path_factory, pytestconfig):
    """Run the program. `events` maps each kind of event to the bodies of its jobs, and to their values."""
    folder = tmp_path_factory.mktemp("road")
    command = [sys.executable, "-m", scope_program.__name__, *request.param]
    environment = os.environ | {"PYTHONPATH": str(pytestconfig.rootpath)}

    with closing(sqlite3.connect(folder / "db")) as database:
        database.execute("CREATE TABLE words (word TEXT)")
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        rows = [word for (word,) in database.execute("SELECT word FROM words")]

    events = defaultdict(list)
    for event, body, value in map(json.loads, (folder / "events").read_text().splitlines()):
        events[event].append((body, value))
    return SimpleNamespace(is_bulk=request.param[1] == "bulk", rows=rows, events=events)


def test_a_transaction_that_a_call_leaves_open_takes_no_row_of_a_later_call(road):
    assert road.rows == ["stores"]


def test_each_call_has_its_own_application_context(road):
    assert road.events["earlier state"] == [(body, []) for body in BODIES]


def test_the_teardown_runs_once_and_gets_the_error_that_fails_the_call(road):
    errors = {"forgets": "RuntimeError", "raises": "ConnectionError"}
    assert road.events["teardown"] == [(body, errors.get(body)) for body in BODIES]


def test_a_missing_await_fails_only_its_own_call(road):
    reasons = dict(road.events["dead letter"])
    assert reasons.keys() == {"forgets", "raises"}
    assert "coroutine 'sleep' was never awaited" in reasons["forgets"]


def test_only_a_single_job_has_a_current_delivery(road):
    assert road.events["delivery"] == [("looks", None if road.is_bulk else "looks")]
    assert road.events["is bulk"] == [("looks", road.is_bulk)]


def test_only_a_single_job_continues_the_trace_of_its_message(road):
    assert road.events["trace"] == [("looks", None if road.is_bulk else TRACE)]
