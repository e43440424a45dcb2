"""`TaskWorker`: a raftq worker that runs the tasks of a Django project, and relays the tasks in its outbox."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from typing import Any, cast

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.tasks import task_backends

from raftq.cli.check.report import Problem
from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.log import Log
from raftq.client.sync import Client
from raftq.client.validation import queue_name
from raftq.common.url_secrets import printable_urls
from raftq.django.backend import RaftqBackend
from raftq.django.jobs import Job
from raftq.django.task_check import TaskCheck
from raftq.django.task_handler import TaskHandler
from raftq.django.task_run import run_task_once
from raftq.outbox import metrics
from raftq.outbox.relay_thread import CLIENT_TIMEOUTS, Relay, stop_relays
from raftq.worker.declaring.bindings import QueueBinding
from raftq.worker.delivery import HandlerDelivery
from raftq.worker.processes.messages import HandlerKey
from raftq.worker.processes.worker_import import ChildProgram
from raftq.worker.threads.thread_pool import call_in_own_thread
from raftq.worker.worker import Worker

_log = Log("raftq.worker")


class TaskWorker(Worker):
    """A worker that runs the tasks of a Django project. Raises ImproperlyConfigured.

    aliases: names of the backends in TASKS to serve; by default, all raftq backends.
    """

    def __init__(self, *aliases: str) -> None:
        super().__init__()
        self._backends = _backends(aliases)
        #: Queue -> client. Used only if the backends differ in cluster, namespace or token.
        self._clients: dict[str, AsyncClient] = {}
        self._handled: set[str] = set()
        self._check = TaskCheck()
        #: The queues that belong to no backend, but to a subclass.
        self._own_queues: list[str] = []

    async def run(
        self, *, signals: bool = True, until_empty: bool = False, queues: Sequence[str] = (), processes: bool = True
    ) -> None:
        """Run the tasks, and send those in the outbox, until the worker is stopped.

        Raises ValueError if there are no queues, or if several backends have the same queue.

        queues: serve only these queues, instead of all in the backends' QUEUES.
        """
        chosen = queues or self._all_queues()
        self._register_handlers(chosen)
        owners = {queue: self._owner(queue) for queue in self._of_backends(chosen)}
        async with AsyncExitStack() as stack:
            clients = await self._open_clients(chosen, stack)
            served = list(dict.fromkeys(owners.values()))
            for backend in served:
                own = [queue for queue, owner in owners.items() if owner is backend]
                nodes = printable_urls(backend.settings.access()["urls"])
                _log.info("running the tasks of %s, at %s", ", ".join(own), nodes)
            await stack.enter_async_context(self._running_relays(served, until_empty))
            self._use_clients(clients)
            await super().run(signals=signals, until_empty=until_empty, queues=chosen, processes=processes)

    def _cluster_urls(self) -> list[str | Sequence[str]]:
        own = super()._cluster_urls() if self._own_queues else []
        return own + [backend.settings.access()["urls"] for backend in self._backends]

    def _of_backends(self, queues: Sequence[str]) -> list[str]:
        return [queue for queue in queues if queue not in self._own_queues]

    def _use_clients(self, clients: Mapping[str, AsyncClient]) -> None:
        self.urls = next(iter(clients.values()))
        self._clients = dict(clients) if len({*clients.values()}) > 1 else {}

    @asynccontextmanager
    async def _running_relays(self, served: Sequence[RaftqBackend], until_empty: bool) -> AsyncIterator[None]:
        """Run the relays of these backends until the `with` block exits, if the project has an outbox."""
        if not served or not apps.is_installed("raftq.django"):
            yield
            return
        # Imported here, because that module loads a Django model, which needs the app in INSTALLED_APPS.
        from raftq.django.relay import worker_outboxes

        with ExitStack() as stack:
            clients = {
                each.alias: stack.enter_context(Client(**each.settings.access(), patience=CLIENT_TIMEOUTS))
                for each in served
            }
            outboxes = worker_outboxes(served, _backends(()))
            relays = [Relay(outbox, clients[outbox.backend]) for outbox in outboxes]
            stack.enter_context(metrics.exported(self, relays))
            try:
                if until_empty:
                    await asyncio.gather(*(call_in_own_thread(relay.send_waiting) for relay in relays))
                for relay in relays:
                    relay.start()
                yield
            finally:
                await call_in_own_thread(partial(stop_relays, relays))

    def child_program(self, keys: Iterable[HandlerKey]) -> ChildProgram:
        """Return the handlers for a child process.

        They are registered here first, since this worker otherwise does that only in `run`.
        """
        self._register_handlers([queue for queue, _ in keys])
        return super().child_program(keys)

    @asynccontextmanager
    async def _connected_bindings(self, queues: Sequence[str]) -> AsyncIterator[list[QueueBinding]]:
        is_open_ended = not all(each.queues for each in self._backends)
        chosen = queues if queues and is_open_ended else self._all_queues()
        self._register_handlers(chosen)
        async with AsyncExitStack() as stack:
            clients = await self._open_clients(chosen, stack)
            if self._own_queues:
                own_client, _ = await stack.enter_async_context(self._client.opened())
                clients |= dict.fromkeys(self._own_queues, own_client)
            yield [each._replace(client=clients[each.queue]) for each in self._select_bindings(chosen)]

    def _task_name(self, job: Job, /) -> str:
        return job.task

    def _task_names(self, queue: str, /) -> list[str]:
        return self._check.task_names(queue, self._owner(queue).alias)

    def _task_problem(self, queue: str, job: Job, /) -> Problem | None:
        return self._check.problem(job, queue, self._owner(queue).alias)

    def _all_queues(self) -> list[str]:
        """Return the queues of all backends. Raises ValueError if a backend does not list its queues."""
        if unnamed := [each.alias for each in self._backends if not each.queues]:
            raise ValueError(
                f"QUEUES of the backend {unnamed[0]} is empty, so any name is valid: name the queues of this worker"
            )
        return self._own_queues + sorted({queue for each in self._backends for queue in each.queues})

    async def _open_clients(self, queues: Sequence[str], stack: AsyncExitStack) -> dict[str, AsyncClient]:
        """Return the client of each queue. Backends with the same cluster, namespace and token share a client."""
        clients: dict[Any, AsyncClient] = {}
        by_queue = {}
        for queue in self._of_backends(queues):
            access = self._owner(queue).settings.access()
            if (key := tuple(access.items())) not in clients:
                clients[key] = await stack.enter_async_context(AsyncClient(**access))
            by_queue[queue] = clients[key]
        return by_queue

    def _select_bindings(self, queues: Sequence[str]) -> list[QueueBinding]:
        return [each._replace(client=self._clients.get(each.queue)) for each in super()._select_bindings(queues)]

    def _owner(self, queue: str) -> RaftqBackend:
        """Return the backend to which the queue belongs. Raises ValueError."""
        if len(self._backends) == 1:
            return self._backends[0]
        owners = [each for each in self._backends if queue in each.queues]
        if len(owners) == 1:
            return owners[0]
        names = " and ".join(each.alias for each in owners or self._backends)
        if owners:
            raise ValueError(
                f"the backends {names} both have the queue {queue}, so a task in it may be of either: "
                "change QUEUES, or run a worker for each with --backend"
            )
        raise ValueError(f"{queue} is not in QUEUES of the backends {names}")

    def _register_handlers(self, queues: Sequence[str]) -> None:
        for queue in sorted({*self._of_backends(queues)} - self._handled):
            backend = self._owner(queue)
            self._handled.add(queue)

            def run_task(delivery: Delivery, job: Job, *, queue: str = queue, own: RaftqBackend = backend) -> Any:
                return run_task_once(own, queue, cast("HandlerDelivery", delivery), job)

            vars(run_task)["backend"] = backend  # for TaskHandler
            options = backend.settings.handler_options()._replace(dead_letter_queue=queue_name(f"{queue}.dead"))
            self._add_handler(queue_name(queue), TaskHandler(run_task, options, {}))


def _backends(aliases: Sequence[str]) -> list[RaftqBackend]:
    """Return the raftq backends with these aliases, or all if there are no aliases. Raises ImproperlyConfigured."""
    all_backends = {name: task_backends[name] for name in task_backends.settings}
    ours = {name: backend for name, backend in all_backends.items() if isinstance(backend, RaftqBackend)}
    if not ours:
        raise ImproperlyConfigured("TASKS has no backend of raftq: add raftq.django.RaftqBackend, or set RAFTQ_WORKER")
    if unknown := [alias for alias in aliases if alias not in ours]:
        raise ImproperlyConfigured(f"TASKS has {', '.join(ours)} for raftq, not {', '.join(unknown)}")
    return [ours[alias] for alias in dict.fromkeys(aliases or ours)]
