"""The programs and commands of docs/integrations/django.md, in a new project."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import django
import pytest

from raftq import Client
from raftq.django.backend import Options
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.docs import blocks

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

BIN = Path(sys.executable).parent
PAGE = (blocks.ROOT / "docs/integrations/django.md").read_text(encoding="utf-8")
BLOCKS = [block.text for block in blocks.of(blocks.ROOT / "docs/integrations/django.md")]


class Project:
    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self.environ = os.environ | {"RAFTQ_URL": url, "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"}

    def run(self, command: str) -> str:
        done = subprocess.run(command, shell=True, cwd=self.folder, env=self.environ, capture_output=True, text=True)  # noqa: S602 - the commands of the page
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start(self, command: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(["/bin/sh", "-c", f"exec {command}"], cwd=self.folder, env=self.environ)


@pytest.fixture
def project(raftq_server: Server, tmp_path: Path) -> Iterator[Project]:
    settings, tasks, *_ = BLOCKS
    if django.VERSION < (6, 0):
        settings += 'INSTALLED_APPS += ["django_tasks"]\n'
        tasks = tasks.replace("from django.tasks", "from django_tasks")
    project = Project(tmp_path, raftq_server.url)
    project.run("django-admin startproject mysite .")
    with (tmp_path / "mysite" / "settings.py").open("a") as file:
        file.write(settings)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "tasks.py").write_text(tasks)
    return project


def test_the_page(project: Project, raftq_server: Server) -> None:
    _, _, commands, program, charge, schedule, *_ = BLOCKS
    migrate, work = commands.splitlines()
    project.run(migrate)
    worker = project.start(work)
    try:
        (project.folder / "program.py").write_text(program)
        assert project.run("python manage.py shell < program.py").splitlines()[-1] == "3"
        with (project.folder / "shop" / "tasks.py").open("a") as file:
            file.write(charge)
        project.run('python manage.py shell -c "from shop.tasks import charge; assert charge.enqueue(7).id"')
        project.run(schedule)
        with Client(raftq_server.url) as client:
            before = client.queue("default").stats()["totals"]["acked"]
            client.run_schedule("sum")
            wait_until(lambda: client.queue("default").stats()["totals"]["acked"] > before, 30, "the scheduled task")
    finally:
        worker.terminate()
        assert worker.wait() == 0
    with Client(raftq_server.url) as client:
        task = client.run_schedule("sum").id
        project.run("python manage.py raftq_worker --processes 1 --until-empty")
        assert client.job("default", task).result["value"] == 3


def test_views_enqueue_for_the_handlers_of_a_worker(project: Project) -> None:
    _, _, commands, _, _, _, jobs, view, entry_point, work = BLOCKS
    for name, text in {"shop/jobs.py": jobs, "view.py": view, "mysite/worker.py": entry_point}.items():
        (project.folder / name).write_text(text)
    project.run(commands.splitlines()[0])
    project.run("python manage.py shell < view.py")
    assert project.run(f"{work.strip()} --until-empty") == "welcome, ada\n"


def test_each_option_is_in_the_page() -> None:
    table = PAGE.partition("## Options")[2]
    named = {name for row in re.findall(r"^\| (`[^|]*)\|", table, re.MULTILINE) for name in re.findall(r"`(\w+)`", row)}
    assert named == set(Options.__struct_fields__)
