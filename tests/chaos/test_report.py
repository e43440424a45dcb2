"""The report of a run is one page without external parts, and shows all findings."""

import json
import random
import re
from html.parser import HTMLParser
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from raftq.cli.testing.chaos import check
from tests.chaos.histories import Held, end, model_at_work, write

pytestmark = pytest.mark.sweep


def history(folder: Path, *, doubled: bool = False) -> Path:
    model = model_at_work(random.Random(1))
    if doubled:
        model.operate("enqueue", "own", {"messages": [{"key": "<x>"}]}, outcome="ok")
        model.number += 1
        model.queues["own"][model.number] = Held("<x>", model.number)
    return write(folder / "history.jsonl", end(model))


def test_a_report_has_no_external_parts(tmp_path: Path) -> None:
    page = tmp_path / "run.html"
    told = CliRunner().invoke(check, [str(history(tmp_path)), "--report", str(page)])
    assert told.exit_code == 0, told.output
    text = page.read_text(encoding="utf-8")
    assert re.findall(r"(?:src|href|url)[=(]['\"]?(?!#)[^)]*", text) == []
    HTMLParser().feed(text)
    svg = ElementTree.fromstring(re.search("<svg.*</svg>", text, re.DOTALL)[0])  # type: ignore[index]  # noqa: S314 - our own page
    assert {"SIGKILL of n2", "n1", "n2", "n3", "healed"} <= {element.text for element in svg.iter("text")}


def test_a_violation_is_shown_with_its_slice(tmp_path: Path) -> None:
    page = tmp_path / "run.html"
    told = CliRunner().invoke(check, [str(history(tmp_path, doubled=True)), "--report", str(page)])
    assert told.exit_code == 1, told.output
    assert "VIOLATED  messages" in told.output
    text = page.read_text(encoding="utf-8")
    assert "doubled: &lt;x&gt; of own" in text
    assert text.index("doubled: &lt;x&gt; of own") < text.index("enqueue into own: id 3-0-") < text.index("ack of ")


def test_verdicts_for_programs(tmp_path: Path) -> None:
    told = CliRunner().invoke(check, [str(history(tmp_path, doubled=True)), "--json"])
    judgement = json.loads(told.output)
    assert judgement["outcome"] == "violated"
    assert judgement["verdicts"]["messages"]["counts"]["doubled"] == 1


def test_a_file_that_is_not_a_history_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "empty"
    path.touch()
    told = CliRunner().invoke(check, [str(path)])
    assert told.exit_code == 2
    assert "is empty" in told.output
