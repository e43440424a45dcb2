"""What tasks do in a program that has imported Django: they respect its transactions, and avoid its task queues.

Django has one connection for each thread. So the transaction of async code belongs to another thread, or is hidden by
the event loop of this one. The app `raftq.django` provides the outbox, as `WorkerClient.project`.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from traceback import walk_stack
from typing import Any

from raftq.client.integrations import imported
from raftq.client.log import Log
from raftq.client.models import NextMessage
from raftq.client.worker.enqueuing.worker_client import WorkerClient
from raftq.client.worker.threads import django_connections, django_transactions

#: How long a blocking call in async code waits for the thread that has its transaction.
_THREAD_WAIT_SECONDS = 30.0

_log = Log("raftq.worker")


def _settings() -> Any:
    conf = imported("django.conf")
    return conf.settings if conf is not None and conf.settings.configured else None


def refuse_queue_of_backend(queue: str) -> None:
    for alias, backend in getattr(_settings(), "TASKS", {}).items():
        is_raftq = "raftq" in str(backend.get("BACKEND")).lower()
        if is_raftq and queue in backend.get("QUEUES", ["default"]):
            raise ValueError(
                f"TASKS[{alias!r}] uses the queue {queue} for Django's own tasks, which have another format: give "
                "@worker.task another queue"
            )


def warn_if_not_set_up() -> None:
    """Called when a worker with tasks starts. Without Django's settings, nothing tells whether it should relay."""
    registry = imported("django.apps")
    is_set_up = registry is not None and registry.apps.ready
    is_in_project = "DJANGO_SETTINGS_MODULE" in os.environ or Path("manage.py").exists()
    if is_in_project and not is_set_up:
        _log.warning(
            "Django is not set up, so this worker does not relay the tasks that are enqueued in its transactions: "
            "if it is the project's RAFTQ_WORKER, start it with `manage.py raftq_worker`"
        )


def store_in_transaction(client: WorkerClient, messages: Sequence[NextMessage]) -> bool:
    """Return True if the messages are now in the outbox, and False if the caller must send them."""
    if _settings() is None:
        return False

    store = partial(_store_in_this_thread, client, messages)
    is_stored = store() or _store_in_waiting_thread(store)
    if not is_stored:
        _warn_without_autocommit()
    return is_stored


def _store_in_waiting_thread(store: Callable[[], bool]) -> bool:
    is_needed = _has_outbox() and asyncio._get_running_loop() is not None and _may_have_transaction_elsewhere()
    storing = _in_waiting_thread(store) if is_needed else None
    if storing is None:
        return False

    with suppress(TimeoutError):
        storing.exception(_THREAD_WAIT_SECONDS)
    if storing.cancel():
        raise RuntimeError("the thread with the transaction of this async code is busy: await aenqueue() instead")
    return storing.result()


async def astore_in_transaction(client: WorkerClient, messages: Sequence[NextMessage]) -> bool:
    """Like `store_in_transaction`, for async code."""
    if _settings() is None:
        return False

    store = partial(_store_in_this_thread, client, messages)
    is_stored = store() or await _astore_in_other_thread(store)
    if not is_stored:
        _warn_without_autocommit()
    return is_stored


async def _astore_in_other_thread(store: Callable[[], bool]) -> bool:
    sync = imported("asgiref.sync")
    if sync is None or _is_within(sync.SyncToAsync.thread_handler) or not _may_have_transaction_elsewhere():
        return False

    has_waiting_thread = getattr(sync.AsyncToSync.executors, "current", None) is not None
    if _has_outbox() and not has_waiting_thread:
        return bool(await sync.sync_to_async(store)())

    storing = _in_waiting_thread(store)
    return storing is not None and await asyncio.wrap_future(storing)


def _may_have_transaction_elsewhere() -> bool:
    """Return False if it is known that the thread which runs this async code's queries has no transaction."""
    if WorkerClient.project is None:  # only the app tracks the connections from the start
        return True

    transactions = [connection for connection in django_connections.tracked() if _has_transaction(connection)]
    if not transactions:
        return False

    threads = _threads_of_sync_to_async()
    return threads is None or any(each._thread_ident in threads or each.allow_thread_sharing for each in transactions)


