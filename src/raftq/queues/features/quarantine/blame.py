"""Finds the owner to quarantine after a command, or the end of a log entry, has raised an exception.

The evidence is the exception's traceback, so the commands that succeed pay nothing for it. The innermost function that
was called with a queue shows which queue was being changed, even if the command named another: a dead-letter queue, a
subscriber, or one queue of a transaction. The result need not be the same on all nodes, because the leader writes its
choice into the `Void`. A wrong choice loses nothing: the next failure quarantines another owner.
"""

from collections.abc import Iterator
from contextlib import suppress
from traceback import walk_tb
from types import FrameType
from typing import Any, Final

from raftq.queues import keys
from raftq.queues.expiry import Expire
from raftq.queues.features.batches.batches import BatchRecord
from raftq.queues.features.quarantine import owners
from raftq.queues.features.quarantine.quarantines import HOLDING_SUFFIX, Quarantines
from raftq.queues.records import QueueRecord
from raftq.queues.state import State

#: The loops of an `Expire` command: function name -> its variable with the key of the record that is due.
TIMER_LOOPS: Final = {
    "_expire_leases": "key",
    "_expire_wall_time": "key",
    "expire": "key",
    "_clean_up_deleted_queues": "deleted",
    "compact_sparse": "key",
}


def owner_of_failure(state: State, command: Any, error: BaseException | None) -> str | None:
    """Return the most likely owner that is not quarantined yet, or else a quarantined one, or None.

    `state` is as the exception left it. `command` is None if the end of the entry has failed.
    """
    frames = [frame for frame, _ in walk_tb(None if error is None else error.__traceback__)][::-1]
    quarantined = state.component(Quarantines).by_owner
    found = list(_candidates(state, command, frames))
    # If a holding queue fails like the queue that it stands in for, the defect follows the messages: stop their source.
    return min(found, key=lambda owner: (owner in quarantined, owner.endswith(HOLDING_SUFFIX)), default=None)


def _candidates(state: State, command: Any, frames: list[FrameType]) -> Iterator[str]:
    """Yield the possible owners, the most likely first. `frames` begins with the innermost."""
    for frame in frames:
        yield from _of_frame(state, frame)
    if command is not None:
        yield from owners.subjects(state, command)
    if command is None or isinstance(command, Expire):
        # Changed batches and queues are written after the timers that changed them have returned.
        for frame in frames:
            if isinstance(batch := frame.f_locals.get("record"), BatchRecord) and batch.key:
                yield owners.owner("batch", batch.key)
        yield from (owners.of_queue(state, queue.key) for queue in reversed(state.queues.changed()))


def _of_frame(state: State, frame: FrameType) -> Iterator[str]:
    code = frame.f_code
    variables = frame.f_locals
    # Other variables than parameters may be left over from a loop that has finished, except in the loops that flush.
    names = variables if code.co_name == "flush" else code.co_varnames[: code.co_argcount]
    for name in ("queue", "queue_number", "target", "operation"):
        value = variables.get(name) if name in names else None
        if isinstance(value, QueueRecord):
            yield owners.of_queue(state, value.key)
        elif isinstance(value, int) and 0 <= value < keys.QUEUE_MAX:
            if (queue := state.queues.peek_number(value)) is not None:
                yield owners.of_queue(state, queue.key)
        elif name == "operation" and value is not None:
            yield from owners.subjects(state, value)
    if "command" in names:
        yield from owners.subjects(state, variables["command"])
    key = variables.get(TIMER_LOOPS.get(code.co_name, ""))
    if isinstance(key, bytes):
        with suppress(Exception):  # the record itself may be unreadable
            yield from owners.of_timer(state, key)
        yield owners.task(key)
