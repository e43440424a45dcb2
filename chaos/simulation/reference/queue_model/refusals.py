"""Refusals that the reference model returns, and helpers that make real replies comparable with the model's.

The model's refusals have a reason, but no detail text.
"""

from typing import Final

import msgspec

from raftq.queues import replies
from raftq.queues.replies import Refused, Reply

TOO_EARLY: Final = Refused("conflict")
UNKNOWN_QUEUE: Final = Refused("unknown_queue")
INVALID: Final = Refused("invalid")


def strip_details(reply: Reply) -> Reply:
    """Return the reply with only the reason of each refusal, without the detail text, which the model
    does not produce.
    """
    if isinstance(reply, Refused):
        return msgspec.structs.replace(reply, detail="")
    if isinstance(reply, replies.Transacted):
        obstacles = [msgspec.structs.replace(obstacle, detail="") for obstacle in reply.failures]
        return msgspec.structs.replace(reply, failures=obstacles)
    if isinstance(reply, replies.ScheduleDefined):
        return msgspec.structs.replace(reply, state=strip_failure_details(reply.state))
    return reply


def strip_failure_details(state: replies.ScheduleState) -> replies.ScheduleState:
    """Return a schedule's state with only the reason of its last failure, without the detail text."""
    return msgspec.structs.replace(state, failure=state.failure.partition(":")[0])
