"""Strict calls, large calls, signals and checkpoints in the transactions of a real PostgreSQL."""

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.outbox.search.databases import DATABASES

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("client")
def test_calls_signals_and_checkpoints_follow_only_a_real_commit():
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        database = DATABASES["postgresql"](stack, Path(folder))
        command = [sys.executable, Path(__file__).with_name("postgresql_program.py"), json.dumps(database.direct)]
        found = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    assert found["posted"] == ["in a transaction", "outside", "beside a rollback", "reconnected"]
    assert found["signals"] == ["committed"]

    assert (found["booked"], found["rows"]) == (["aborted", "committed"], ["committed"])
    assert found["jobs"]["committed"] == "done"
    assert "was not seen to commit" in found["jobs"]["aborted"]

    assert [found["jobs"][read] for read in ("composed read", "bytes", "lock")] == ["done"] * 3
    assert "was not seen to commit" in found["jobs"]["composed write"]
