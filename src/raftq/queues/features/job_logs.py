"""The logs of jobs. They pass through the Raft log only to reach the archive of every node: no table changes."""

from typing import override

from raftq.queues import versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, handles, unknown_queue
from raftq.queues.features.archive_options import ArchiveChanged
from raftq.queues.features.metadata import exists
from raftq.queues.records import QueueKey, SentLog
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class KeepLogs(QueueCommand, tag=246):
    since = versions.JOB_LOGS
    queue: QueueKey
    logs: list[SentLog]

    @override
    def needs_disk_space(self) -> bool:
        return True


@handles(KeepLogs, weight=lambda _, command: 1 + len(command.logs) // 8, accepts_partitioned=True)
def keep(state: State, meta: Meta, command: KeepLogs) -> tuple[ArchiveChanged | Refused, list[Effect]]:
    if not exists(state, command.queue):
        return unknown_queue(command.queue), []
    for observer in state.hooks.observers:
        observer.on_logs(meta, command.queue, command.logs)
    return ArchiveChanged(), []
