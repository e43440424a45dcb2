"""The programs of the last release's manual work with today's package.

The pages come from git, and so do that release's tests of its pages and example applications.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.released.upgrade_helpers import NEWEST, RELEASES, ROOT

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1800)]

COMMIT = RELEASES[NEWEST]
#: Without the release's source, `import raftq` can find only today's.
PATHS = ("README.md", "docs", "examples", "tests", "pyproject.toml")
#: The tests of the README, the tutorial and the example applications, and a pattern that leaves out those of faults.
APPLICATION_TESTS = ("readme", "tutorial", "celery", "applications", "imports_example", "shop", "outbox")
SELECTION = "readme or as_printed or old_task or message_was_lost or imports_example or return_links or every_payment"


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    archive = subprocess.run(["git", "archive", COMMIT, *PATHS], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs the commit {COMMIT}: run `git fetch --unshallow`")

    folder = tmp_path_factory.mktemp("manual")
    subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive.stdout, check=True)

    # The upgrade notes have these steps from django-tasks to Django's own tasks.
    for file in folder.glob("examples/shop/*.py"):
        text = file.read_text(encoding="utf-8").replace('"django_tasks", ', "")
        file.write_text(text.replace("from django_tasks", "from django.tasks"), encoding="utf-8")
    return folder


def assert_tests_pass(folder: Path, *arguments: str) -> None:
    command = [sys.executable, "-m", "pytest", "--tier=quick,sweep,slow,extended", *arguments]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    ended = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, check=False)

    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert re.search(r"\d+ passed", ended.stdout), ended.stdout


def test_the_guides_and_recipes_print_what_they_show(release: Path) -> None:
    assert_tests_pass(release, "tests/docs/test_guide.py")


def test_the_readme_the_tutorial_and_the_example_applications_work(release: Path) -> None:
    files = [f"tests/cluster/test_{name}.py" for name in APPLICATION_TESTS]
    assert_tests_pass(release, "-k", SELECTION, *files)


def test_the_programs_of_the_django_page_work(release: Path) -> None:
    # The list of options is the release's, to which today's package may add.
    assert_tests_pass(release, "-k", "not each_option", "tests/django/test_documented.py")
