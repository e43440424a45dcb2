"""Makes adding jobs to a batch idempotent even after the batch has completed, so that a producer can be rerun.

The state machine refuses every job for a completed batch, before it checks dedup ids. If all messages of the refused
request are duplicates, the request would change nothing, so a read is enough to report success.
"""

from typing import Final

from raftq.queues import commands, replies
from raftq.queues.views.view import View
from raftq.replication.replica import Committed
from raftq.replication.state_machine import Meta

#: The reason with which the state machine refuses to add a job to a batch that has completed.
BATCH_ENDED: Final = "batch_ended"


def as_duplicates(view: View, command: commands.QueueCommand) -> Committed | None:
    """Return a successful outcome for a refused enqueue if all of its messages are duplicates, else None.

    `view` must already include the log entry of the refused command, so that dedup ids are checked against a current
    time.
    """
    if not isinstance(command, commands.Enqueue):
        return None
    reply: replies.Enqueued | None = view.reply_if_all_duplicates(
        command, Meta(view.index, 0, 0, view.lease_ms, view.wall_ms)
    )
    return None if reply is None else Committed(view.index, 0, reply, wall_ms=view.wall_ms)
