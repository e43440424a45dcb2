"""The setting RAFTQ_WORKER: its tasks are sent if, and only if, their transaction commits."""

import asyncio
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core import checks
from django.db import connections, transaction
from django.test import TestCase, override_settings

import raftq.django
from raftq import Worker, outbox
from raftq.cli.check.scan import check_workers
from raftq.testing import Recorder
from raftq.worker.enqueuing.worker_client import WorkerClient
from tests.django import settings, tasks


async def blocking_in_async_code(task, text):
    task.enqueue(text)


WAYS = {
    "enqueue": lambda task, text: task.enqueue(text),
    "enqueue_many": lambda task, text: task.enqueue_many([task.message(text)]),
    "async_to_sync": lambda task, text: async_to_sync(task.aenqueue)(text),
    "aenqueue_many": lambda task, text: async_to_sync(task.aenqueue_many)([task.message(text)]),
    "asyncio.run": lambda task, text: asyncio.run(task.aenqueue(text)),
    "blocking in async_to_sync": lambda task, text: async_to_sync(blocking_in_async_code)(task, text),
    "blocking in asyncio.run": lambda task, text: asyncio.run(blocking_in_async_code(task, text)),
}


@pytest.mark.sweep
def test_a_task_is_sent_if_and_only_if_its_transaction_commits(shop, client):
    with transaction.atomic():
        for name, enqueue in WAYS.items():
            enqueue(shop.note, name)
            with suppress(KeyError), transaction.atomic():
                enqueue(shop.note, f"rolled back: {name}")
                raise KeyError
        assert not client.queues()
    assert sorted(shop.run()) == sorted(WAYS)


@pytest.mark.sweep
def test_outside_a_transaction_each_way_sends_at_once_also_from_a_sync_view(shop, client):
    def view():
        for name, enqueue in WAYS.items():
            enqueue(shop.note, name)

    view()
    asyncio.run(sync_to_async(view)())
    assert client.stats("raftq.tasks")["ready"] == 2 * len(WAYS)


@pytest.mark.sweep
def test_aenqueue_follows_a_transaction_in_the_thread_of_sync_to_async(shop):
    async def view():
        block = transaction.atomic()
        await sync_to_async(block.__enter__)()
        await shop.note.aenqueue("rolled back")
        await sync_to_async(block.__exit__)(KeyError, KeyError(), None)
        await sync_to_async(connections.close_all)()

    async_to_sync(sync_to_async(print))()  # this thread has served `sync_to_async` before
    asyncio.run(view())
    assert shop.run() == []


@pytest.mark.sweep
def test_what_the_outbox_cannot_do_raises_and_names_the_way_to_send_at_once(shop, monkeypatch):
    def refused(text):
        return pytest.raises((RuntimeError, transaction.TransactionManagementError), match=f"{text}.*outbox=False")

    with transaction.atomic():
        job = shop.note.enqueue("stored")
        for read in lambda: job.id, lambda: job.duplicate, job.cancel:
            with refused("no id"):
                read()
        with refused("replace a newer call"):
            shop.note.using(replace_key=7).enqueue("refused")
        with refused("batch"):
            shop.note.using(batch="parts").enqueue("refused")
        with transaction.atomic("orders"), refused("'orders' has a transaction"):
            shop.note.enqueue("refused")
        with monkeypatch.context() as patch:
            patch.setattr(connections["default"], "vendor", "mysql")
            with refused("PostgreSQL or SQLite"):
                shop.note.enqueue("refused")
            assert shop.note.using(outbox=False).enqueue("at once").id
    assert sorted(shop.run()) == ["at once", "stored"]


@pytest.mark.sweep
def test_one_worker_runs_both_kinds_of_tasks_and_encrypts_only_its_own(shop, client):
    @shop.worker.middleware
    async def note_queue(delivery, proceed):
        stored = await asyncio.to_thread(client.job, delivery.queue, delivery.id)
        await shop.worker.client.cluster()
        shop.seen.append((delivery.queue, type(stored.body)))
        await proceed()

    with transaction.atomic():
        shop.note.enqueue("own")
        result = tasks.note.enqueue("of Django")
    combined = raftq.django._create_worker([])
    asyncio.run(combined.run(until_empty=True))

    result.refresh()
    assert (set(shop.seen), result.is_finished) == ({("raftq.tasks", bytes), "own", ("default", dict)}, True)
    shop.note.enqueue("waiting")
    reports = asyncio.run(check_workers({"worker": combined}, queues=["raftq.tasks"]))
    assert [(report.queue, report.checked["waiting"]) for report in reports] == [("raftq.tasks", 1)]


