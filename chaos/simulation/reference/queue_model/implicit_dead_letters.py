"""Reference model of the retention that an implicit dead-letter queue inherits from its source.

The state machine implements this in `queues/features/implicit_dead_letters.py`.
"""

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_state import Queue


def update_inheritances(model: ModelState, changed: Queue) -> None:
    """Called after a queue was created, got new settings, or sent dead letters."""
    named = model.queues.get(changed.settings.dead_letter_queue or "")
    if named is not None and named.source is not None:
        named.source = None
        _inherit(named, None, changed.now_ms)

    while stale := [(queue, source) for queue in model.queues.values() if (source := _changed_source(model, queue))]:
        for queue, source in stale:
            _inherit(queue, source.retention_ms, changed.now_ms)


def _changed_source(model: ModelState, queue: Queue) -> Queue | None:
    """Return the source of an implicit queue, if it exists and has another retention than the queue has inherited."""
    for source in model.queues.values() if queue.source else ():
        if model.whole_key(source.key) == queue.source and source.retention_ms != queue.inherited_retention_ms:
            return source
    return None


def _inherit(queue: Queue, retention_ms: int | None, now_ms: int) -> None:
    queue.inherited_retention_ms = retention_ms
    queue.retention_check_ms = None if queue.retention_ms is None else now_ms + 1
