"""`raftq dev` and `manage.py raftq_dev`, in a project folder, on free ports instead of 7701 and 8701."""

import os
import signal
import socket
import sys
from pathlib import Path

import pytest

from raftq import Client
from raftq.common.free_ports import free_port_range
from raftq.node.exit_codes import Exit
from raftq.node.local.child_process import is_port_taken
from raftq.node.local.local_cluster import PEER_PORT_OFFSET
from raftq.node.local.polling import wait_until
from tests.cluster.up import READY, Running, prepare_dev_cluster

pytestmark = pytest.mark.slow

#: An address that is not the cluster's.
OTHER = "127.0.0.1:9"
TASKS = """
import subprocess, sys, time
from raftq import SyncDelivery, Worker

worker = Worker()

@worker.handler("jobs")
def work(delivery: SyncDelivery) -> None:
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(1000)"])
    print("version %d, failures", delivery.failures, "child", child.pid)
    time.sleep(1000)
"""
SETTINGS = """
import os
RAFTQ_WORKER = "tasks.worker"
INSTALLED_APPS = ["raftq.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
if host := os.environ.get("DATABASE_HOST"):
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": host}}
"""


class Project:
    def __init__(self):
        self.port = free_port_range(1, PEER_PORT_OFFSET)
        self.url = f"http://127.0.0.1:{self.port}"
        self.started = []
        Path("tasks.py").write_text(TASKS % 1)

    def start(self, *arguments, environ=None, setup="from raftq.cli.main import main"):
        code = f"from raftq.node.local import local_cluster; local_cluster.FIRST_PORT = {self.port}; {setup}; main()"
        self.started.append(Running(*arguments, environ=environ, raftq=[sys.executable, "-uc", code]))
        return self.started[-1]

    def dev(self, *flags, **options):
        return self.start("dev", "tasks", *flags, **options)

    def manage(self, *arguments, **environ):
        Path("settings.py").write_text(SETTINGS)
        setup = "from django.core.management import execute_from_command_line as main"
        return self.start(*arguments, setup=setup, environ={"DJANGO_SETTINGS_MODULE": "settings", **environ})

    def enqueue(self):
        with Client(self.url) as client:
            client.queue("jobs").enqueue(1)

    def queues(self):
        with Client(self.url) as client:
            return [queue["name"] for queue in client.queues()]


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    project = Project()
    yield project
    for running in project.started:
        running.process.terminate()
        running.end()
        print(running.text)


def is_alive(pid):
    try:
        os.kill(pid, 0)
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text() if sys.platform == "linux" else True
    except OSError:
        return False


def assert_refused(running, text, code=Exit.CONFIG):
    assert running.end() == code, running.text
    assert text in running.text
    assert "Traceback" not in running.text


def test_a_running_job_survives_an_edit_a_syntax_error_and_each_stop_without_a_failure(project):
    dev = project.dev()
    dev.wait_for("dashboard", project.url)
    project.enqueue()
    dev.wait_for("version 1, failures 0")

    Path("tasks.py").write_text("def (")
    dev.wait_for("the worker has exited")
    Path("tasks.py").write_text(TASKS % 2)

    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
        dev.wait_for("version 2, failures 0")
        dev.process.send_signal(number)
        assert dev.end() == 0
        assert not is_port_taken(project.port)
        children = [int(line.split()[-1]) for line in dev.lines if line.startswith("version")]
        wait_until(lambda: not any(map(is_alive, children)), 90, "the end of the jobs' processes")  # noqa: B023
        dev = project.dev()

    dev.wait_for("version 2, failures 0")


def test_no_process_outlives_a_command_that_is_killed(project):
    dev = project.dev()
    dev.wait_for("dashboard")
    project.enqueue()
    dev.wait_for("version 1")
    [child] = [int(line.split()[-1]) for line in dev.lines if line.startswith("version")]
    worker = os.getpgid(child)

    dev.process.kill()
    wait_until(lambda: not is_alive(child), 90, "the end of the job's process")
    wait_until(lambda: not is_alive(worker), 90, "the end of the worker")
    wait_until(lambda: not is_port_taken(project.port), 90, "the end of the node")


def test_a_job_that_waits_for_its_subprocess_is_not_acked_when_the_command_is_killed(project):
    Path("tasks.py").write_text(TASKS.replace("\n    time.sleep(1000)", "\n    child.wait()") % 1)
    project.start("up", "--nodes", "1").wait_for(READY)
    project.enqueue()
    dev = project.dev()
    dev.wait_for("version 1")

    dev.process.kill()
    dev.end()
    project.dev().wait_for("version 1, failures 0")


def test_without_watchfiles_it_runs_and_says_how_to_reload(project):
    setup = "import sys; sys.modules['watchfiles'] = None; from raftq.cli.main import main"
    dev = project.dev(setup=setup)
    dev.wait_for("pip install watchfiles")
    project.enqueue()
    dev.wait_for("version 1")
    assert dev.interrupt() == 0

    Path("tasks.py").write_text("def (")
    assert_refused(project.dev(setup=setup), "SyntaxError", Exit.USAGE)


