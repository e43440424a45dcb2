"""The message option with which an undo or a restore gives a copy the progress of its original.

The progress contains the job's checkpoints, so a copy without it would repeat finished work.
"""

from collections.abc import Sequence
from typing import override

from raftq.queues import versions
from raftq.queues.features.message_options import MessageOption
from raftq.queues.features.results import JobRecord, Results
from raftq.queues.records import MessagePosition
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class CopiedProgress(MessageOption, tag=151):
    since = versions.COPIED_PROGRESS
    #: JSON text, which is not empty.
    progress: bytes

    @override
    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        for position in positions:
            state.component(Results).put(position, JobRecord(self.progress))
