"""The examples of the guides run against a real node, and print what is shown. `reader.py` supplies their frame."""

import os
import re
import subprocess
import sys
from itertools import dropwhile, takewhile
from pathlib import Path

import pytest

from raftq.testing import Server
from tests.docs.blocks import PROGRAM_PAGES, ROOT
from tests.docs.programs import is_continuation, programs_of

pytestmark = pytest.mark.slow

PROGRAMS = [program for page in PROGRAM_PAGES for program in programs_of(page)]
#: Heading of a program that is a test file -> the number of its tests.
TEST_FILES = {"Test tasks": 6, "Test with a real node": 2}


def run(folder: Path, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-P", *arguments], capture_output=True, text=True, check=False, cwd=folder)


@pytest.fixture
def terminal(raftq_server: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{ROOT}")
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    monkeypatch.setenv("JOBS_KEY", "A" * 43 + "=")  # for the guide to encryption
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize("page", PROGRAM_PAGES)
@pytest.mark.extended
def test_the_examples_of_a_page_print_what_is_shown(page: str, tmp_path: Path) -> None:
    ended = run(tmp_path, "-m", "tests.docs.reader", page)
    # On a busy machine, a client may have to wait for an answer, and says so.
    errors = re.sub(r"^waiting for the cluster until .*\n", "", ended.stderr, flags=re.MULTILINE)
    assert (ended.returncode, errors) == (0, ""), errors
    assert ended.stdout == "".join(each.output for each in programs_of(page) if each.heading not in TEST_FILES)


@pytest.mark.usefixtures("terminal")
def test_a_retry_of_a_debounced_job_does_not_overwrite_newer_text(tmp_path: Path) -> None:
    module, program = [each for each in PROGRAMS if each.heading == "Debounce events"]
    text = module.text.replace("    print(", "    if errors:\n        raise errors.pop()\n    print(")
    (tmp_path / "reindexes.py").write_text(f"errors = [OSError('the index is down')]\n{text}")
    run(tmp_path, "-c", program.text)
    ended = run(tmp_path, "-m", "raftq.cli", "worker", "reindexes:worker", "--until-empty")
    assert "the index is down" in ended.stderr
    assert ended.stdout == program.output


@pytest.mark.parametrize(("heading", "passed"), TEST_FILES.items())
def test_the_tests_pass(heading: str, passed: int, tmp_path: Path) -> None:
    first, *later = dropwhile(lambda each: each.heading != heading, programs_of("docs/writing-jobs/testing.md"))
    continuations = takewhile(is_continuation, [each.text for each in later])
    file = tmp_path / "test_program.py"
    file.write_text("\n".join([first.text, *continuations]))
    ended = run(tmp_path, "-m", "pytest", "-q", "-p", "no:schemathesis", f"--rootdir={tmp_path}", file)
    assert f"{passed} passed" in ended.stdout, ended.stdout
