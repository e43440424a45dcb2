"""The programs of the manual of 0.12.0, the last that taught handlers throughout, work with today's package.

The pages come from git, and so does that release's test of its guides, which uses only public names.
"""

from __future__ import annotations

import asyncio
import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftq.testing import Recorder
from tests.released.upgrade_helpers import RELEASES, ROOT

pytestmark = pytest.mark.extended

COMMIT = RELEASES["0.12.0"]
#: Without the release's source, `import raftq` can find only today's.
PATHS = ("README.md", "docs", "examples", "tests/docs", "pyproject.toml")
#: The tests of the README, the tutorial and the example applications, and a pattern that selects 13 of them.
APPLICATION_TESTS = ("readme", "tutorial", "celery", "applications", "imports_example", "shop", "outbox")
SELECTION = "readme or as_printed or old_task or message_was_lost or imports_example or return_links or every_payment"
Load = Callable[[str, str], Any]


def extract(folder: Path, *paths: str) -> Path:
    archive = subprocess.run(["git", "archive", COMMIT, *paths], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs the commit {COMMIT}: run `git fetch --unshallow`")
    subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive.stdout, check=True)
    return folder


def run_tests(folder: Path, *arguments: str) -> str:
    command = [sys.executable, "-m", "pytest", *arguments]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    ended = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return extract(tmp_path_factory.mktemp("manual"), *PATHS)


@pytest.fixture
def load(release: Path, monkeypatch: pytest.MonkeyPatch) -> Load:
    """Make a module of a guide's blocks that begin with a text. It is for programs that their page never calls."""

    def load(page: str, beginning: str) -> ModuleType:
        text = (release / "docs/writing-jobs" / page).read_text(encoding="utf-8")
        source = "".join(re.findall(rf"```python\n({beginning}.*?)```", text, re.DOTALL))
        monkeypatch.setitem(sys.modules, "example", module := ModuleType("example"))
        exec(compile(source, page, "exec", dont_inherit=True), vars(module))  # noqa: S102 - the manual's own code
        return module

    return load


@pytest.mark.timeout(1800)
def test_the_guides_and_recipes_print_what_they_show(release: Path) -> None:
    assert "26 passed" in run_tests(release, "tests/docs/test_guide.py")


@pytest.mark.timeout(1800)
def test_the_readme_the_tutorial_and_the_example_applications_work(tmp_path: Path) -> None:
    extract(tmp_path, *PATHS, "tests")  # with the fixtures for clusters
    files = [f"tests/cluster/test_{name}.py" for name in APPLICATION_TESTS]
    printed = run_tests(tmp_path, "-m", "", "-k", SELECTION, *files)
    assert re.search("13 passed|12 passed, 1 skipped", printed), printed  # one needs PostgreSQL


def test_the_programs_of_the_django_page_work(tmp_path: Path) -> None:
    extract(tmp_path, *PATHS, "tests")
    printed = run_tests(tmp_path, "-m", "", "-k", "not each_option", "tests/django/test_documented.py")
    assert "2 passed" in printed


def test_a_late_payment_is_refunded(load: Load, raftq_recorder: Recorder, tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("shop.db")) as db:
        db.execute("CREATE TABLE orders AS SELECT 7 AS id, 'open' AS state")

    shop = load("signals.md", "# payments.py")
    shop.on_checkout(7)
    raftq_recorder.work(shop.worker, seconds=4 * shop.DAY)
    shop.on_webhook(7, "paid")
    raftq_recorder.work(shop.worker)
    assert capsys.readouterr().out == "order 7: cancelled\norder 7: to refund\n"


def test_an_approval_pays(load: Load, raftq_recorder: Recorder, capsys) -> None:
    shop = load("signals.md", "# approvals.py")
    shop.request_refund(7)
    raftq_recorder.work(shop.worker, seconds=0)
    shop.on_answer(capsys.readouterr().out.strip().rpartition("/")[2], "approved")
    raftq_recorder.work(shop.worker)
    assert capsys.readouterr().out == "order 7: refunded\n"


@pytest.mark.usefixtures("raftq_server")
def test_a_long_job_resumes_after_a_shutdown(load: Load) -> None:
    tasks = load("checkpoints.md", "# tasks.py")
    pages = []

    def export_page(_text: str, page: int) -> None:
        pages.append(page)
        if page == 2:
            tasks.worker.stop()

    tasks.print = export_page
    tasks.export.enqueue(6)
    for expected in 3, 6:
        asyncio.run(tasks.worker.run(until_empty=True))
        assert pages == list(range(expected))


@pytest.mark.usefixtures("raftq_server")
async def test_the_web_app_responds_with_the_status_of_a_refusal(load: Load) -> None:
    app = load("results.md", "import json")
    async with app.lifespan(app.app):
        finished = await app.start(1)
        await app.worker.run(until_empty=True)
        for route, job, status in (app.events, "1-0-99", 404), (app.cancel, "1-0-99", 404), (app.cancel, finished, 409):
            with pytest.raises(app.HTTPException) as raised:
                await route(job)
            assert raised.value.status_code == status
