"""Reference model of the limits that workers raise until someone else names them.

The state machine implements this in `queues/features/worker_limits.py`.
"""

from typing import Final

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY, UNKNOWN_QUEUE
from raftq.queues.commands import DefineQueue, DefineQueueWithOptions, QueueSettings, RaiseLimits
from raftq.queues.replies import Refused, Reply
from raftq.replication.state_machine import Meta

_FAILURES_NOTE: Final = "raftq.worker.max_failures"
_RESULTS_NOTE: Final = "raftq.worker.result_seconds"
_FAILURES_DEFAULT: Final = 20


def raise_limits(model: ModelState, meta: Meta, command: RaiseLimits) -> Reply:
    key = command.queue
    if model.version < command.since:
        return TOO_EARLY if key in model.queues else UNKNOWN_QUEUE
    queue = model.queues.get(model.partitioned[key].keys[0] if key in model.partitioned else key)
    if queue is None:
        return UNKNOWN_QUEUE
    if queue.partitions and key not in model.partitioned:
        return Refused("partition")

    notes = model.metadata.get(key, {})
    failures = queue.settings.max_failures
    result_ms = queue.options.get("result_ms")
    owns_failures = failures is None or notes.get(_FAILURES_NOTE) == str(failures)
    owns_results = result_ms is None or notes.get(_RESULTS_NOTE) == str(result_ms)
    is_higher = command.max_failures > (_FAILURES_DEFAULT if failures is None else failures)

    only = []
    options: dict[str, int | None] = {}
    new_notes = {}
    if owns_failures and is_higher and queue.settings.dead_letter_queue is not None:
        only.append("max_failures")
        new_notes[_FAILURES_NOTE] = str(command.max_failures)
    if owns_results and command.result_ms > (result_ms or 0):
        options["result_ms"] = command.result_ms
        new_notes[_RESULTS_NOTE] = str(command.result_ms)

    settings = QueueSettings(max_failures=command.max_failures)
    reply = model.dispatch(meta, DefineQueueWithOptions(key, settings, False, only, options=options))
    if not isinstance(reply, Refused):
        model.metadata[key] = dict(sorted((notes | new_notes).items()))
    return reply


def take_from_workers(model: ModelState, command: DefineQueue) -> None:
    """Called after a definition has changed an existing queue. Workers lose the limits that it names."""
    if model.version < RaiseLimits.since:
        return
    notes = dict(model.metadata.get(command.queue, {}))
    if command.only is None or "max_failures" in command.only:
        notes.pop(_FAILURES_NOTE, None)
    keeps_options = command.create and command.only is not None
    if isinstance(command, DefineQueueWithOptions) and "result_ms" in command.options and not keeps_options:
        notes.pop(_RESULTS_NOTE, None)
    model.metadata[command.queue] = notes