def error_ids():
    return [message.id for message in checks.run_checks() if message.is_serious()]


@pytest.mark.sweep
@pytest.mark.parametrize("option", [{"namespace": "office"}, {"urls": "http://127.0.0.1:1"}])
def test_a_backend_that_would_relay_the_rows_elsewhere_is_refused(shop, option):
    def backend(**options):
        return override_settings(TASKS={"default": {"BACKEND": "raftq.django.RaftqBackend", "OPTIONS": options}})

    with backend(**option):
        assert error_ids() == ["raftq.E002"]
        with pytest.raises(ValueError, match="relay_messages"):
            shop.run()
    with backend(**option, relay_messages=False):
        assert error_ids() == []


def test_another_worker_that_would_relay_the_rows_elsewhere_is_refused(shop):
    other = Worker("http://127.0.0.1:1")
    other.handler("others")(lambda: None)
    outbox.relay(other, f"sqlite:///{settings.DATABASE}")
    with pytest.raises(ValueError, match="tasks of RAFTQ_WORKER to another cluster"):
        asyncio.run(other.run())


@pytest.mark.parametrize("name", ["tests.django.nothing.worker", "tests.django.tasks:note", 7])
def test_a_setting_that_names_no_worker_is_refused(name):
    with override_settings(RAFTQ_WORKER=name):
        assert error_ids() == ["raftq.E001"]


def test_a_worker_says_if_it_does_not_relay(shop, monkeypatch, caplog):
    monkeypatch.setattr(tasks, "worker", Worker())
    shop.run()
    assert "not RAFTQ_WORKER" in caplog.text

    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "tests.django.settings")
    monkeypatch.setattr(WorkerClient, "project", None)
    monkeypatch.setattr("django.apps.apps.ready", False)
    shop.run()
    assert "Django is not set up" in caplog.text


@pytest.mark.sweep
@pytest.mark.parametrize(("outbox", "warns"), [(None, True), (False, False)])
@pytest.mark.usefixtures("client")
def test_a_worker_with_only_handlers_says_that_django_is_not_set_up(monkeypatch, caplog, outbox, warns):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "tests.django.settings")
    monkeypatch.setattr(WorkerClient, "project", None)
    monkeypatch.setattr("django.apps.apps.ready", False)
    worker = Worker(outbox=outbox)
    worker.handler("jobs")(lambda: None)

    asyncio.run(worker.run(until_empty=True))
    assert ("Django is not set up" in caplog.text) == warns


def test_the_queue_of_djangos_own_tasks_is_refused():
    with pytest.raises(ValueError, match="Django's own tasks"):
        Worker().task(queue="default")


def test_under_a_recorder_the_transaction_of_a_test_case_does_not_count(shop):
    blocks = TestCase._enter_atomics()
    try:
        with Recorder(run=shop.worker):
            assert shop.note.enqueue("outside").id
            with transaction.atomic(), pytest.raises(RuntimeError, match="no id"):
                print(shop.note.enqueue("inside").id)
    finally:
        TestCase._rollback_atomics(blocks)
    assert shop.seen == ["outside", "inside"]


class Replica:
    """A proxy with an alias of its own, by which a project's tests let a replica see the rows of their transaction."""

    alias = "orders"

    def __init__(self, connection):
        self._connection = connection

    def __getattr__(self, name):
        return getattr(self._connection, name)


@pytest.mark.sweep
@pytest.mark.parametrize("share", [lambda connection: connection, Replica])
def test_two_aliases_with_one_connection_are_one_transaction(shop, share):
    own = connections["orders"]
    connections["orders"] = share(connections["default"])
    try:
        with transaction.atomic():
            shop.note.enqueue("committed")
        with suppress(KeyError), transaction.atomic():
            shop.note.enqueue("rolled back")
            raise KeyError
    finally:
        connections["orders"] = own
    assert shop.run() == ["committed"]


def test_raftq_dev_names_the_database_behind_an_alias():
    from raftq.django.message_outbox import MessageOutbox

    assert MessageOutbox("default").name_with_address() == f"the database default, which is {settings.DATABASE}"
