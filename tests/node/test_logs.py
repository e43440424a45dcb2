"""Each event is one line that a program can parse."""

import json
import logging
import os
import sys
from collections.abc import Callable

import pytest
import structlog

from raftq.node import logs
from raftq.node.local.polling import wait_until
from tests.node.conftest import Node, Settings
from tests.node.logs_helpers import logging_as_before  # noqa: F401 - fixtures

pytestmark = pytest.mark.plants_defects


def said(capsys: pytest.CaptureFixture[str], form: logs.Format) -> list[str]:
    logs.setup("info", form, "n1")
    log = structlog.get_logger("raftq.test")
    log.debug("not this")
    log.info("ready", leader="n2", term=3)
    logging.getLogger("aiohttp").warning("of %s", "a library")
    try:
        raise ValueError("two\nlines")
    except ValueError:
        log.exception("it failed")
    return capsys.readouterr().err.splitlines()


def test_json(capsys: pytest.CaptureFixture[str]) -> None:
    ready, library, failed = map(json.loads, said(capsys, "json"))
    assert list(ready)[:4] == ["time", "level", "node", "event"]
    assert (ready["level"], ready["node"], ready["event"], ready["leader"], ready["term"]) == (
        "info", "n1", "ready", "n2", 3,
    )  # fmt: skip
    assert (library["level"], library["node"], library["event"]) == ("warning", "n1", "of a library")
    assert "ValueError: two\nlines" in failed["exception"]


def test_logfmt(capsys: pytest.CaptureFixture[str]) -> None:
    ready, library, failed = said(capsys, "logfmt")
    assert ready.endswith("level=info node=n1 event=ready leader=n2 term=3")
    assert 'event="of a library"' in library
    assert "ValueError: two\\nlines" in failed


def test_auto_is_json_where_no_terminal_is(capsys: pytest.CaptureFixture[str]) -> None:
    assert json.loads(said(capsys, "auto")[0])["event"] == "ready"


def test_human_shows_a_traceback_without_local_variables(capsys: pytest.CaptureFixture[str]) -> None:
    text = "\n".join(said(capsys, "human"))
    assert "ready" in text
    assert "ValueError" in text
    assert "locals" not in text


def test_human_lines_have_colors_only_where_they_are_wanted(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert "\x1b[3" in said(capsys, "human")[0]
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b" not in "".join(said(capsys, "human"))


@pytest.mark.parametrize("form", ["json", "logfmt", "human"])
def test_control_characters_in_values_are_escaped(capsys: pytest.CaptureFixture[str], form: logs.Format) -> None:
    """Otherwise the id of a refused peer could forge a log line after a `\\r`."""
    logs.setup("info", form, "n1")
    evil = "n1\0\r\nlevel=critical \x1b[2J\x9b2J\x85\u2028\u202etxt\ud800"
    structlog.get_logger("raftq.test").info("refused peer", peer=evil, reason="\x1b[2J\r")
    text = capsys.readouterr().err
    assert len(text.splitlines()) == 1
    assert "n1" in text
    plain = text.replace("\x1b[0m", "") if form == "human" else text
    assert "\x1b[2J" not in plain
    assert not set(plain) & set("\0\r\x9b\x85\u2028\u202e\ud800")


@pytest.mark.slow
def test_a_node_that_waits_to_be_added_says_so(start: Callable[..., Node], settings: Settings) -> None:
    node = start([*settings.flags, "--join", "--members=n2=127.0.0.1:1"])
    told = f"raftq cluster add n1 --peer-address {settings['peer-listen']}"
    wait_until(lambda: told in node.log.read_text(), 60, "a line that says what to do")


def test_lines_have_a_priority_only_if_they_go_to_the_journal(capfd, monkeypatch) -> None:
    stream = os.fstat(sys.stderr.fileno())
    monkeypatch.setenv("JOURNAL_STREAM", f"{stream.st_dev}:{stream.st_ino}")
    assert [line[:4] for line in said(capfd, "json")] == ["<6>{", "<4>{", "<3>{"]
    assert {line[:3] for line in said(capfd, "human")[2:]} == {"<3>"}
    monkeypatch.setenv("JOURNAL_STREAM", f"{stream.st_dev}:{stream.st_ino + 1}")
    assert [line[0] for line in said(capfd, "json")] == ["{"] * 3