def test_a_reset_deletes_the_jobs_and_keeps_the_projects_own_files(project):
    Path("data").mkdir()
    Path("data/customers.csv").write_text("ada")
    dev = project.dev()
    dev.wait_for("dashboard")
    with Client(project.url) as client:
        client.queue("old").enqueue(1)

    assert_refused(project.dev("--reset"), "stop it before a --reset", Exit.FOLDER_IN_USE)
    assert "old" in project.queues()
    assert dev.interrupt() == 0

    project.dev("--reset").wait_for("dashboard")
    assert "old" not in project.queues()
    assert Path("data/customers.csv").read_text() == "ada"


def test_it_serves_a_cluster_of_raftq_up_only_while_that_runs(project):
    up = project.start("up", "--nodes", "1")
    up.wait_for(READY)
    project.enqueue()
    dev = project.dev()
    dev.wait_for("version 1")
    assert dev.interrupt() == 0
    assert "jobs" in project.queues()

    Path("tasks.py").write_text(TASKS.replace('"jobs"', '"idle"') % 1)
    dev = project.dev()
    dev.wait_for("working on")
    assert up.interrupt() == 0
    assert_refused(dev, "has been stopped", Exit.NOT_READY)

    assert_refused(project.dev("--reset"), "was not created by raftq dev")
    assert Path("data/n1/data.mdb").exists()


def test_it_refuses_a_running_cluster_with_tokens(project):
    project.start("up", "--nodes", "1", "--secure").wait_for(READY)
    assert_refused(project.dev(), "has tokens")


@pytest.mark.parametrize("file", ["data/n1/data.mdb", "data/data.mdb"])
def test_it_neither_runs_nor_deletes_the_data_of_a_node(project, file):
    Path(file).parent.mkdir(parents=True)
    Path(file).write_text("restored")
    assert_refused(project.dev("--reset"), "was not created by raftq dev")
    assert Path(file).read_text() == "restored"


def test_a_refused_reset_deletes_nothing(project):
    prepare_dev_cluster(Path("data"))
    Path("data/n1").mkdir()

    with socket.create_server(("127.0.0.1", project.port)):
        assert_refused(project.dev("--reset"), "another project's node", Exit.PORT_TAKEN)
    assert_refused(project.dev("--reset", environ={"RAFTQ_URL": OTHER}), f"RAFTQ_URL names {OTHER}")
    Path(".env").write_text(f"export RAFTQ_URL='http://{OTHER}'\r\n")
    assert_refused(project.dev("--reset"), f".env names {OTHER}")
    assert Path("data/n1").exists()


@pytest.mark.parametrize(
    ("code", "text"),
    [
        (f"other = Worker('{OTHER}')", f"your code names {OTHER}"),
        (f"import raftq; client = raftq.Client('{OTHER}')", f"your code names {OTHER}"),
        (f"import os; os.environ['RAFTQ_URL'] = '{OTHER}'", f"RAFTQ_URL names {OTHER}"),
        ("from raftq import outbox; outbox.relay(worker, 'postgresql://db.invalid/shop')", "the host db.invalid"),
    ],
)
def test_it_exits_before_a_worker_starts_if_the_code_names_another_machine(project, code, text):
    Path("tasks.py").write_text(f"{TASKS % 1}\n{code}\nworker.on_start(lambda: print('has started'))")
    dev = project.start("dev", "tasks:worker")
    assert_refused(dev, text)
    assert "has started" not in dev.text
    assert not is_port_taken(project.port)


def test_its_start_names_the_database_of_its_outbox_without_the_password(project):
    with socket.socket() as tunnel:  # bound, so that no other program has the port
        tunnel.bind(("127.0.0.1", 0))
        port = tunnel.getsockname()[1]
        dev = project.dev("--outbox", f"postgresql://ada:secret@127.0.0.1:{port}/shop")
        dev.wait_for(f"the PostgreSQL database shop (host 127.0.0.1, port {port})")
        dev.interrupt()
    assert "secret" not in dev.text


def test_a_cluster_file_of_the_project_gets_advice_that_works_without_a_flag(project):
    Path("data").mkdir()
    Path("data/cluster.json").write_text("[]")
    assert_refused(project.dev(), "is not a file of raftq: move it away")


def test_a_django_project_runs_its_worker(project):
    assert project.manage("migrate").end() == 0
    dev = project.manage("raftq_dev", "--concurrency", "1")
    dev.wait_for("dashboard")
    project.enqueue()
    dev.wait_for("version 1, failures 0")
    Path("tasks.py").write_text(TASKS % 2)
    dev.wait_for("version 2, failures 0")
    assert dev.interrupt() == 0


def test_a_django_project_whose_database_is_on_another_machine_is_refused(project):
    dev = project.manage("raftq_dev", DATABASE_HOST="db.invalid")
    assert_refused(dev, "the host db.invalid")
    assert "working on" not in dev.text
    assert dev.text.count("CommandError") == 1
