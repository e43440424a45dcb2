"""Names the tasks that a worker does not run, because another `Worker` of its program has declared them."""

from collections.abc import Iterable, Sequence

from raftq.client.log import Log
from raftq.worker.declaring.bindings import QueueBinding

_log = Log("raftq.worker")


def log_left_out_tasks(served: Sequence[QueueBinding], of_others: Iterable[QueueBinding], serves_all: bool) -> None:
    """`serves_all` is False if the user has chosen the queues."""
    is_made_by_test = not any(handler.is_global for binding in served for handler in binding.handlers)
    if is_made_by_test:
        return

    own = {(binding.queue, handler.name) for binding in served for handler in binding.handlers}
    left_out: dict[str, set[str]] = {}
    for binding in of_others:
        for handler in binding.handlers:
            if handler.is_task and handler.is_global and (binding.queue, handler.name) not in own:
                left_out.setdefault(binding.queue, set()).add(handler.name)

    own_queues = {binding.queue for binding in served}
    for queue, names in left_out.items():
        text = f"these tasks of {queue} belong to another Worker(), and do not run here: {', '.join(sorted(names))}"
        if queue in own_queues:
            _log.warning("%s. Create one worker, and import it in each module with tasks", text)
        elif serves_all:  # two workers with their own queues may be intended
            _log.info("%s", text)
