from dataclasses import replace
from pathlib import Path

import pytest

from raftq.bench import peers_chart
from raftq.bench.__main__ import build_parser, publish
from tests.bench.helpers import outcome
from tests.bench.report_helpers import report
from tests.docs.blocks import ROOT

pytestmark = pytest.mark.sweep


def test_the_chart_of_the_manual_shows_the_recorded_figures() -> None:
    page = (ROOT / "bench/DESIGN.md").read_text(encoding="utf-8")
    assert [row.label for row in peers_chart.read_rows(page)] == list(peers_chart.LABELS.values())
    assert (ROOT / peers_chart.FILE).read_text(encoding="utf-8") == peers_chart.draw(page)


def test_a_run_draws_the_chart_from_its_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    peers_chart.FILE.parent.mkdir(parents=True)
    publish(replace(report("peers"), outcome=outcome()), build_parser().parse_args(["peers"]))
    first = peers_chart.read_rows(Path("bench/DESIGN.md").read_text())[0]
    assert first == ("Single enqueues, 1 connection", [(0.5, 0.5, 0.5), (1.5, 1.5, 1.5)], "300")
    assert ">1.50</text>" in peers_chart.FILE.read_text()


def test_a_comparison_with_another_checkout_changes_no_document(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    written = publish(report("peers"), build_parser().parse_args(["peers", "--source", "old"]))
    assert Path("data/results/peers.md") in written
    assert [path.name for path in tmp_path.iterdir()] == ["data"]
