"""A worker's database connections. `combinations/` has a real PostgreSQL drop them."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import sentry_sdk
from asgiref.sync import async_to_sync, sync_to_async
from django.db import DatabaseError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper

from raftq import outbox
from raftq.outbox import relay_thread

THREADS = {"shared": lambda function: sync_to_async(function)(), "to_thread": asyncio.to_thread}


def query():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    return connections["default"]


@pytest.fixture
def fail(monkeypatch):
    def fail():
        broken = query()
        broken.connection.close()
        monkeypatch.setattr(broken, "is_usable", lambda: False)  # SQLite calls every connection usable
        with suppress(DatabaseError):
            query()

    return fail


@pytest.mark.sweep
@pytest.mark.parametrize("raises", [False, True])
def test_a_middleware_gets_a_new_connection_if_it_broke_during_the_function(shop, fail, raises):
    @shop.worker.middleware
    async def record(delivery, proceed):
        await sync_to_async(query)()
        try:
            await asyncio.create_task(proceed())
        finally:
            await sync_to_async(query)()
            shop.seen.append("recorded")

    @shop.worker.task(retries=0)
    async def break_connection():
        await sync_to_async(fail)()
        if raises:
            raise KeyError

    break_connection.enqueue()
    assert shop.run() == ["recorded"]


@pytest.mark.sweep
@pytest.mark.parametrize("in_thread", THREADS.values(), ids=THREADS)
def test_a_job_gets_a_new_connection_after_a_middleware_has_caught_an_error(shop, fail, in_thread):
    @shop.worker.middleware
    async def use_database(delivery, proceed):
        await proceed()
        await in_thread(fail if delivery.body["text"] == "breaks" else query)

    shop.worker.concurrency = 1
    shop.note.enqueue_many([shop.note.message("breaks"), shop.note.message("next")])
    assert shop.run() == ["breaks", "next"]


@pytest.mark.sweep
def test_healthy_connections_are_kept_without_a_query_and_closed_at_the_stop(shop, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", None)
    monkeypatch.setattr(type(connections["default"]), "is_usable", lambda _: pytest.fail("a needless query"))
    used, shared_drivers = [], set()

    @shop.worker.task(retries=0)
    async def in_loop():
        used.extend([await in_thread(query) for in_thread in THREADS.values()])
        shared_drivers.add(await sync_to_async(lambda: connection.connection)())

    @shop.worker.task(retries=0)
    def in_thread():
        used.append(query())

    asyncio.run(sync_to_async(connections.close_all)())
    own = query()
    for task in in_loop, in_loop, in_thread:
        task.enqueue()
    shop.run()
    assert [each.connection for each in used] == [None] * 5
    assert len(shared_drivers) == 1
    assert own.connection is not None


@pytest.mark.sweep
def test_a_worker_leaves_the_transaction_of_a_test_open(shop):
    @shop.worker.task(retries=0)
    async def fail():
        await sync_to_async(lambda: connection.cursor().execute("SELECT * FROM missing"))()

    for _ in range(2):
        fail.enqueue()
    with transaction.atomic():
        async_to_sync(shop.worker.run)(until_empty=True, signals=False)
        assert not query().closed_in_transaction


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("pool", "concurrency", "warns"),
    [(True, 4, False), (True, 5, True), ({"max_size": 2, "min_size": 1}, 3, True), ({"min_size": 8}, 8, False)],
)
def test_a_worker_warns_if_its_threads_outnumber_the_pool(shop, monkeypatch, caplog, pool, concurrency, warns):
    monkeypatch.setitem(connections["stock"].settings_dict, "OPTIONS", {"pool": pool})
    shop.worker.concurrency = concurrency
    shop.run()
    assert ("pool of the database 'stock'" in caplog.text) == warns


@pytest.mark.sweep
def test_until_empty_waits_for_the_rows_of_its_last_job_but_not_for_rows_that_stay(shop, monkeypatch):
    @shop.worker.task
    def step(number: int):
        shop.seen.append(number)
        if number < 3:
            with transaction.atomic():
                step.enqueue(number + 1)

    for name in "IDLE_PAUSE_SECONDS", "BUSY_PAUSE_SECONDS":
        monkeypatch.setattr(relay_thread, name, 0.3)
    with transaction.atomic(), connection.cursor() as cursor:
        for _ in range(2):
            outbox.enqueue(connection, "raftq.tasks", "stays")
        cursor.execute("UPDATE raftq_outbox_messages SET id = substr(id, 1, 36) || '[other]'")
        cursor.execute("UPDATE raftq_outbox_messages SET refusal = 'no', id = 'a' WHERE number % 2 = 0")
    step.enqueue(1)
    assert shop.run() == [1, 2, 3]


def test_until_empty_says_if_it_gives_up_on_an_outbox(shop, monkeypatch, caplog):
    monkeypatch.setattr(relay_thread, "RETRY_SECONDS", 0.01)
    monkeypatch.setitem(connection.settings_dict, "NAME", "/missing/folder")
    shop.run()
    assert "rows may still wait in the database default" in caplog.text


@pytest.mark.sweep
def test_the_queries_of_a_job_are_instrumented_and_those_of_the_relay_are_not(shop, monkeypatch):
    seen = {"patch": [], "wrapper": []}
    execute = CursorWrapper.execute

    def patched_execute(cursor, sql, params=None):
        seen["patch"].append(sql)
        return execute(cursor, sql, params)

    def wrapper(execute, sql, *arguments):
        seen["wrapper"].append(sql)
        return execute(sql, *arguments)

    def on_connection(connection, **_):
        connection.execute_wrappers.append(wrapper)
        scopes.append(sentry_sdk.get_isolation_scope())

    @shop.worker.task
    def select():
        query()

    with transaction.atomic():
        select.enqueue()
    scopes = []
    monkeypatch.setattr(CursorWrapper, "execute", patched_execute)
    connection_created.connect(on_connection)
    try:
        shop.run()
    finally:
        connection_created.disconnect(on_connection)
    assert seen == {"patch": ["SELECT 1"], "wrapper": ["SELECT 1"]}
    assert sentry_sdk.get_isolation_scope() not in scopes


@pytest.mark.sweep
def test_the_rollback_of_one_async_job_keeps_the_call_of_another(shop, caplog):
    is_open, has_enqueued = asyncio.Event(), asyncio.Event()

    @shop.worker.task(retries=0)
    async def roll_back():
        block = transaction.atomic()
        await sync_to_async(block.__enter__)()
        await shop.note.aenqueue("rolled back")
        is_open.set()
        await has_enqueued.wait()
        await sync_to_async(block.__exit__)(KeyError, KeyError(), None)

    @shop.worker.task(retries=0)
    async def bystander():
        await is_open.wait()
        try:
            await shop.note.aenqueue("kept")
            await sync_to_async(query)()
        finally:
            has_enqueued.set()

    roll_back.enqueue()
    bystander.enqueue()
    assert shop.run() == ["kept"]
    assert "in the open transaction of another job" in caplog.text


LEAKS = {"atomic": lambda: transaction.atomic().__enter__(), "manual": lambda: transaction.set_autocommit(False)}


@pytest.mark.sweep
@pytest.mark.parametrize("leak", LEAKS.values(), ids=LEAKS)
@pytest.mark.parametrize("is_async", [False, True])
def test_a_transaction_that_a_job_leaves_open_ends_with_it(shop, leak, is_async):
    def work(leaks: bool):
        if leaks:
            leak()
        else:
            query()
            shop.note.enqueue("kept")

    async def async_work(leaks: bool):
        await sync_to_async(work)(leaks)

    task = shop.worker.task(retries=0)(async_work if is_async else work)
    shop.worker.concurrency = 1
    task.enqueue_many([task.message(True), task.message(False)])
    assert shop.run() == ["kept"]


@pytest.mark.sweep
@pytest.mark.parametrize("leak", LEAKS.values(), ids=LEAKS)
@pytest.mark.parametrize("is_async", [False, True])
def test_a_transaction_that_a_bulk_call_leaves_open_ends_with_it(shop, leak, is_async):
    def work(leaks: list[bool]) -> None:
        if leaks[0]:
            leak()
        else:
            shop.seen.append("kept" if query().get_autocommit() else "in the open transaction")

    async def async_work(leaks: list[bool]) -> None:
        await sync_to_async(work)(leaks)

    handler = shop.worker.bulk_handler("imports", size=1, concurrency=1, retries=0)(async_work if is_async else work)
    handler.enqueue_many([True, False])
    assert shop.run() == ["kept"]


def note_state(shop):
    with transaction.atomic():
        is_own = len(query().atomic_blocks) == 1 and connection.commit_on_exit
    shop.seen.append("own transaction" if is_own else "in the open transaction")


@pytest.mark.sweep
@pytest.mark.parametrize("leak", ["atomic", "manual"])
def test_a_transaction_that_a_job_leaves_in_an_executors_thread_takes_no_later_jobs_rows(shop, leak):
    @shop.worker.task(retries=1, backoff_seconds=0.01)
    async def work(leaks: bool):
        if leaks:
            asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        await asyncio.to_thread(LEAKS[leak] if leaks else lambda: note_state(shop))

    shop.worker.concurrency = 1
    work.enqueue_many([work.message(True), work.message(False)])
    assert shop.run() == ["own transaction"]


@pytest.mark.sweep
@pytest.mark.parametrize("commits", [False, True])
def test_a_transaction_that_begins_after_its_jobs_timeout_may_commit_and_takes_no_later_jobs_rows(shop, commits):
    has_ended = threading.Event()

    def outlast_job():
        assert has_ended.wait(120)
        transaction.set_autocommit(False)
        query()
        shop.seen.append("still open" if not transaction.get_autocommit() else "rolled back too early")
        if commits:
            transaction.commit()
            transaction.set_autocommit(True)

    @shop.worker.task(retries=0, timeout_seconds=0.05)
    async def slow():
        shop.call = asyncio.create_task(sync_to_async(outlast_job)())
        await asyncio.shield(shop.call)  # on a slow machine, the timeout could precede the start of the call

    @shop.worker.task(retries=0)
    async def later():
        has_ended.set()
        await shop.call
        await sync_to_async(note_state)(shop)

    shop.worker.concurrency = 1
    slow.enqueue()
    later.enqueue()
    assert shop.run() == ["still open", "own transaction"]


@pytest.mark.sweep
def test_the_transaction_of_a_task_that_outlives_its_job_stays_open(shop):
    may_begin = asyncio.Event()

    async def begin():
        await may_begin.wait()
        await sync_to_async(LEAKS["manual"])()

    def finish():
        shop.seen.append("rolled back" if query().get_autocommit() else "open")
        transaction.commit()
        transaction.set_autocommit(True)

    @shop.worker.task(retries=0)
    async def work(is_first: bool):
        if is_first:
            shop.background = asyncio.create_task(begin())
        else:
            may_begin.set()
            await shop.background
            await sync_to_async(finish)()

    shop.worker.concurrency = 1
    work.enqueue_many([work.message(True), work.message(False)])
    assert shop.run() == ["open"]


FIRST_QUERY_IN_A_JOB = """
import asyncio, sys
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import transaction
from raftq import Worker

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
worker = Worker(concurrency=1)

@worker.task
async def job(leaks: bool) -> None:
    if leaks:
        await sync_to_async(transaction.set_autocommit)(False)
    else:
        print(await sync_to_async(transaction.get_autocommit)())

job.enqueue_many([job.message(True), job.message(False)])
assert "django.db.backends.signals" not in sys.modules
asyncio.run(worker.run(until_empty=True))
"""


@pytest.mark.slow
def test_the_transaction_of_the_job_that_loads_the_database_backend_ends_with_it(raftq_server, tmp_path):
    ran = subprocess.run(
        [sys.executable, "-P", "-c", FIRST_QUERY_IN_A_JOB], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert ran.stdout == "True\n", ran.stderr
