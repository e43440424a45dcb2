"""The model of the commands that choose what the archive keeps of a queue, send logs to it, and erase it."""

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.partitions import is_partition
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY, UNKNOWN_QUEUE
from raftq.queues.commands import ForgetArchive, KeepLogs, SetArchiveMode
from raftq.queues.replies import ArchiveChanged, Refused, Reply
from raftq.replication.state_machine import Meta


def change_archive(model: ModelState, meta: Meta, command: SetArchiveMode | ForgetArchive) -> Reply:
    key = command.queue
    if model.version < command.since:
        return TOO_EARLY if key in model.queues else UNKNOWN_QUEUE
    if is_partition(model, key):
        return Refused("partition")
    if isinstance(command, ForgetArchive):
        model.archive_forgotten[key] = meta.index
    elif key in model.queues or key in model.partitioned:
        model.archive_modes[key] = command.mode
    else:
        return UNKNOWN_QUEUE
    return ArchiveChanged()


def keep_logs(model: ModelState, command: KeepLogs) -> Reply:
    key = command.queue
    if model.version < command.since:
        return TOO_EARLY if key in model.queues else UNKNOWN_QUEUE
    return ArchiveChanged() if key in model.queues or key in model.partitioned else UNKNOWN_QUEUE
