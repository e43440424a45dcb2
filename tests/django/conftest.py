import asyncio
from collections.abc import Callable, Iterator
from types import SimpleNamespace

import django
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.test import override_settings

from raftq import Client, Worker
from raftq.django import transactions
from raftq.testing import Server
from raftq.worker.enqueuing import django_outbox
from tests.django import settings as project

settings.configure(**{name: value for name, value in vars(project).items() if name.isupper()})
django.setup()

Run = Callable[..., None]
REVERSED = SimpleNamespace(encode=lambda data: data[::-1], decode=lambda data: data[::-1])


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
    raftq_server.clear("office")  # the namespace of the backend `reports`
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


@pytest.fixture
def shop_codec():
    return REVERSED


@pytest.fixture
def shop(client, monkeypatch, shop_codec):
    """The project's RAFTQ_WORKER, with the task `note`."""
    from tests.django import tasks

    worker, seen = Worker(codec=shop_codec), []

    @worker.task
    def note(text: str):
        seen.append(text)

    def run():
        asyncio.run(worker.run(until_empty=True))
        return seen

    monkeypatch.setattr(tasks, "worker", worker, raising=False)
    for module in django_outbox, transactions:
        monkeypatch.setattr(module._log, "_warned", set())
    with override_settings(RAFTQ_WORKER="tests.django.tasks.worker"):
        yield SimpleNamespace(worker=worker, note=note, run=run, seen=seen)
