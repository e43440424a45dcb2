"""Users' text cannot control the terminal, and output for programs stays exact."""

import json
import logging
import sys
from unittest.mock import Mock

import pytest

from raftq.cli.common.output import Styled, echo, echo_exact
from raftq.cli.common.table_output import format_rows
from raftq.cli.main import exit_with_error
from raftq.cli.monitoring.terminal_screen import Line
from raftq.cli.workers.log_formats import _TextFormatter
from raftq.node.exit_codes import Exit
from raftq.worker.log_fields import delivery_context
from tests.cli.conftest import Raftq

TEXT = "a\x1b[2J\x07\r\x9b\N{RIGHT-TO-LEFT OVERRIDE}é"
ESCAPED = r"a\x1b[2J\x07\r\x9b\u202eé"


def test_each_kind_of_output_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    echo(TEXT, "\n\t", Styled(TEXT, bold=True))
    with pytest.raises(SystemExit):
        exit_with_error(Exit.REFUSED, TEXT)
    assert capsys.readouterr() == (f"{ESCAPED}\n\t{ESCAPED}\n", f"raftq: {ESCAPED}\n")
    assert Line(TEXT).styled() == ESCAPED


def test_a_row_stays_one_aligned_line() -> None:
    assert format_rows([("a\nb", "1"), ("c", "2")], head=False, width=None) == [r"a\nb  1", "c     2"]


@pytest.mark.parametrize(("logger", "shown"), [("raftq.worker", ESCAPED), ("shop", TEXT)])
def test_a_worker_escapes_only_its_own_log_records(logger: str, shown: str) -> None:
    assert _TextFormatter().format(logging.makeLogRecord({"name": logger, "msg": TEXT})).endswith(shown)


@pytest.mark.parametrize(
    ("logger", "shown"), [("shop", " shop [3-0-7]: a row"), ("raftq.worker", " raftq.worker: a row")]
)
def test_the_lines_of_a_job_name_it(logger: str, shown: str) -> None:
    with delivery_context(Mock(id="3-0-7")):
        assert _TextFormatter().format(logging.makeLogRecord({"name": logger, "msg": "a row"})).endswith(shown)


def test_json_on_a_terminal_has_the_same_value_without_control_characters(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    echo_exact('"\x9b\x7fÛ"'.encode())
    out = capsys.readouterr().out
    assert (out.strip().isprintable(), json.loads(out)) == (True, "\x9b\x7fÛ")


@pytest.mark.sweep
async def test_a_failure_reason_is_escaped_for_people_and_exact_for_programs(raftq: Raftq) -> None:
    raftq.environment["FORCE_COLOR"] = "1"  # otherwise click would remove some escape codes
    await raftq("queues", "create", "jobs", "--dead-letter-queue", "dead")
    await raftq("enqueue", "jobs", TEXT)
    [message] = (await raftq("lease", "jobs", "--json")).json["messages"]
    await raftq("messages", "reject", "jobs", message["receipt"], "--reason", TEXT)
    for command in (["why"], ["reasons", "dead"], ["messages", "peek", "dead"]):
        out = (await raftq(*command)).out
        assert (ESCAPED in out, "\x1b[2J" in out, "\x9b" in out) == (True, False, False), command
    assert TEXT in (await raftq("why", "--json")).json["causes"][0]["text"]
    assert (await raftq("lease", "dead")).out.endswith(f"  {TEXT}\n")
