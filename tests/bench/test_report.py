"""A result replaces only its own section of the page."""

import json
import re
from pathlib import Path

import pytest

from raftq.bench import failover
from raftq.bench.__main__ import BENCHMARKS, build_parser
from raftq.bench.report import save, with_section
from tests.bench.report_helpers import outcome, report
from tests.docs.blocks import ROOT

pytestmark = pytest.mark.sweep


def test_each_bar_of_the_load_is_judged() -> None:
    verdicts = [bar.passed for bar in outcome().thresholds]
    # Single requests at c=1 are too slow, and so are the cycles. 410,000 in batches is enough, since the echo reached
    # 24,000 instead of 30,000.
    assert verdicts == [True, False, True, False, True, True, True, True]


def test_the_batch_bar_states_the_echo_it_is_scaled_by() -> None:
    batches = outcome().thresholds[2]
    assert batches.limit == 400_000
    assert "500,000 where the echo does 30,000, here 24,000" in batches.unit


def test_disk_is_the_difference_against_empty() -> None:
    assert outcome().thresholds[-1].value == 500


def test_saved_json_holds_figures_bars_and_command(tmp_path: Path) -> None:
    file = save(report(), tmp_path / "results", tmp_path / "docs" / "benchmarks.md")
    content = json.loads(file.read_text())
    assert file.name == "2026-01-02-load.json"
    assert content["command"] == "make bench"
    assert content["outcome"]["figures"][0]["rate"] == 1_500.0
    assert content["outcome"]["bars"][1]["verdict"] == "FALL SHORT"


def test_saving_again_replaces_the_section_alone(tmp_path: Path) -> None:
    path = tmp_path / "benchmarks.md"
    save(report(), tmp_path, path)
    save(report("failover"), tmp_path, path)
    path.write_text("Limits, by hand.\n\n" + path.read_text() + "\nMore by hand.\n")
    before = path.read_text()
    save(report(), tmp_path, path)
    assert path.read_text() == before


@pytest.mark.parametrize("name", BENCHMARKS)
def test_a_published_table_is_on_the_page_that_its_benchmark_writes(name: str) -> None:
    page = ROOT / build_parser().parse_args([name]).page
    pages = [ROOT / each for each in ("bench/DESIGN.md", "docs/reference/benchmarks.md")]
    published = [each for each in pages if f"<!-- {name}: generated," in each.read_text(encoding="utf-8")]
    assert published in ([], [page])


def test_a_section_may_hold_backslashes() -> None:
    page_text = with_section("# Results\n", "load", "a")
    assert r"\1 \g<0>" in with_section(page_text, "load", r"\1 \g<0>")


def test_the_page_shows_figures_and_the_machine(tmp_path: Path) -> None:
    save(report(), tmp_path, path := tmp_path / "benchmarks.md")
    text = path.read_text()
    assert "| single POSTs c=256 | 16,000 (8,000 to 32,000) | 0.500 | 1.00 | 0.200 | 60.0 |" in text
    assert text.count("2 cores (a processor), 8 GiB") == 1
    assert "with 2 cores (a processor), commit" in text


def test_the_page_has_no_verdicts_on_the_goals(tmp_path: Path) -> None:
    save(report(), tmp_path, path := tmp_path / "benchmarks.md")
    assert re.findall("PASS|FALL SHORT|at least", path.read_text()) == []


def test_failover_bars_take_median_and_worst() -> None:
    assert [bar.passed for bar in failover.build_result([100.0, 200.0, 1600.0]).thresholds] == [True, False]
