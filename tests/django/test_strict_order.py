"""With RAFTQ_WORKER, all calls of a task or a handler that declares `strict_order` take the outbox."""

import asyncio
from contextlib import closing, nullcontext
from contextvars import Context, copy_context
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.test import override_settings
from django.test.utils import CaptureQueriesContext
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, Worker
from raftq.cli.check.scan import check_workers
from raftq.testing import Recorder
from raftq.worker.threads import django_connections
from tests.django.helpers import awaiting, in_a_test_case, outbox_rows, rolled_back


@pytest.fixture
def shop_codec():
    """A codec rules out `group_by`."""


@pytest.fixture
def ledger(shop):
    second = Worker()

    @shop.worker.task(queue="ledger", strict_order=True, group_by="account")
    def post(account: str, text: str):
        shop.seen.append(text)

    @shop.worker.handler("books", strict_order=True)
    def book(text: str):
        shop.seen.append(text)

    @shop.worker.bulk_handler("lists", size=2, strict_order=True)
    def insert(texts: list[str]): ...

    @second.task(queue="audits", strict_order=True, group_by="account")
    def audit(account: str): ...

    yield SimpleNamespace(**vars(shop), post=post, book=book, insert=insert, audit=audit)
    asyncio.run(sync_to_async(connections.close_all)())


async def blocking_in_a_loop(ledger, text):
    ledger.post.enqueue("ada", text)


TASK_WAYS = {
    "blocking": lambda ledger, text: ledger.post.enqueue("ada", text),
    "many": lambda ledger, text: ledger.post.enqueue_many([ledger.post.message("ada", text)])[0],
    "async_to_sync": lambda ledger, text: awaiting(ledger.post.aenqueue)("ada", text),
    "asyncio.run": lambda ledger, text: asyncio.run(ledger.post.aenqueue("ada", text)),
    "blocking in a loop": lambda ledger, text: asyncio.run(blocking_in_a_loop(ledger, text)),
    "on_commit": lambda ledger, text: transaction.on_commit(lambda: ledger.post.enqueue("ada", text)),
}
HANDLER_WAYS = {
    "blocking": lambda ledger, text: ledger.book.enqueue(text, group="ada"),
    "many": lambda ledger, text: ledger.book.enqueue_many([text], group="ada")[0],
    "async_to_sync": lambda ledger, text: awaiting(ledger.book.aenqueue)(text, group="ada"),
    "asyncio.run": lambda ledger, text: asyncio.run(ledger.book.aenqueue(text, group="ada")),
    "blocking in a loop": lambda ledger, text: ledger.book.enqueue(text, group="ada"),  # a handler refuses to block
    "on_commit": lambda ledger, text: transaction.on_commit(lambda: ledger.book.enqueue(text, group="ada")),
}
BLOCKS = {"none": nullcontext, "committed": transaction.atomic, "rolled back": rolled_back}
STEPS = st.lists(st.tuples(st.sampled_from(list(BLOCKS)), st.sampled_from(list(TASK_WAYS))), max_size=8)


@pytest.mark.sweep
@pytest.mark.parametrize("ways", [TASK_WAYS, HANDLER_WAYS], ids=["task", "handler"])
@settings(max_examples=3, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=STEPS)
@example(steps=[(block, way) for way in TASK_WAYS for block in ("committed", "none", "rolled back")])
def test_the_calls_of_a_group_run_in_their_order_inside_and_outside_transactions(ledger, ways, steps):
    ledger.seen.clear()
    for number, (block, way) in enumerate(steps):
        with BLOCKS[block]():
            ways[way](ledger, str(number))

    assert ledger.run() == [str(number) for number, (block, _) in enumerate(steps) if block != "rolled back"]


def test_a_strict_call_is_a_row_without_an_id(ledger, client):
    results = [
        ledger.post.enqueue("ada", "task"),
        ledger.book.enqueue("handler", group="ada"),
        ledger.insert.enqueue("bulk handler", group="ada"),
        ledger.audit.enqueue("task of another worker"),
    ]
    for result in results:
        with pytest.raises(RuntimeError, match=r"no id.*strict_order.*outbox=False"):
            print(result.id)
    assert (outbox_rows(), client.queues()) == (["ledger", "books", "lists", "audits"], [])


def test_other_calls_keep_their_id_and_make_no_query(ledger, client):
    @ledger.worker.task(queue="pages", max_leased_per_group=1, group_by="page")
    def index(page: str): ...

    @Worker(AsyncClient(namespace="office")).task(queue="ledger", strict_order=True, group_by="account")
    def elsewhere(account: str): ...

    batch = client.batch("import")
    batch.create()
    with CaptureQueriesContext(connection) as queries:
        assert index.enqueue("a lock is no order").id
        assert ledger.note.using(group="ada").enqueue("undeclared").id
        assert ledger.post.using(outbox=False).enqueue("ada", "at once").id
        assert ledger.post.using(batch=batch).enqueue("ada", "part").id
        assert elsewhere.enqueue("no relay serves it").id
        with override_settings(RAFTQ_WORKER=None):
            assert ledger.post.enqueue("ada", "no outbox").id
    assert not len(queries)


