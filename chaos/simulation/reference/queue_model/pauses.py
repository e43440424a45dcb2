"""Reference model of pauses by operators and workers. Each partition of a queue holds the same `Pause`.

The state machine implements this in `queues/features/pauses.py`.
"""

from msgspec.structs import replace

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.chaos.simulation.reference.queue_state import Queue
from raftq.queues import commands
from raftq.queues.features.pauses import Pause
from raftq.queues.replies import QueueDefined, Reply
from raftq.replication.state_machine import Meta

_HOUR_MS = 3_600_000


def name_and_queues(model: ModelState, key: str) -> tuple[str, list[Queue]]:
    """Return (name, queues) for all queues that pause together with `key`.

    For a partitioned queue or one of its partitions, these are all partitions. Any other queue pauses alone.
    """
    for name, partitioned in model.partitioned.items():
        if key == name or key in partitioned.keys:
            return name, [model.queues[partition] for partition in partitioned.keys]
    return key, [model.queues[key]]


def pause_by_operator(model: ModelState, meta: Meta, command: commands.PauseQueue) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    fields = command.queue, command.settings, command.create, command.only, command.partitions
    reply = model.dispatch(meta, commands.DefineQueue(*fields))
    if not isinstance(reply, QueueDefined):
        return reply
    pause = Pause()
    if isinstance(command, commands.PauseQueueBy):
        until_ms = None if command.duration_ms is None else meta.wall_ms + command.duration_ms
        pause = Pause(command.by, since_ms=meta.wall_ms, until_ms=until_ms)
    for queue in name_and_queues(model, command.queue)[1]:
        queue.pause = pause if queue.settings.paused else None
    return reply


def pause_by_worker(model: ModelState, meta: Meta, released_from: Queue, lease_id: int, pause_ms: int) -> None:
    """Pause the queue because a worker requested it while releasing messages, unless the queue is already paused for at
    least as long.
    """
    worker = released_from.workers.get(lease_id)
    until_ms = meta.wall_ms + min(pause_ms, _HOUR_MS)
    pause = Pause("" if worker is None else worker.name, is_by_worker=True, since_ms=meta.wall_ms, until_ms=until_ms)
    for queue in name_and_queues(model, released_from.key)[1]:
        if not queue.settings.paused:
            queue.settings = replace(queue.settings, paused=True)
            queue.pause = pause
        elif queue.pause is not None and (queue.pause.until_ms or until_ms) < until_ms:
            queue.pause = replace(pause, since_ms=queue.pause.since_ms)


def end_pause(model: ModelState, key: str) -> int:
    """Resume the queue with all its partitions, and return the number of resumed queues."""
    _, queues = name_and_queues(model, key)
    for queue in queues:
        queue.settings = replace(queue.settings, paused=False)
        queue.pause = None
    return len(queues)
