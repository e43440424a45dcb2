"""`RaftqBackend`: enqueues the tasks of a Django project."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Any

import msgspec
from asgiref.sync import sync_to_async
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.tasks import Task, TaskResult
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils import timezone

from raftq.client.client import AsyncClient
from raftq.client.connection import environment
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import NotFound
from raftq.client.models import EnqueuedMessage
from raftq.client.sync import Client
from raftq.client.validation import hidden
from raftq.django.backend_base import BaseTaskBackend
from raftq.django.jobs import Job, new_result, result_from_message, update_result
from raftq.django.options import RaftqTask
from raftq.outbox.task_rows import Destination, RelayInstructions
from raftq.requests import DELAY_SECONDS_MAX
from raftq.worker.options import HandlerOptions

#: Web servers abort a request after 30 s or less. The client must time out before that, so that it can report why the
#: cluster does not respond.
CLIENT_TIMEOUTS = Patience(timeout_seconds=10, attempt_seconds=3)

#: How long the outbox table keeps the row of a sent task, in addition to `result_seconds`. The row is needed to look up
#: the result, and the task may wait in its queue before it runs.
SENT_SECONDS = 86_400.0

DELAY_MAX = timedelta(seconds=DELAY_SECONDS_MAX)


class Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The `OPTIONS` of the backend in Django's `TASKS` setting."""

    #: Arguments of the client. The defaults are in RAFTQ_URL, RAFTQ_TOKEN, RAFTQ_CA and RAFTQ_NAMESPACE.
    urls: str | list[str] | None = None
    token: str | None = None
    ca_file: Any = None
    namespace: str | None = None
    #: Arguments of `Worker.handler`. With these defaults, a failing task is retried for about 12 minutes.
    retries: int = 10
    backoff_seconds: float | None = None
    retry_on: Any = None
    timeout_seconds: float | None = None
    circuit_breaker_seconds: float | None = None
    #: How long a result can be read after the task has finished. None: results are not stored.
    result_seconds: float | None = 86_400.0
    #: Whether this backend's workers also send the messages that `outbox.enqueue` has stored in the database. It
    #: applies only to the backend `default`, or to the first backend if there is no default.
    relay_messages: bool = True
    #: Aliases of further databases from which this backend's workers send tasks, such as those of tenants.
    relay_databases: list[str] = []

    def __post_init__(self) -> None:
        HandlerOptions.from_arguments(
            {"retry_on": self.retry_on, "circuit_breaker_seconds": self.circuit_breaker_seconds}
        )

    def handler_options(self) -> HandlerOptions:
        """Return the options of the tasks that have none of their own. Raises TypeError or ValueError."""
        return HandlerOptions.from_arguments(msgspec.structs.asdict(self))

    def access(self) -> dict[str, Any]:
        """Return the keyword arguments for `Client`: these options, with defaults from the environment."""
        urls = self.urls or environment.urls()
        own = environment.Access(self.namespace, hidden(self.token), self.ca_file)
        overrides = {name: value for name, value in own._asdict().items() if value}
        return {
            "urls": urls if isinstance(urls, str) else ",".join(urls),
            **environment.access(urls)._asdict(),
            **overrides,
        }

    @property
    def keep_seconds(self) -> float:
        """How long the outbox row of a sent task is kept. The row maps the result id to the message id."""
        return 0.0 if self.result_seconds is None else SENT_SECONDS + self.result_seconds

    def instructions(self) -> RelayInstructions:
        """Return the destination and row retention to store with each task in the outbox table.

        A relay, which sends those tasks to the cluster, may run without the project's Django settings.
        """
        access = self.access() | {"urls": self.urls, "token": self.token}
        return RelayInstructions(Destination.from_access(access), self.keep_seconds)


@lru_cache
def _client(_process: int, access: tuple[tuple[str, Any], ...]) -> Client:
    return Client(**dict(access), patience=CLIENT_TIMEOUTS)


