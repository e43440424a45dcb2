"""A broken worker stands back on a real cluster, with a token that can only consume, and through a failover."""

import os
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftq import Client, Grant, NewMessage
from raftq.node.local.local_credentials import ca_file_path
from raftq.node.local.polling import wait_until
from tests.support.clusters import cluster_on_free_ports

pytestmark = pytest.mark.extended

JOBS, WAIT_SECONDS = 60, 120
#: While the file `gate` exists, a process finishes only three jobs. So the backlog outlasts the checks.
WORK = """
def send(number: int) -> None:
    os.environ["API_KEY"]
    started.append(number)
    is_late = len(started) > 3
    while is_late and os.path.exists("gate"):
        time.sleep(0.05)
    time.sleep(0.3)
"""
PROGRAMS = {
    "process": "from raftq import Worker\nworker = Worker()\n@worker.task(queue='default', process=True, retries=100)",
    "django": "from django.tasks import task\n@task",
}
#: No job dies or waits for long on a slow machine.
QUEUE_SETTINGS = {
    "dead_letter_queue": "default.dead",
    "max_failures": 102,
    "backoff": {"initial_seconds": 1, "max_seconds": 8},
}
SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["raftq.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
TASKS = {"default": {"BACKEND": "raftq.django.RaftqBackend", "OPTIONS": {"retries": 100}}}
"""
COMMANDS = {"process": ["raftq", "worker", "mail", "--processes", "2"], "django": ["django", "raftq_worker"]}
ENQUEUE = "import django; django.setup(); from mail import send; [send.enqueue(number) for number in range({})]"


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_broken_worker_is_named_before_and_after_a_failover(program: str, tmp_path: Path) -> None:
    (tmp_path / "mail.py").write_text(f"import os, time\nstarted = []\n{PROGRAMS[program]}{WORK}")
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "gate").touch()

    with ExitStack() as stack:
        cluster = stack.enter_context(closing(cluster_on_free_ports(tmp_path / "cluster", secure=True)))
        cluster.start_all()
        leader = cluster.wait_ready()
        urls, ca_file = [cluster.url(node) for node in cluster.running], ca_file_path(cluster.folder)
        client = stack.enter_context(Client(urls, token=cluster.secure.first_token, ca_file=ca_file))
        results = {"result_seconds": 86_400} if program == "django" else {}  # as the backend would set
        client.define_queue("default", QUEUE_SETTINGS | results)

        def environment(scope: str, **variables: str) -> dict[str, str]:
            token = client.create_token(scope, [Grant(scope=scope, names="default")]).token
            access = {"RAFTQ_URL": ",".join(urls), "RAFTQ_TOKEN": token, "RAFTQ_CA": str(ca_file)}
            settings = {"DJANGO_SETTINGS_MODULE": "settings"} if program == "django" else {}
            return os.environ | access | settings | variables

        def is_named() -> bool:
            causes = [cause for cause in client.causes("default") if cause.type == "failing-worker"]
            return any("mail.send" in each.text and "leaves such jobs" in each.text for each in causes)

        if program == "django":
            subprocess.run(
                [sys.executable, "-m", "django", "migrate"], cwd=tmp_path, env=environment("read"), check=True
            )
            enqueue = [sys.executable, "-c", ENQUEUE.format(JOBS)]
            subprocess.run(enqueue, cwd=tmp_path, env=environment("produce"), check=True)
        else:
            jobs = [NewMessage(body={"number": number}, attributes={"kind": "mail.send"}) for number in range(JOBS)]
            client.queue("default").enqueue_many(jobs)

        for name, secret in ("broken", {}), ("healthy", {"API_KEY": "1"}):
            command = [sys.executable, "-m", *COMMANDS[program], "--concurrency", "2"]
            variables = environment("consume", RAFTQ_WORKER_NAME=name, **secret)
            log = stack.enter_context((tmp_path / f"{name}.log").open("w"))
            worker = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=variables, stderr=log))
            stack.callback(worker.terminate)
            wait_until(lambda: client.stats("default")["totals"]["nacked"] >= JOBS, WAIT_SECONDS, "the jobs fail")
        stack.callback((tmp_path / "gate").unlink, missing_ok=True)
        wait_until(is_named, WAIT_SECONDS, "the broken worker is named")

        cluster.kill(leader)
        cluster.wait_ready()
        wait_until(is_named, WAIT_SECONDS, "the new leader names the broken worker")
        [cause] = [cause for cause in client.causes("default") if cause.type == "failing-worker"]
        assert cause.worker.startswith("broken@")
        assert "API_KEY" in cause.reason

        (tmp_path / "gate").unlink()
        wait_until(lambda: client.stats("default")["totals"]["acked"] == JOBS, WAIT_SECONDS, "all jobs succeed")
    assert "seems broken" in (tmp_path / "broken.log").read_text()
    assert "seems broken" not in (tmp_path / "healthy.log").read_text()
