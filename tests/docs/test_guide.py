"""Every program of the guide runs as it is, except for the address of the node, and prints what is shown."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.testing import Server
from tests.docs.blocks import PROGRAM_PAGES
from tests.docs.programs import Program, programs_of

pytestmark = pytest.mark.cluster

PROGRAMS = [program for page in PROGRAM_PAGES for program in programs_of(page)]
#: Heading of a program that is a test file -> the number of its tests.
TEST_FILES = {"Test without a cluster": 1, "Test with a real node": 2}


def run(folder: Path, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-P", *arguments], capture_output=True, text=True, check=False, cwd=folder)


@pytest.mark.parametrize(
    "program", [each for each in PROGRAMS if each.heading not in TEST_FILES], ids=lambda program: program.heading
)
def test_a_program_prints_what_is_shown(program: Program, raftq_server: Server, tmp_path: Path) -> None:
    ended = run(tmp_path, "-c", program.for_node(raftq_server.url))
    # On a busy machine, a client may have to wait for an answer, and says so.
    errors = re.sub(r"^waiting for the cluster until .*\n", "", ended.stderr, flags=re.MULTILINE)
    assert (ended.returncode, errors, ended.stdout) == (0, "", program.output or "")


def test_a_retry_of_a_debounced_job_does_not_overwrite_newer_text(raftq_server: Server, tmp_path: Path) -> None:
    [program] = [each for each in PROGRAMS if each.heading == "Debounce events"]
    text = program.text.replace("    print(", "    if errors:\n        raise errors.pop()\n    print(")
    ended = run(tmp_path, "-c", f"errors = [OSError('the index is down')]\n{text}")
    assert "the index is down" in ended.stderr
    assert ended.stdout == program.output


@pytest.mark.parametrize(("heading", "passed"), TEST_FILES.items())
def test_the_tests_pass(heading: str, passed: int, tmp_path: Path) -> None:
    [program] = [each for each in PROGRAMS if each.heading == heading]
    file = tmp_path / "test_program.py"
    file.write_text(program.text)
    ended = run(tmp_path, "-m", "pytest", "-q", "-p", "no:schemathesis", f"--rootdir={tmp_path}", file)
    assert f"{passed} passed" in ended.stdout, ended.stdout
