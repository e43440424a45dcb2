"""Generates batch workflows for the simulated clients, and checks that each batch's follow-up message was sent exactly
once.
"""

from collections import Counter
from random import Random
from typing import Any, Final

import msgspec

from raftq.chaos.simulation.history import Violation
from raftq.queues import message_format, records
from raftq.queues.commands import (
    AppliedOption,
    CloseBatch,
    Command,
    CreateBatch,
    Enqueue,
    EnqueuePart,
    EnqueueWithOptions,
    FollowUp,
    InBatch,
)
from raftq.queues.views.view import View

#: Queue that receives the follow-up message of each batch. No client leases from it.
FOLLOW_UP_QUEUE: Final = "default/after"
#: Page size for the final check. No run has more batches than this, or more messages in FOLLOW_UP_QUEUE.
_READ_LIMIT: Final = 10_000


def batch_commands(rng: Random, name: str, enqueues: list[Enqueue]) -> list[Command]:
    """Return the commands that create a batch (a set of jobs that completes together), enqueue these messages as its
    jobs, and close it.

    Some jobs get a chained follow-up message, which may itself belong to the batch.
    """
    sequence: list[Command] = [
        CreateBatch(
            f"default/{name}", [_follow_up(FOLLOW_UP_QUEUE)], rng.choice((3_000, 60_000)), 5_000, rng.random() < 0.5
        )
    ]
    for enqueue in enqueues:
        chain = [_follow_up(enqueue.queue, *([InBatch(f"default/{name}")] if rng.random() < 0.5 else []))]
        option = InBatch(f"default/{name}", chain if rng.random() < 0.3 else [])
        fields = {field: getattr(enqueue, field) for field in Enqueue.__struct_fields__}
        sequence.append(EnqueueWithOptions(**fields, options=[AppliedOption(_encode_option(option))]))
    return [*sequence, CloseBatch(f"default/{name}")]


def _follow_up(queue: str, *options: InBatch) -> FollowUp:
    part = EnqueuePart(0, None, message_format.pack([message_format.pack_message(b'"follows"')]))
    return FollowUp(queue, part, [_encode_option(option) for option in options], takes_result=bool(options))


def _encode_option(option: InBatch) -> msgspec.Raw:
    return msgspec.Raw(records.encode(option))


def check(view: View) -> None:
    """Raise Violation unless each completed batch has sent its follow-up message once, and no other batch has sent one.

    This does not detect a batch that completed too early. `reference.table_audit` does, because some of that batch's
    jobs are then still in their queues.
    """
    sent: Counter[Any] = Counter()
    if view.queue(FOLLOW_UP_QUEUE) is not None:
        for message in view.peek(FOLLOW_UP_QUEUE, "ready", _READ_LIMIT)[0]:
            sent[msgspec.json.decode(message_format.unpack_message(message.data).attributes)["batch"]] += 1
    done = [
        batch.key.partition("/")[2] for batch in view.batches("default", limit=_READ_LIMIT)[0] if batch.state == "done"
    ]
    if sent != Counter(done):
        wrong = {name: sent[name] for name in {*sent, *done} if sent[name] != (name in done)}
        raise Violation("what follows a batch comes once", f"messages by batch: {wrong}; done: {sorted(done)}")
