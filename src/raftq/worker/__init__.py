"""The worker: calls a program's handler functions with messages, then acks, retries or dead-letters each message.

Start with `worker.py` (`Worker` and its decorators) and `options.py`. `job_state.py` has the notes on one attempt.
Each folder imports only folders below it:

- `running/` consumes the queues.
- `declaring/` holds what the decorators have registered.
- `bulk/` has the handlers that take a list of messages, and `tasks/` those that take the arguments of a call.
- `enqueuing/` gives a decorated function its `enqueue`, and `jobs/` runs one job up to its settlement.
- `failures/` decides on failed jobs.
- `processes/` runs synchronous handlers in child processes.
- `arguments/` converts a message for its handler, and `calls/` has what surrounds each call.
- `threads/` runs synchronous handlers in threads.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

__all__ = ["CallOptions", "EnqueueManyOptions", "NextOptions", "Options"]

if TYPE_CHECKING:
    from raftq.worker.handler_function import EnqueueManyOptions, NextOptions, Options
    from raftq.worker.task_function import CallOptions
else:

    def __getattr__(name: str) -> Any:
        """Return the type of a group of options. It is imported lazily, since its module imports this package."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

        module = "task_function" if name == "CallOptions" else "handler_function"
        return getattr(import_module(f"{__name__}.{module}"), name)
