from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import django
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connection

from raftq import Client
from raftq.testing import Server
from tests.django import settings as project

settings.configure(**{name: value for name, value in vars(project).items() if name.isupper()})
django.setup()

Run = Callable[..., None]


@pytest.fixture(scope="session", autouse=True)
def _database() -> Iterator[None]:
    # The forked runs of `make mutants` share this path, and a run that is killed leaves its rows behind.
    for path in project.DATABASE.parent.glob(f"{project.DATABASE.name}*"):
        path.unlink()
    call_command("migrate", verbosity=0)
    yield
    connection.close()
    project.DATABASE.unlink()


@pytest.fixture(autouse=True)
def _empty_outbox(_database: None) -> Iterator[None]:
    yield
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM raftq_outboxtask")
        cursor.execute("DELETE FROM raftq_outbox_messages")


@pytest.fixture
def client(raftq_server: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("RAFTQ_URL", raftq_server.url)
    with Client(raftq_server.url) as client:
        yield client


@pytest.fixture
def run(client: Client) -> Run:
    """Run all tasks, except those in dead-letter queues."""
    from raftq.django.task_worker import TaskWorker

    def run(*queues: str) -> None:
        worker = TaskWorker()
        worker.concurrency = 1
        asyncio.run(worker.run(until_empty=True, queues=queues))

    return run
