"""Reference model of the commands for a cluster that was restored from a backup: `Incarnate` and `SkipIds`.

The state machine implements this in `control_commands.py` and `ids_after_restore.py` of `queues/features/`.
"""

from raftq.chaos.simulation.reference.queue_model.leases import dead_letter_started, record_attempt
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.queues import replies
from raftq.queues.replies import Reply
from raftq.replication.state_machine import Meta


def incarnate(model: ModelState, meta: Meta) -> Reply:
    released = 0
    for queue in sorted(model.running_queues(), key=lambda queue: queue.number):
        held = [(lease_id, slot) for lease_id, lease in queue.leases.items() for slot in lease]
        for lease_id, slot in [pair for pair in held if pair[1].state == "held"]:
            record_attempt(model, meta, queue, slot.message, lease_id, "released")
            if not slot.has_started:
                queue.make_ready(slot.message)
            elif not queue.drop(slot.message):
                dead_letter_started(model, meta, queue, [slot.message])
            queue.counts["released"] += 1
            released += 1
        queue.leases.clear()
    model.incarnation += 1
    model.last_lease = max(model.last_lease + 2**32, min(meta.wall_ms, 2**42) * 1024)
    return replies.Incarnated(model.incarnation, released)


def skip_ids(model: ModelState, meta: Meta) -> None:
    by_clock = max(2**32, min(meta.wall_ms, 2**42) * 1024)
    highest = max([model.first_number] + [queue.next_number for queue in model.queues.values()])
    model.first_number = by_clock if by_clock > highest else highest + 2**32
    for queue in model.queues.values():
        queue.next_number = model.first_number
    if model.last_queue <= 499_000_000:
        model.last_queue += 1_000_000
    model.last_lease = max(model.last_lease, by_clock)
    model.skip_after = None
