"""`.ci/run` with stand-ins for `make` and `apt-get`: which stages it runs, and how it reports a failure."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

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
    found = re.findall(rf'^define {part} (\S+) \d+ ".*?make (.*)"$', SCRIPT.read_text(), re.MULTILINE)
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
    calls.touch()

    def run(*arguments, failing=""):
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "CALLS": str(calls), "FAILING": failing}
        command = ["bash", SCRIPT, *arguments]
        result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
        return result, sorted(calls.read_text().splitlines())

    return run


@pytest.mark.parametrize(("arguments", "part"), [((), "required"), (("extended",), "extended")])
def test_a_part_runs_each_of_its_stages_once(run, arguments, part):
    result, calls = run(*arguments)
    assert result.returncode == 0, result.stderr
    assert calls == sorted(defined(part).values())


def test_a_stage_runs_alone(run):
    result, calls = run("stories")
    assert result.returncode == 0, result.stderr
    assert calls == ["test SUITE=browser ONLY=stories or small_screens"]


@pytest.mark.parametrize("name", ["check", "celery"], ids=["foreground", "background"])
def test_a_failed_stage_fails_the_run_after_the_others_have_run(run, name):
    stages = defined("required")
    result, calls = run(failing=stages[name])
    assert result.returncode == 1
    assert f"To repeat it: .ci/run {name}\n" in result.stderr
    assert calls == sorted(stages.values())


def test_an_unknown_stage_is_refused_with_the_list_of_stages(run):
    result, calls = run("slwo")
    assert result.returncode == 2
    assert " slow " in result.stderr
    assert calls == []


@pytest.mark.parametrize(("name", "job", "part"), [("ci", "ci", "required"), ("nightly", "extended", "extended")])
def test_a_workflow_runs_each_stage(name, job, part):
    workflow = yaml.safe_load((ROOT / f".github/workflows/{name}.yml").read_text())
    assert workflow["jobs"][job]["strategy"]["matrix"]["stage"] == list(defined(part))
