"""`raftq worker` beside a RAFTQ_OUTBOX that only its module sets, as `load_dotenv()` does."""

import sqlite3
from contextlib import closing

import pytest

from raftq import outbox

pytestmark = pytest.mark.slow

PROGRAM = """
import os
from raftq import Worker, outbox

os.environ.setdefault("RAFTQ_OUTBOX", %r)
worker = Worker()

@worker.handler("jobs")
def work(_body: int) -> None: ...
"""
URL = "sqlite:///shop.db"
CHOOSE_CLUSTER = "os.environ['RAFTQ_URL'] += '/'"


@pytest.mark.parametrize(
    ("url", "code", "exported", "flags", "warns", "rows_left"),
    [
        (URL, "", None, [], True, 1),
        (URL, CHOOSE_CLUSTER, None, [], False, 0),
        (URL, CHOOSE_CLUSTER, None, ["--namespace=images"], True, 1),
        (URL, "outbox.relay(worker, os.environ['RAFTQ_OUTBOX'])", None, [], False, 0),
        (URL, "", URL, ["--outbox="], False, 1),
        (URL, f"{CHOOSE_CLUSTER}; os.environ['RAFTQ_OUTBOX'] = {URL!r}", "", [], False, 1),
    ],
)
async def test_the_worker_relays_only_if_its_import_has_also_chosen_the_cluster(
    raftq, url, code, exported, flags, warns, rows_left
):
    (raftq.folder / "tasks.py").write_text(PROGRAM % url + code)
    if exported is not None:
        raftq.environment["RAFTQ_OUTBOX"] = exported

    with closing(sqlite3.connect(raftq.folder / "shop.db", isolation_level=None)) as db:
        for statement in outbox.statements("sqlite"):
            db.execute(statement)
        db.execute("BEGIN")
        outbox.enqueue(db, "jobs", 1)
        db.execute("COMMIT")

        ended = await raftq.process("worker", "tasks", "--until-empty", *flags)
        assert db.execute("SELECT count(*) FROM raftq_outbox_messages").fetchone() == (rows_left,)

    assert ended.code == 0, ended
    assert ("export the variable" in ended.error) == warns
    assert "secret" not in ended.error
