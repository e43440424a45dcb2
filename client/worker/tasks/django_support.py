"""What tasks do in a program that has imported Django: they respect its transactions, and avoid its task queues.

Django has one connection for each thread. So the transaction of async code belongs to another thread, or is hidden by
the event loop of this one. The app `raftq.django` provides the outbox, as `WorkerClient.project`.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Future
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


async def recover_connections(error: Exception) -> None:
    """Called when an async task has failed. Async jobs share one thread's connections, which nothing renews."""
    database = imported("django.db")
    sync = imported("asgiref.sync")
    if database is None or sync is None:
        return

    def close_broken() -> None:
        for connection in database.connections.all(initialized_only=True):
            if connection.connection is not None and not connection.is_usable():
                connection.close()

    if any(isinstance(each, database.Error) for each in (error, error.__context__)):
        with suppress(Exception):  # the job's own error matters more
            await sync.sync_to_async(close_broken)()


def store_in_transaction(client: WorkerClient, messages: Sequence[NextMessage]) -> bool:
    """Return True if the messages are now in the outbox, and False if the caller must send them."""
    if _settings() is None:
        return False

    store = partial(_store_in_this_thread, client, messages)
    if store():
        return True

    storing = _in_waiting_thread(store) if _has_outbox() else None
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
    if store():
        return True

    sync = imported("asgiref.sync")
    if sync is None or _is_within(sync.SyncToAsync.thread_handler):
        return False
    if _has_outbox():
        return bool(await sync.sync_to_async(store)())

    warning = _in_waiting_thread(store)
    return warning is not None and await asyncio.wrap_future(warning)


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
    if project is not None and project.store(client, messages, transactions):
        return True

    _log.warning_once(
        "a task was enqueued in a Django transaction, and is sent at once: it can run before the commit, and after a "
        'rollback. Add "raftq.django" to INSTALLED_APPS, and name its worker in the setting RAFTQ_WORKER. If you want '
        "it sent at once, write task.using(outbox=False)"
    )
    return False


def _open_transactions() -> list[Any]:
    """Return this thread's connections that have a transaction. This connects to no database."""
    database = imported("django.db")
    return [] if database is None else list(filter(_has_transaction, database.connections.all(initialized_only=True)))


def _has_transaction(connection: Any) -> bool:
    if not connection.in_atomic_block:
        return connection.connection is not None and not connection.autocommit

    # With a recorder, code in a `TestCase` behaves as in production. Without one, no job may leave the test.
    testing = imported("raftq.client.testing.recorder")
    is_recorded = testing is not None and testing.Recorder.running is not None
    return not (is_recorded and all(block._from_testcase for block in connection.atomic_blocks))
