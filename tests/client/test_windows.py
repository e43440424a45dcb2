"""Clients and workers run without the Python features that Windows lacks."""

import asyncio
import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.sweep

AS_ON_WINDOWS = """
import asyncio, os, signal, sys

for module in ("fcntl", "grp", "pwd", "resource", "termios"):
    sys.modules[module] = None
for owner, names in {
    os: ("fork", "getpgrp", "getuid", "killpg", "memfd_create", "register_at_fork", "sched_getaffinity"),
    signal: ("SIGHUP", "SIGKILL", "pthread_sigmask"),
    asyncio.SelectorEventLoop: ("add_signal_handler",),
}.items():
    for name in names:
        if hasattr(owner, name):
            delattr(owner, name)
if hasattr(os, "process_cpu_count"):  # as the module `os` defines it where there is no `sched_getaffinity`
    os.process_cpu_count = os.cpu_count
"""

PROGRAM = """
from raftq import Client, Worker

worker = Worker(processes=int(sys.argv[1]) or None)

@worker.handler("jobs")
def work(body: str) -> None:
    print("done with", body, flush=True)

if __name__ == "__main__":
    work.enqueue("ada")
    asyncio.run(worker.run(until_empty=True))
    with Client() as client:
        print(client.stats("jobs")["totals"]["acked"])
"""

DJANGO_PROJECT = """
import django
from django.conf import settings
from django.core.management import call_command, execute_from_command_line

settings.configure(
    INSTALLED_APPS=["raftq.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.sqlite3"}},
    TASKS={"default": {"BACKEND": "raftq.django.RaftqBackend"}},
)
django.setup()
from django.tasks import task

@task
def work(body):
    print("done with", body, flush=True)

call_command("migrate", verbosity=0)
work.enqueue("ada")
execute_from_command_line(["manage.py", "raftq_worker", "--until-empty"])
"""


async def run(node, folder, processes, program=PROGRAM):
    (folder / "program.py").write_text(AS_ON_WINDOWS + program)
    command = [sys.executable, "program.py", str(processes)]
    environment = os.environ | {"RAFTQ_URL": node.url}
    return await asyncio.to_thread(
        subprocess.run, command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )


async def test_a_client_and_a_worker_run_on_windows(node, tmp_path):
    ended = await run(node, tmp_path, 0)
    assert (ended.stdout, ended.returncode) == ("done with ada\n1\n", 0), ended.stderr


async def test_processes_for_handlers_are_refused_on_windows(node, tmp_path):
    ended = await run(node, tmp_path, 1)
    assert "jobs cannot run in processes on Windows: use threads, or run the worker in WSL" in ended.stderr


@pytest.mark.slow
async def test_the_worker_of_django_runs_on_windows(node, tmp_path):
    ended = await run(node, tmp_path, 0, DJANGO_PROJECT)
    assert (ended.stdout, ended.returncode) == ("done with ada\n", 0), ended.stderr
