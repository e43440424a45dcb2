"""Refuses the new messages that would change the order of a group in a queue with `strict_order`.

Whatever the cluster has accepted earlier is exempt: dead letters, moved messages, copies, and stored later steps.
"""

from collections.abc import Iterable
from typing import Final

from raftq.queues import message_format
from raftq.queues.command_base import Refused
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.state import State

_DELAY: Final = "delay_seconds", "a delay, an eta or wait_for"


def is_strict(state: State, key: str) -> bool:
    return key in state.component(QueueOptions).by_name["strict_order"]


def has_strict_queues(state: State) -> bool:
    return bool(state.component(QueueOptions).by_name["strict_order"])


def check_parts(state: State, key: str, parts: Iterable[EnqueuePart]) -> Refused | None:
    """Return a refusal if the queue is strict, and a message with a group would overtake another, or be overtaken."""
    if not is_strict(state, key):
        return None

    for part in parts:
        if part.priority or part.delay_ms or part.replace_keys:
            for offset, data in enumerate(message_format.unpack(part.blob)):
                if message_format.group_of(data) and (option := _reordering_option(part, offset)):
                    return _refusal(state, key, *option)
    return None


def refuse_delay(state: State, key: str) -> Refused:
    return _refusal(state, key, *_DELAY)


def _reordering_option(part: EnqueuePart, offset: int) -> tuple[str, str] | None:
    """Return the field and the description of an option that changes the position of this message."""
    if part.priority:
        return "priority", "a priority"
    if part.delay_ms:
        return _DELAY
    if part.replace_keys and part.replace_keys[offset] is not None:
        return "replace_key", "a replace key"
    return None


def _refusal(state: State, key: str, field: str, option: str) -> Refused:
    name = state.whole_queue_key(key).partition("/")[2]
    cause = f"{name} has strict_order, and {option} would change the order of the message's group"
    return Refused("invalid", f"{field}: {cause}. Leave it out, or use another queue")
