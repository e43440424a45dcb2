"""The states of the list of jobs: which messages each state has, and how to read them."""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, get_args

from raftq.api.inspection.jobs.job_rows import StateName
from raftq.queues import message_format
from raftq.queues.views.view import PeekedMessage, View

#: (view, queue key, limit, cursor) -> the next messages that may be in a state, and the cursor after them.
_Reader = Callable[[View, str, int, str | None], tuple[list[PeekedMessage], str | None]]


class JobState(NamedTuple):
    #: Returns whether a queue with these counters can have a job in this state. Other queues are not read.
    may_have: Callable[[Mapping[str, int]], object]
    #: None: the jobs are in the archive.
    read: _Reader | None
    contains: Callable[[PeekedMessage], bool]


def is_dead_letter(message: PeekedMessage) -> bool:
    return message_format.extension_of(message.data).dead is not None


def _is_waiting(message: PeekedMessage) -> bool:
    return message_format.extension_of(message.data).awaited_name is not None


def _read_dead(view: View, key: str, limit: int, cursor: str | None) -> tuple[list[PeekedMessage], str | None]:
    """Read from the newest message. The prefix `n` tells these cursors from those of `peek`, which ascend."""
    messages, older = view.peek_newest(key, limit, cursor and cursor.removeprefix("n"))
    return messages, older and f"n{older}"


#: A message is in the first state that contains it.
STATES: Final[Mapping[StateName, JobState]] = {
    "running": JobState(
        lambda counters: counters["leased"],
        lambda view, key, limit, cursor: view.peek(key, "leased", limit, cursor),
        lambda message: message.state == "leased",
    ),
    "ready": JobState(
        lambda counters: counters["ready"],
        lambda view, key, limit, cursor: view.peek(key, "ready", limit, cursor),
        lambda message: message.state == "ready" and not is_dead_letter(message),
    ),
    "retrying": JobState(
        lambda counters: counters["delayed"],
        lambda view, key, limit, cursor: view.peek_delayed(key, limit, cursor, retries=True),
        lambda message: message.state == "delayed" and message.deliveries > 0,
    ),
    "waiting": JobState(
        lambda counters: counters["delayed"],
        lambda view, key, limit, cursor: view.peek_delayed(key, limit, cursor, retries=False),
        lambda message: message.state == "delayed" and _is_waiting(message),
    ),
    "scheduled": JobState(
        lambda counters: counters["delayed"],
        lambda view, key, limit, cursor: view.peek_delayed(key, limit, cursor, retries=False),
        lambda message: message.state == "delayed" and not message.deliveries and not _is_waiting(message),
    ),
    "dead": JobState(
        lambda counters: counters["ready"],
        _read_dead,
        lambda message: message.state == "ready" and is_dead_letter(message),
    ),
    "finished": JobState(
        lambda counters: any(counters[name] for name in ("acked", "rejected", "dead_lettered", "discarded", "removed")),
        None,
        lambda _: False,
    ),
}
assert tuple(STATES) == get_args(StateName)


def state_of(message: PeekedMessage) -> StateName:
    return next(name for name, state in STATES.items() if state.contains(message))
