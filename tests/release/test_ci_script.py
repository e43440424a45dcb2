"""`.ci/run` with stand-ins for `make` and `apt-get`: which stages it runs, and how it reports a failure."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.stage_inputs import hashes_of
from tests.tiers import TIERS

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the script needs bash 4 and timeout")

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / ".ci/run"
MAKE = """#!/bin/sh
case "$*" in *.installed*) exit 0 ;; esac
echo "$*" >> "$CALLS"
test "$*" != "$FAILING"
"""


def defined(part):
    """Return the name of each stage of this part -> its arguments of `make`."""
    found = re.findall(rf'^define {part} (\S+) \d+ \S+ ".*?make (.*)"$', SCRIPT.read_text(), re.MULTILINE)
    assert found
    return {name: " ".join(shlex.split(arguments)) for name, arguments in found}


@pytest.fixture
def run(tmp_path):
    programs = {"make": MAKE, "apt-get": "#!/bin/sh\n", "sudo": '#!/bin/sh\n"$@"\n'}
    programs |= {"python3.14": '#!/bin/sh\necho "$0"\n', "node": "#!/bin/sh\necho v26.0.0\n"}
    for name, text in programs.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    calls = tmp_path / "calls"

    def run(*arguments, failing=""):
        calls.write_text("")
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "CALLS": str(calls), "FAILING": failing}
        variables["CI_RECORDS"] = str(tmp_path / "records")
        command = ["bash", SCRIPT, *arguments]
        result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
        return result, sorted(calls.read_text().splitlines())

    return run


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "part"), [((), "required"), (("extended",), "extended")])
def test_a_part_runs_each_of_its_stages_once(run, arguments, part):
    result, calls = run(*arguments)
    assert result.returncode == 0, result.stderr
    assert calls == sorted(defined(part).values())


@pytest.mark.slow
def test_a_stage_runs_alone(run):
    result, calls = run("stories")
    assert result.returncode == 0, result.stderr
    assert calls == ["test SUITE=browser ONLY=stories or small_screens"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["check", "celery"], ids=["foreground", "background"])
def test_a_failed_stage_fails_the_run_after_the_others_have_run(run, name):
    stages = defined("required")
    result, calls = run(failing=stages[name])
    assert result.returncode == 1
    assert f"To repeat it: .ci/run {name}\n" in result.stderr
    assert calls == sorted(stages.values())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["slow", "celery"], ids=["foreground", "background"])
def test_continue_repeats_only_the_stages_that_have_failed_or_changed(run, tmp_path, name):
    stages = defined("required")
    run(failing=stages[name])
    (tmp_path / "records/stories").write_text("the hash of other inputs")

    result, calls = run("--continue")
    assert result.returncode == 0, result.stderr
    assert calls == sorted([stages[name], stages["stories"]])


@pytest.mark.slow
def test_without_continue_a_stage_runs_again_and_its_failure_replaces_its_success(run):
    run("check")
    assert run("--continue", "check")[1] == []
    assert run("check", failing="check")[1] == ["check"]
    assert run("--continue", "check")[1] == ["check"]


FILES = {
    "node/app.py": b"",
    "tests/api/helpers.py": b"",
    "tests/api/test_quick.py": b"",
    "tests/api/test_long.py": b"pytestmark = pytest.mark." + b"slow",
    "tests/celery/test_long.py": b"pytestmark = pytest.mark." + b"extended",
}
STAGES = {"check": "tests", "quick": "quick,sweep", "slow": "slow", "celery": "tests/celery", "simulate": "none"}


@pytest.mark.parametrize(
    ("file", "repeated"),
    [
        ("node/app.py", set(STAGES)),
        ("tests/api/helpers.py", set(STAGES)),
        ("tests/api/test_quick.py", {"check", "quick"}),
        ("tests/api/test_long.py", {"check", "slow"}),
        ("tests/celery/test_long.py", {"check", "celery"}),
    ],
)
def test_a_changed_file_changes_the_inputs_of_the_stages_that_read_it(file, repeated):
    def hashes(files):
        return hashes_of(files, [], STAGES).items()

    assert {name for name, _ in hashes(FILES | {file: FILES[file] + b"\n"}) - hashes(FILES)} == repeated


def test_another_version_of_a_package_changes_the_inputs():
    assert hashes_of(FILES, ["lmdb-3.1"], STAGES).items().isdisjoint(hashes_of(FILES, ["lmdb-3.2"], STAGES).items())


def test_each_stage_names_existing_tiers_and_folders():
    for tests in re.findall(r"^define \w+ \S+ \d+ (\S+)", SCRIPT.read_text(), re.MULTILINE):
        assert all(each in {*TIERS, "none"} or (ROOT / each).is_dir() for each in tests.split(",")), tests


def test_an_unknown_stage_is_refused_with_the_list_of_stages(run):
    result, calls = run("slwo")
    assert result.returncode == 2
    assert " slow " in result.stderr
    assert calls == []


@pytest.mark.parametrize(("name", "job", "part"), [("ci", "ci", "required"), ("nightly", "extended", "extended")])
def test_a_workflow_runs_each_stage(name, job, part):
    workflow = yaml.safe_load((ROOT / f".github/workflows/{name}.yml").read_text())
    assert workflow["jobs"][job]["strategy"]["matrix"]["stage"] == list(defined(part))
