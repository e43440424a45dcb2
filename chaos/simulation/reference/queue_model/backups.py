"""Reference model of the commands that record backups.

The state machine implements this in `queues/features/backups.py`.
"""

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.queues.features.backups import BackupsUpdated, ExpectNightlyBackups, NightlyBackup, RecordBackup
from raftq.queues.replies import Reply
from raftq.replication.state_machine import Meta


def update_backups(model: ModelState, meta: Meta, command: RecordBackup | ExpectNightlyBackups) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    nightly = model.backups.nightly
    was_expected = bool(model.backups.nightly)
    if isinstance(command, RecordBackup):
        model.backups.completed_ms = meta.wall_ms
        if command.nightly_node is not None:
            nightly[command.nightly_node] = NightlyBackup(meta.wall_ms, model.incarnation, meta.wall_ms)
    else:
        for node in list(nightly):
            if node not in command.nodes or nightly[node].incarnation < model.incarnation:
                del nightly[node]
        for node in command.nodes:
            nightly.setdefault(node, NightlyBackup(meta.wall_ms, model.incarnation))
    if bool(nightly) != was_expected:
        model.backups.nightly_since_ms = meta.wall_ms if nightly else None
    return BackupsUpdated()