@pytest.mark.sweep
def test_a_call_that_the_queue_would_refuse_becomes_no_row(ledger):
    for options in {"delay_seconds": 60}, {"priority": 5}:
        with transaction.atomic(), pytest.raises(ValueError, match="strict_order"):
            ledger.book.enqueue("refused", group="ada", **options)
    assert outbox_rows() == []


def test_many_calls_are_stored_all_or_none(ledger):
    with pytest.raises(ValueError, match="group"):
        ledger.book.enqueue_many([ledger.book.message("fits", group="ada"), ledger.book.message("no", group="a" * 999)])
    assert outbox_rows() == []


@pytest.mark.sweep
def test_concurrent_async_calls_share_a_connection_and_keep_their_order(ledger):
    def note_connection(**_):
        opened.append(True)

    async def enqueue_all():
        await asyncio.gather(*(ledger.post.aenqueue("ada", text) for text in texts))

    opened, texts = [], [str(number) for number in range(20)]
    connection_created.connect(note_connection)
    asyncio.run(enqueue_all())
    connection_created.disconnect(note_connection)

    assert len(opened) <= 1
    assert ledger.run() == texts


@pytest.mark.sweep
def test_a_sync_view_may_run_a_loop_under_asgi(ledger):
    def view():
        asyncio.run(ledger.post.aenqueue("ada", "inner loop"))

    asyncio.run(sync_to_async(view)())
    assert ledger.run() == ["inner loop"]


@pytest.mark.sweep
def test_a_background_task_may_outlive_the_thread_of_its_request(ledger):
    async def view():
        return copy_context()

    async def background():
        await asyncio.create_task(ledger.post.aenqueue("ada", "late"), context=context)

    context = async_to_sync(view)()
    asyncio.run(background())
    assert ledger.run() == ["late"]


@pytest.mark.sweep
def test_the_rollback_of_another_job_drops_no_call(ledger):
    def as_job(function):
        django_connections.begin_job()
        function()

    block = transaction.atomic()
    other_job = Context()
    other_job.run(as_job, block.__enter__)
    Context().run(as_job, lambda: ledger.post.enqueue("ada", "kept"))
    other_job.run(block.__exit__, KeyError, KeyError(), None)

    assert ledger.run() == ["kept"]


def test_without_autocommit_a_script_that_makes_no_query_needs_no_commit(ledger):
    connection.close()
    with patch.dict(connection.settings_dict, AUTOCOMMIT=False), closing(connection):
        ledger.post.enqueue("ada", "first")
        ledger.book.enqueue("second", group="ada")
    assert outbox_rows() == ["ledger", "books"]


def test_a_call_raises_while_the_database_is_down(ledger, client, tmp_path):
    connection.close()
    with patch.dict(connection.settings_dict, NAME=tmp_path / "missing" / "db"), pytest.raises(OperationalError):
        ledger.post.enqueue("ada", "lost")
    assert not client.queues()


@pytest.mark.parametrize("block", [nullcontext, in_a_test_case])
def test_a_recorded_call_runs_without_a_query_and_has_no_id_either(ledger, block):
    with block(), CaptureQueriesContext(connection) as queries, Recorder(run=ledger.worker):
        job = ledger.post.enqueue("ada", "one")
        ledger.book.enqueue_many(["two", "three"], group="ada")
        asyncio.run(ledger.post.aenqueue("ada", "four"))

    assert (ledger.seen, len(queries)) == (["one", "two", "three", "four"], 0)
    with pytest.raises(RuntimeError, match="no id"):
        print(job.id)


def test_without_a_recorder_no_strict_call_leaves_a_test_case(ledger, client):
    with in_a_test_case():
        ledger.book.enqueue("rolled back", group="ada")
    assert (outbox_rows(), client.queues()) == ([], [])


def test_the_check_warns_of_a_task_that_leaves_the_order_to_its_queue(ledger, client):
    @ledger.worker.task(queue="undeclared")
    def forgetful(): ...

    for queue in "undeclared", "ledger":
        client.define_queue(queue, {"strict_order": True})

    reports = asyncio.run(check_workers({"worker": ledger.worker}, queues=["undeclared", "ledger"]))

    warned = [report.queue for report in reports for each in report.findings if "do not declare it" in each.text]
    assert warned == ["undeclared"]
