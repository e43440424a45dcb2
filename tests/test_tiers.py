"""Each test has one tier, and a suite runs each tier."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tiers import TIERS, tiers_in

ROOT = Path(__file__).parents[1]
# No line of this file may begin like the mark of a whole file.
MIXED = """import pytest\npytestmark = pytest.mark.sweep

def test_of_file(): pass

@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_own(seed): pass

@pytest.mark.drill
def test_as_root(): pass
"""


def run(folder, source, *options):
    (folder / "test_it.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "tests.tiers", "-v", *options]
    environment = {"PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "tier", "passed"),
    [
        ("def test_plain(): pass", "quick", ["test_plain"]),
        (MIXED, "quick,sweep", ["test_of_file"]),
        (MIXED, "slow", ["test_own[1]"]),
        (MIXED, "extended,drill", ["test_own[2]", "test_as_root"]),
        (MIXED, "", ["test_of_file", "test_own[1]", "test_own[2]"]),
    ],
    ids=["default", "file", "function", "parameter", "all but those on request"],
)
def test_the_closest_mark_decides_the_tier(tmp_path, source, tier, passed):
    assert re.findall(r"::(\S+) PASSED", run(tmp_path, source, f"--tier={tier}").stdout) == passed


@pytest.mark.slow
def test_two_tiers_in_one_place_and_an_unknown_tier_are_refused(tmp_path):
    contradiction = MIXED.replace("@pytest.mark.slow", "@pytest.mark.slow\n@pytest.mark.quick")

    assert "has the tiers quick and slow" in run(tmp_path, contradiction).stderr
    assert "there is no tier slwo" in run(tmp_path, MIXED, "--tier=slwo").stderr


@pytest.mark.slow
def test_a_file_without_a_test_of_the_chosen_tiers_is_not_imported(tmp_path):
    (tmp_path / "test_other.py").write_text("import pytest\npytestmark = pytest.mark.extended\nraise KeyError")

    assert run(tmp_path, MIXED, "--tier=quick,sweep").returncode == 0
    assert "KeyError" in run(tmp_path, MIXED, "--tier=extended").stdout


@pytest.mark.slow
def test_a_tier_that_the_text_of_its_file_does_not_show_is_refused(tmp_path):
    hidden = "import pytest\n@getattr(pytest.mark, 'slow')\ndef test_hidden(): pass"

    assert "--tier=slow would miss test_it.py::test_hidden" in run(tmp_path, hidden, "--tier=quick").stderr


@pytest.mark.parametrize(
    ("lines", "tiers"),
    [
        (["def test_it(): pass"], {"quick"}),
        (["@pytest.mark.slow"], {"quick", "slow"}),
        (["pytestmark = pytest.mark.skip", "@pytest.mark.slow"], {"quick", "slow"}),
        (["pytestmark = pytest.mark.sweep"], {"sweep"}),
        (["pytestmark = pytest.mark.sweep", "@pytest.mark.quick"], {"quick", "sweep"}),
        (["pytestmark = [", "    pytest.mark.skip,", "    pytest.mark.slow,", "]"], {"slow"}),
        (["pytestmark = [", "    pytest.mark.skip,", "]", "@pytest.mark.slow"], {"quick", "slow"}),
    ],
)
def test_the_text_of_a_file_shows_its_tiers(lines, tiers):
    assert tiers_in("\n".join(lines)) == tiers


def test_a_target_of_make_runs_each_tier():
    selections = re.findall(r"--tier=([a-z,]+)", (ROOT / "Makefile").read_text())

    assert set(",".join(selections).split(",")) == set(TIERS)