def _threads_of_sync_to_async() -> set[int] | None:
    """Return the ids of the threads that `sync_to_async` could choose here, or None if asgiref does not show them."""
    sync = imported("asgiref.sync")
    try:
        executor = getattr(sync.AsyncToSync.executors, "current", None)
        if executor is None and (context := sync.SyncToAsync.thread_sensitive_context.get(None)):
            executor = sync.SyncToAsync.context_to_thread_executor.get(context)
        elif executor is None:
            waiting_for_loop = sync.AsyncToSync.loop_thread_executors.get(asyncio.get_running_loop())
            executor = waiting_for_loop or sync.SyncToAsync.single_thread_executor

        if isinstance(executor, ThreadPoolExecutor):
            return {thread.ident for thread in tuple(executor._threads) if thread.ident}

        threads = set()
        while executor is not None:  # an executor that has quit forwards calls to its enclosing executor
            threads.add(executor._work_thread.ident)
            executor = getattr(executor, "_old_executor", None)
    except AttributeError:
        return None
    return threads


def _is_within(thread_handler: Callable[..., Any]) -> bool:
    """If a sync view calls `asyncio.run`, `sync_to_async` would wait for the very thread that runs this loop."""
    return any(frame.f_code is thread_handler.__code__ for frame, _ in walk_stack(sys._getframe()))


def _has_outbox() -> bool:
    return WorkerClient.project is not None and WorkerClient.project.has_worker()


def _in_waiting_thread(function: Callable[[], bool]) -> Future[bool] | None:
    """Call the function in the thread that waits for this async code in `async_to_sync`, if there is one."""
    sync = imported("asgiref.sync")
    if sync is None or asyncio._get_running_loop() is None:
        return None

    executor = getattr(sync.AsyncToSync.executors, "current", None)
    with suppress(RuntimeError):  # the thread waits no longer, or is this one
        return None if executor is None else executor.submit(copy_context().run, function)
    return None


def _store_in_this_thread(client: WorkerClient, messages: Sequence[NextMessage]) -> bool:
    loop = asyncio._get_running_loop()
    transactions = _open_transactions()  # with DJANGO_ALLOW_ASYNC_UNSAFE, a loop has connections of its own
    try:
        if loop is not None and not transactions:
            asyncio._set_running_loop(None)
            transactions = _open_transactions()
        return bool(transactions) and _store(client, messages, transactions)
    finally:
        asyncio._set_running_loop(loop)


def _store(client: WorkerClient, messages: Sequence[NextMessage], transactions: Sequence[Any]) -> bool:
    project = WorkerClient.project
    if project is not None and project.owns(client):
        return project.store(messages, transactions)

    _log.warning_once(
        "a task was enqueued in a Django transaction, and is sent at once: it can run before the commit, and after a "
        'rollback. Add "raftq.django" to INSTALLED_APPS, and name its worker in the setting RAFTQ_WORKER. If you want '
        "it sent at once, write task.using(outbox=False)"
    )
    return False


def _warn_without_autocommit() -> None:
    """Called for a call that is sent at once. It cannot wait for a commit, since a script may never commit."""
    for alias, database in _settings().DATABASES.items():
        if not database.get("AUTOCOMMIT", True):
            _log.warning_once(
                f"the database {alias!r} has AUTOCOMMIT off, but raftq sees no transaction before its first query, so "
                "a task was sent at once, and a rollback does not undo it: enqueue in transaction.atomic(), and then "
                "commit. If you want it sent at once, write task.using(outbox=False)"
            )


def _open_transactions() -> list[Any]:
    """Return this thread's connections that have a transaction. This connects to no database."""
    database = imported("django.db")
    return [] if database is None else list(filter(_has_transaction, database.connections.all(initialized_only=True)))


def _has_transaction(connection: Any) -> bool:
    if django_transactions.is_of_other_job(connection):
        return False
    if not connection.in_atomic_block:
        return connection.connection is not None and not connection.autocommit

    # With a recorder, code in a `TestCase` behaves as in production. Without one, no job may leave the test.
    testing = imported("raftq.client.testing.recorder")
    is_recorded = testing is not None and testing.Recorder.running is not None
    return not (is_recorded and is_of_test_case(connection))


def is_of_test_case(connection: Any) -> bool:
    """Return whether only a `TestCase` has opened the transaction."""
    blocks = tuple(connection.atomic_blocks)
    return bool(blocks) and all(block._from_testcase for block in blocks)
