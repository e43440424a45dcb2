"""Reference model of the pauses of single groups.

The state machine implements this in `queues/features/groups/group_pauses.py`.
"""

from typing import NamedTuple

from raftq.chaos.simulation.reference.queue_model.leases import named_slots
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY
from raftq.chaos.simulation.reference.queue_state import Queue
from raftq.queues import commands
from raftq.queues.features.pauses import Pause
from raftq.queues.replies import GroupPaused, Reply
from raftq.replication.state_machine import Meta

_HOUR_MS = 3_600_000


class GroupPauseTimer(NamedTuple):
    group: str


def pause_group(model: ModelState, meta: Meta, command: commands.PauseGroup, queue: Queue) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    if not 0 < len(command.group.encode()) <= 128:
        return INVALID
    if command.action == "resume":
        queue.group_pauses.pop(command.group, None)
    elif queue.settings.max_leased_per_group is None:
        return INVALID
    elif command.action == "pause":
        until_ms = None if command.duration_ms is None else meta.wall_ms + command.duration_ms
        queue.group_pauses[command.group] = Pause(command.by, since_ms=meta.wall_ms, until_ms=until_ms)
    elif command.duration_ms:
        _extend(meta, command, queue, meta.wall_ms + min(command.duration_ms, _HOUR_MS))
    return GroupPaused()


def _extend(meta: Meta, command: commands.PauseGroup, queue: Queue, until_ms: int) -> None:
    named = named_slots(commands.Release(command.queue, command.queue_number, command.leases), queue)
    held = [
        receipts.lease_id
        for receipts, slots in zip(command.leases, named, strict=True)
        if any(slot and slot.state == "held" for slot in slots)
    ]
    current = queue.group_pauses.get(command.group, Pause(since_ms=meta.wall_ms, until_ms=0))
    if held and current.until_ms is not None and current.until_ms < until_ms:
        worker = queue.workers.get(held[0])
        queue.group_pauses[command.group] = Pause(worker.name if worker else "", True, current.since_ms, until_ms)
