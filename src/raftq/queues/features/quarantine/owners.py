"""Owners: the things that can be quarantined, and the owners of each command and timer.

An owner is a text of a kind and a key, such as "queue default/jobs". A partitioned queue is one owner. Background work
that belongs to no queue, topic, batch or schedule, such as the cleanup of a deleted queue, is an owner of the kind
"task". Its key is the key of its record, in hexadecimal.
"""

from collections.abc import Iterator
from typing import Any, Final, Literal, cast

from raftq.queues import keys
from raftq.queues.expiry import QUEUE_TIMER_HANDLERS
from raftq.queues.features import message_options, redrives
from raftq.queues.features.batches.batches import BATCH, Batches
from raftq.queues.features.batches.commands import InBatch
from raftq.queues.features.batches.follow_up_backlog import BACKLOG
from raftq.queues.features.external_ids import NAMED_JOB
from raftq.queues.features.groups.group_pauses import decode_group_pause
from raftq.queues.features.groups.rate_limits import RateLimits
from raftq.queues.features.groups.tables import GROUP_PAUSE, RATE_WINDOW
from raftq.queues.features.message_options import EnqueueWithOptions
from raftq.queues.features.pauses import PAUSE
from raftq.queues.features.results import OUTCOME
from raftq.queues.features.schedules.schedules import Schedules, Tick
from raftq.queues.features.topics.publishing import PublishWithOptions
from raftq.queues.features.transactions import Transact
from raftq.queues.state import State

OwnerKind = Literal["queue", "topic", "batch", "schedule", "task"]
#: A task is named after the start of its record's key, so that the name fits into a path of the API.
_TASK_KEY_LENGTH: Final = 32


def owner(kind: OwnerKind, key: str) -> str:
    return f"{kind} {key}"


def split(text: str) -> tuple[OwnerKind, str]:
    """Return the kind and the key of an owner."""
    kind, _, key = text.partition(" ")
    return cast("OwnerKind", kind), key


def of_queue(state: State, key: str) -> str:
    return owner("queue", state.whole_queue_key(key))


def of_queue_number(state: State, number: int) -> str:
    """Return the owner of the records under a queue number: the queue, or its cleanup if it was deleted or purged."""
    queue = state.queues.peek_number(number)
    return task(keys.queue_prefix(keys.DELETED, number)) if queue is None else of_queue(state, queue.key)


def task(record_key: bytes) -> str:
    # Any timer of the backlog sends the follow-ups of its first record, so these timers can only be parked together.
    return owner("task", (BACKLOG if record_key[:1] == BACKLOG else record_key[:_TASK_KEY_LENGTH]).hex())


def subjects(state: State, command: Any) -> list[str]:
    """Return the owners that a command addresses."""
    if isinstance(command, Transact):
        return [of_queue(state, operation.queue) for operation in command.operations]
    kinds: tuple[OwnerKind, ...] = ("schedule", "batch", "topic")
    found = [owner(kind, key) for kind in kinds if (key := getattr(command, kind, None)) is not None]
    queue = getattr(command, "queue", None)
    return found if queue is None else [*found, of_queue(state, queue)]


def targets(state: State, command: Any) -> Iterator[str]:
    """Yield the other owners that a command adds messages to, except queues for which a holding queue can stand in."""
    if isinstance(command, Transact):
        for operation in command.operations:
            yield from targets(state, operation)
    elif isinstance(command, EnqueueWithOptions | PublishWithOptions):
        for applied in command.options:
            option = message_options.decode(applied.option)
            if isinstance(option, InBatch) and option.batch is not None:
                yield owner("batch", option.batch)
    elif isinstance(command, Tick):
        schedule = state.component(Schedules).find(command.schedule)
        if schedule is not None and schedule.definition.topic is not None:
            yield owner("topic", schedule.definition.topic)
    elif (target := getattr(command, "target", None)) is not None:
        yield of_queue(state, target)


def of_timer(state: State, key: bytes) -> Iterator[str]:
    """Yield the queues or the batch that the timer of the record at `key` changes, the record's own owner first."""
    table = key[:1]
    # A compaction timer with a key of another length is the cursor of a scan over all queues.
    is_compaction = table == keys.REMOVED and len(key) == keys.POSITION_KEY_BYTES
    if table in QUEUE_TIMER_HANDLERS or table in (keys.LEASE, OUTCOME, NAMED_JOB) or is_compaction:
        yield of_queue_number(state, keys.queue_of(key))
        if table == redrives.REDRIVE and (value := state.txn.get(key)) is not None:
            yield from targets(state, redrives.decode_redrive(value).command)
    elif table == RATE_WINDOW:
        yield of_queue(state, state.component(RateLimits).queue_of(key))
    elif table == GROUP_PAUSE:
        yield of_queue(state, decode_group_pause(state.txn.get(key) or b"").queue)
    elif table == PAUSE:
        yield of_queue(state, key[1:].decode())
    elif table == BATCH:
        yield owner("batch", state.component(Batches).named_batch(int.from_bytes(key[1:], "big"))[1])
