"""Lets a program that fills a batch run again after the batch has ended.

The state machine refuses every part for an ended batch, before it looks at dedup ids. If all messages of the refused
request are duplicates, the request would change nothing, so it succeeds from a read.
"""

from __future__ import annotations

from typing import Final

from raftq.queues import commands, replies
from raftq.queues.views.view import View
from raftq.replication.replica import Committed
from raftq.replication.state_machine import Meta

#: Reason of the refusal.
BATCH_ENDED: Final = "batch_ended"


def as_duplicates(view: View, command: commands.QueueCommand) -> Committed | None:
    """Return the outcome of a refused enqueue if all of its messages are duplicates, else None.

    view: includes the refused command, so its wall time is current."""
    if not isinstance(command, commands.Enqueue):
        return None
    reply: replies.Enqueued | None = view.reply_if_all_duplicates(
        command, Meta(view.index, 0, 0, view.lease_ms, view.wall_ms)
    )
    return None if reply is None else Committed(view.index, 0, reply, wall_ms=view.wall_ms)
