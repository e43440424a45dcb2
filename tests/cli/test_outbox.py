"""`raftq outbox` and `raftq worker --outbox`: the table that is printed, and errors at the start."""

import sqlite3
from contextlib import closing

import pytest
from click.testing import CliRunner

from raftq import outbox
from raftq.cli.commands import raftq
from raftq.node.exit_codes import Exit, Fatal


def test_the_printed_table_takes_messages() -> None:
    printed = CliRunner().invoke(raftq, ["outbox", "sql", "--sqlite"]).stdout
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(printed)
        outbox.enqueue(db, "jobs", 1)
        assert db.execute("SELECT queue, message FROM raftq_outbox_messages").fetchall() == [("jobs", '{"body": 1}')]


@pytest.mark.parametrize(
    ("url", "error"),
    [
        (None, "add --outbox URL, or set RAFTQ_OUTBOX"),
        ("mysql://ada:secret@host/name", "such as postgresql://.*, not mysql://$"),
        ("postgresql://ada:sec/ret@host/name", "write %40 for @, %2F for /"),
    ],
)
def test_a_wrong_database_ends_the_relay_with_advice(url: str | None, error: str) -> None:
    ended = CliRunner().invoke(raftq, ["outbox", "relay"], env={"RAFTQ_OUTBOX": url})
    assert isinstance(ended.exception, Fatal)
    assert ended.exception.code == Exit.USAGE
    with pytest.raises(Fatal, match=error):
        raise ended.exception
