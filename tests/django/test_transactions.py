"""Which transactions a task of RAFTQ_WORKER follows, with several databases, async code, and without autocommit."""

import asyncio
import threading
from contextlib import suppress
from functools import partial

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.db import connection, connections, transaction
from django.db.transaction import TransactionManagementError
from django.test import TestCase

from raftq.testing import Recorder
from tests.django import tasks


@pytest.mark.sweep
@pytest.mark.parametrize("outer", ["default", "orders"])
@pytest.mark.parametrize("using", ["default", "orders"])
@pytest.mark.parametrize("options", [{}, {"replace_key": 7}])
def test_a_call_in_on_commit_is_not_refused_for_the_block_of_another_database(shop, caplog, outer, using, options):
    inner = "orders" if outer == "default" else "default"
    for text in "rolled back", "committed":
        with suppress(KeyError), transaction.atomic(outer), transaction.atomic(inner):
            transaction.on_commit(partial(shop.note.using(**options).enqueue, text), using=using)
            if text == "rolled back":
                raise KeyError
    assert "sent at once" not in caplog.text
    assert shop.run() == ["committed"]


def test_a_call_in_on_commit_still_follows_an_open_transaction_of_the_outbox(shop):
    with suppress(KeyError), transaction.atomic():
        with transaction.atomic("stock"), transaction.atomic("orders"):
            transaction.on_commit(partial(shop.note.enqueue, "rolled back"), using="orders")
        raise KeyError
    assert shop.run() == []


def test_a_call_is_refused_in_its_own_block_of_another_database_also_near_on_commit(shop):
    enqueue = partial(shop.note.enqueue, "refused")
    refused = partial(pytest.raises, TransactionManagementError, match=r"on_commit\(..., using='orders'\)")
    with transaction.atomic("orders"):
        with refused(), transaction.atomic():
            transaction.on_commit(transaction.atomic("orders")(enqueue))
        with refused():
            transaction.on_commit(enqueue)  # nothing has committed, so Django calls it at once


def test_without_autocommit_a_refusal_does_not_advise_on_commit(shop):
    transaction.set_autocommit(False, "orders")
    try:
        with pytest.raises(TransactionManagementError, match="outbox=False") as refusal:
            shop.note.enqueue("refused")
    finally:
        transaction.set_autocommit(True, "orders")
    assert "on_commit" not in str(refusal.value)


def test_a_test_case_with_several_databases_rolls_its_calls_back(shop):
    class Several(TestCase):
        databases = frozenset({"default", "orders"})

    blocks = Several._enter_atomics()
    try:
        shop.note.enqueue("rolled back")
    finally:
        Several._rollback_atomics(blocks)
    assert shop.run() == []


@pytest.fixture
def autocommit_off():
    def set_setting(is_on):
        connection.close()
        connection.settings_dict["AUTOCOMMIT"] = is_on

    set_setting(False)
    yield
    set_setting(True)


@pytest.mark.usefixtures("autocommit_off")
def test_without_autocommit_a_call_before_the_first_query_is_sent_at_once_and_warns(shop, client, caplog):
    shop.note.using(outbox=False).enqueue("on purpose")
    assert "AUTOCOMMIT" not in caplog.text

    shop.note.enqueue("before the first query")
    assert "AUTOCOMMIT off" in caplog.text
    assert client.stats("raftq.tasks")["ready"] == 2


@pytest.mark.sweep
@pytest.mark.usefixtures("autocommit_off")
@pytest.mark.parametrize("is_of_django", [False, True])
def test_without_autocommit_only_a_row_that_begins_a_transaction_warns(shop, caplog, is_of_django):
    task = tasks.note if is_of_django else shop.note
    connection.cursor().execute("DELETE FROM raftq_outboxtask")
    task.enqueue("after a write")
    transaction.commit()
    assert not caplog.records

    task.enqueue("after the commit")
    assert "has begun a transaction" in caplog.text


@pytest.mark.sweep
@pytest.mark.parametrize("has_transaction", [False, True])
def test_aenqueue_works_after_the_thread_of_its_request_has_left(shop, has_transaction):
    async def server():
        has_left = asyncio.Event()

        async def follow_up():
            await has_left.wait()
            await shop.note.aenqueue("followed up")

        async def view():
            return [asyncio.create_task(follow_up())]

        [background] = await sync_to_async(async_to_sync(view).__call__)()
        block = transaction.atomic()
        if has_transaction:  # of the thread's next request
            await sync_to_async(block.__enter__)()
        has_left.set()
        try:
            await background
        finally:
            if has_transaction:
                await sync_to_async(block.__exit__)(KeyError, KeyError(), None)
            await sync_to_async(connections.close_all)()

    asyncio.run(server())
    assert shop.run() == ["followed up"]


async def test_aenqueue_does_not_wait_for_a_busy_thread_while_only_another_has_a_transaction(shop):
    has_transaction, is_enqueued = threading.Event(), threading.Event()

    def hold_transaction():
        with transaction.atomic():
            has_transaction.set()
            is_enqueued.wait(60)
        connections.close_all()

    busy = asyncio.gather(sync_to_async(is_enqueued.wait)(60), asyncio.to_thread(hold_transaction))
    await asyncio.to_thread(has_transaction.wait)
    job = await shop.note.aenqueue("at once")
    is_enqueued.set()
    assert job.id
    assert await busy == [True, None]


def test_aenqueue_follows_a_transaction_in_the_thread_of_its_request(shop):
    async def view():
        async with ThreadSensitiveContext():
            block = transaction.atomic()
            await sync_to_async(block.__enter__)()
            await shop.note.aenqueue("rolled back")
            await sync_to_async(block.__exit__)(KeyError, KeyError(), None)
            await sync_to_async(connections.close_all)()

    asyncio.run(view())
    assert shop.run() == []


@pytest.mark.sweep
@pytest.mark.parametrize("place", ["test case", "open connection", "closed connection"])
def test_a_recorder_runs_no_call_that_was_rolled_back(shop, place):
    @shop.worker.task
    def regret():
        with suppress(KeyError), transaction.atomic():
            shop.note.enqueue("rolled back in a job")
            raise KeyError

    blocks = TestCase._enter_atomics() if place == "test case" else None
    try:
        with Recorder() as recorder:
            with transaction.atomic():
                shop.note.enqueue("committed")
                with suppress(KeyError), transaction.atomic():
                    shop.note.enqueue("savepoint")
                    raise KeyError
            with suppress(KeyError), transaction.atomic():
                shop.note.enqueue("rolled back")
                raise KeyError
            regret.enqueue()
            if place == "closed connection":
                connection.close()
            recorder.work(shop.worker)
    finally:
        if blocks:
            TestCase._rollback_atomics(blocks)
    assert shop.seen == ["committed"]
