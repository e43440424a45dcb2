"""Reference model of the quarantine: which commands it refuses, and how it begins and ends.

The timers of a quarantined queue are simply never due. Quarantined tasks and batches keep their timers here, and the
tick of a quarantined schedule stays due. The state machine implements this in `queues/features/quarantine/`.
"""

from typing import Any

from raftq.chaos.simulation.reference.queue_model.enqueue import options_of
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.queues import commands, replies
from raftq.queues.features.quarantine.quarantines import Quarantine
from raftq.queues.replies import Refused, Reply
from raftq.replication.commands import Void
from raftq.replication.state_machine import Meta

_DELETIONS = (commands.DeleteQueue, commands.DeleteTopic, commands.DeleteSchedule)


def apply_with_quarantines(model: ModelState, meta: Meta, command: Any) -> Reply:
    if isinstance(command, Void):
        return _void(model, meta, command)
    if isinstance(command, commands.LiftQuarantine):
        return _lift(model, command)
    if not model.quarantines:
        return model.dispatch(meta, command)
    operations = command.operations if isinstance(command, commands.Transact) else [command]
    addressed = [owner for operation in operations for owner in _addressed(model, operation)]
    filled = [owner for operation in operations for owner in _filled(model, operation)]
    if model.quarantines.keys() & (filled if getattr(command, "passes_quarantine", False) else addressed + filled):
        return replies.Ticked(0) if isinstance(command, commands.Tick) else Refused("quarantined")
    reply = model.dispatch(meta, command)
    if isinstance(command, _DELETIONS) and not isinstance(reply, Refused):
        model.quarantines.pop(addressed[0], None)
    return reply


def _addressed(model: ModelState, command: Any) -> list[str]:
    found = [f"{kind} {getattr(command, kind)}" for kind in ("topic", "batch", "schedule") if hasattr(command, kind)]
    return [*found, model.owner_of_queue(command.queue)] if hasattr(command, "queue") else found


def _filled(model: ModelState, command: Any) -> list[str]:
    """Return the other owners that the command adds messages to, and for which no holding queue stands in."""
    if isinstance(command, commands.Tick) and command.schedule in model.schedules:
        return [f"topic {model.schedules[command.schedule][0].topic}"]
    if isinstance(command, commands.Enqueue | commands.Publish):
        return [f"batch {option.batch}" for option, _ in options_of(command) if isinstance(option, commands.InBatch)]
    return [model.owner_of_queue(command.target)] if getattr(command, "target", None) else []


def _void(model: ModelState, meta: Meta, command: Void) -> Reply:
    owner = command.owner
    if owner is None or owner in model.quarantines or model.version < commands.LiftQuarantine.since:
        return replies.Voided(began_quarantine=False)
    model.quarantines[owner] = Quarantine(
        owner, command.index, command.error, command.text, command.release, meta.wall_ms
    )
    for key, queue in model.queues.items():
        queue.is_quarantined = model.owner_of_queue(key) in model.quarantines
    return replies.Voided(began_quarantine=True)


def _lift(model: ModelState, command: commands.LiftQuarantine) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    if command.owner not in model.quarantines:
        return Refused("unknown_quarantine")
    owned = [queue for key, queue in model.queues.items() if model.owner_of_queue(key) == command.owner]
    if any(message.moved_to for queue in owned for message in queue.messages):
        return Refused("move_unfinished")
    for key, queue in model.queues.items():
        if model.owner_of_queue(key) == command.owner:
            queue.is_quarantined = False
            queue.announce_all = True
            queue.excused_leases = set(queue.leases)
    return replies.QuarantineLifted(model.quarantines.pop(command.owner))