class RaftqBackend(BaseTaskBackend):
    """The backend that sends Django's tasks to raftq. Django creates it from the `TASKS` setting.

    Example::

        TASKS = {"default": {"BACKEND": "raftq.django.RaftqBackend"}}
    """

    task_class = RaftqTask
    supports_defer = True
    supports_async_task = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        try:
            self.settings = msgspec.convert(self.options, Options, strict=False)
        except msgspec.ValidationError as error:
            raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {error}") from error
        if unknown := [each for each in self.settings.relay_databases if each not in connections]:
            raise ImproperlyConfigured(f"relay_databases of TASKS[{alias!r}]: DATABASES has no {unknown[0]!r}")
        self.supports_get_result = self.settings.result_seconds is not None

    @property
    def client(self) -> Client:
        """The client shared by the whole process.

        It is not stored on the backend, since Django creates a backend for each thread.
        """
        return _client(os.getpid(), tuple(self.settings.access().items()))

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Send the `task` with its `args` and `kwargs`, or store it in the outbox.

        Raises:
            RaftqError: The request to the cluster failed.
        """
        result, job, result_id = self._prepare(task, args, kwargs)
        if result_id is None:
            result_id = _result_id(task, _send(self.client, task, job))
        return self._announce(result, result_id)

    async def aenqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Like `enqueue`, with the same `task`, `args` and `kwargs`. No thread waits for the cluster."""
        if type(self).enqueue is not RaftqBackend.enqueue:  # a subclass expects its method to see all tasks
            return await super().aenqueue(task, args, kwargs)
        # Django's transactions and the receivers of its signals belong to the thread of `sync_to_async`.
        result, job, result_id = await sync_to_async(self._prepare)(task, args, kwargs)
        if result_id is None:
            result_id = _result_id(task, await self.client._acall(lambda client: _send(client, task, job)))
        return await sync_to_async(self._announce)(result, result_id)

    def _prepare(self, task: Task, args: Any, kwargs: Any) -> tuple[TaskResult, Job, str | None]:
        """Return the task's result and its message body. In a transaction, store the task in the outbox, and also
        return the id of its result.
        """
        self.validate_task(task)
        if task.run_after is not None and task.run_after.astimezone() > datetime.now(UTC) + DELAY_MAX:
            raise ValueError(f"run_after may be up to {DELAY_MAX.days} days ahead: it is {task.run_after}")
        result = new_result(task, args, kwargs, enqueued_at=timezone.now())
        job = Job(
            task=task.module_path,
            args=result.args,
            kwargs=result.kwargs,
            priority=task.priority,
            run_after=task.run_after,
        )
        result_id = None
        if apps.is_installed("raftq.django"):
            from raftq.django import outbox  # its model can be imported only if the app is installed

            result_id = outbox.put(self.alias, self.settings.instructions(), task.queue_name, job)
        return result, job, result_id

    def _announce(self, result: TaskResult, result_id: str) -> TaskResult:
        update_result(result, id=result_id)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the result of the task with this `result_id`.

        Raises:
            TaskResultDoesNotExist: The task is unknown, or its result has expired.
            RaftqError: The request to the cluster failed.
        """
        if not self.supports_get_result:
            return super().get_result(result_id)
        location = self._locate(result_id)
        if isinstance(location, TaskResult):
            return location
        with _must_exist(result_id):
            found = self.client.job(*location)
        return result_from_message(found, result_id=result_id, queue=location[0], backend=self.alias)

    async def aget_result(self, result_id: str) -> TaskResult:
        """Like `get_result`, with the same `result_id`. No thread waits for the cluster."""
        if not self.supports_get_result or type(self).get_result is not RaftqBackend.get_result:
            return await super().aget_result(result_id)
        location = await sync_to_async(self._locate)(result_id)
        if isinstance(location, TaskResult):
            return location
        with _must_exist(result_id):
            found = await self.client._acall(lambda client: client.job(*location))
        # This imports the task's module, which may use the database.
        convert = sync_to_async(result_from_message)
        return await convert(found, result_id=result_id, queue=location[0], backend=self.alias)

    def _locate(self, result_id: str) -> tuple[str, str] | TaskResult:
        """Return the queue and the id of the task's message, or the task's result if it is still in the outbox."""
        queue, _, message_id = result_id.rpartition(":")
        if not queue and apps.is_installed("raftq.django"):
            from raftq.django import outbox

            row = outbox.find(result_id)
            if not row.message_id:
                return outbox.result(row)
            queue = row.queue
            message_id = row.message_id
        return queue, message_id


def _send(client: Client | AsyncClient, task: Task, job: Job) -> Any:
    """Return what the client's `enqueue` returns. The client combines concurrent calls into one request."""
    message = job.message()
    return client.queue(task.queue_name).enqueue(job, priority=message.priority, eta=message.eta)


def _result_id(task: Task, sent: EnqueuedMessage) -> str:
    return f"{task.queue_name}:{sent.id}"


@contextmanager
def _must_exist(result_id: str) -> Iterator[None]:
    try:
        yield
    except (NotFound, ValueError) as error:
        raise TaskResultDoesNotExist(result_id) from error
