"""`CombinedWorker`: runs the project's own `Worker` together with the tasks of its backends in TASKS."""

from collections.abc import Mapping

from django.core.exceptions import ImproperlyConfigured

from raftq.client.client import AsyncClient
from raftq.django.task_worker import TaskWorker
from raftq.worker.worker import Worker


class CombinedWorker(TaskWorker):
    """Shares all attributes but its slots with the project's worker, so that one's `client` and `stop` keep working."""

    __slots__ = ("_backends", "_bindings", "_check", "_clients", "_handled", "_own_queues")

    def __init__(self, own: Worker) -> None:
        super().__init__()
        self.__dict__ = own.__dict__
        self._bindings = list(own._bindings)
        self._own_queues = list(dict.fromkeys(binding.queue for binding in own._bindings))

        for backend in self._backends:
            if shared := backend.queues.intersection(self._own_queues):
                raise ImproperlyConfigured(
                    f"TASKS[{backend.alias!r}] and RAFTQ_WORKER both use the queue {min(shared)}, but their messages "
                    "have different formats: rename one"
                )

    def _use_clients(self, clients: Mapping[str, AsyncClient]) -> None:
        """Django's tasks must not get the codec or the namespace of the project's worker."""
        self._clients = dict(clients)
