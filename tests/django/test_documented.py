"""The programs and commands of docs/integrations/django.md, in a new project."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq import Client
from raftq.django.backend import Options
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.docs import blocks

pytestmark = pytest.mark.extended

BIN = Path(sys.executable).parent
PAGE = (blocks.ROOT / "docs/integrations/django.md").read_text(encoding="utf-8")
ALL_BLOCKS = [block.text for block in blocks.of(blocks.ROOT / "docs/integrations/django.md")]
WORKER_BLOCKS, BLOCKS = ALL_BLOCKS[:7], ALL_BLOCKS[7:]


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


#: The files of a project from the manual of 0.12.0.
HANDLER_FILES = {
    "shop/jobs.py": """from django.contrib.auth.models import User

from raftq import Worker

worker = Worker(dead_letter_queue="signups.failed")


@worker.handler("accounts.new")
def welcome(user_id: int) -> None:
    print("welcome,", User.objects.get(pk=user_id).username)
""",
    "view.py": """from django.contrib.auth.models import User
from django.db import connection, transaction

from raftq import outbox
from shop.jobs import welcome

with transaction.atomic():
    user = User.objects.create_user("ada")
    outbox.enqueue(connection, welcome, user.pk)
""",
    "mysite/worker.py": """import os

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
django.setup()

from shop.jobs import worker  # import your other modules with handlers here too
""",
}


def test_views_enqueue_for_the_handlers_of_a_worker(project: Project) -> None:
    for name, text in HANDLER_FILES.items():
        (project.folder / name).write_text(text)
    project.run("python manage.py migrate")
    project.run("python manage.py shell < view.py")
    assert (
        project.run("raftq worker mysite.worker:worker --outbox sqlite:///db.sqlite3 --until-empty") == "welcome, ada\n"
    )


def test_one_setting_runs_the_tasks_of_all_apps_and_views_also_in_processes(raftq_server, tmp_path):
    settings, jobs, tasks, view, commands, lookup, ledger = WORKER_BLOCKS
    project = Project(tmp_path, raftq_server.url)
    project.run("django-admin startproject mysite . && mkdir accounts")
    files = {
        "mysite/settings.py": f"{settings}INSTALLED_APPS += ['accounts']",
        "mysite/jobs.py": jobs,
        "mysite/urls.py": "from mysite.jobs import worker\n@worker.task\ndef of_view(): print('of a view')",
        "accounts/tasks.py": tasks + ledger,
        "view.py": f"{view}from mysite.urls import of_view\nof_view.enqueue()",
        "lookup.py": lookup.replace("wait_seconds=5", "wait_seconds=60"),
    }
    for name, text in files.items():
        with (tmp_path / name).open("a") as file:
            file.write(text)

    migrate, work = commands.splitlines()
    project.run(migrate)
    project.run("python manage.py shell < view.py")
    assert "Checked: 1 waiting" in project.run("python manage.py raftq_check")
    assert project.run(f"{work} --processes 1 --until-empty") == "of a view\nwelcome, ada\n"

    with project.start(work) as worker:
        try:
            assert project.run("python manage.py shell < lookup.py").splitlines()[-1] == "cancelled: True"
        finally:
            worker.terminate()

    project.run("""python manage.py shell -c "from accounts.tasks import post; post.enqueue('ada', 500)" """)
    assert project.run(f"{work} --until-empty") == "ada 500\n"


def test_each_option_is_in_the_page() -> None:
    table = PAGE.partition("## Options")[2]
    named = {name for row in re.findall(r"^\| (`[^|]*)\|", table, re.MULTILINE) for name in re.findall(r"`(\w+)`", row)}
    assert named == set(Options.__struct_fields__)
