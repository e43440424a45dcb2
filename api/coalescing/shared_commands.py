"""How the commands of concurrent requests are joined into one shared command, and how its reply is split again."""

from collections.abc import Callable, Hashable
from typing import Any, Final, NamedTuple

from raftq.queues import message_format
from raftq.queues.commands import Ack, AckSingles, Enqueue, EnqueuePart, EnqueueSingles, LeaseBy, LeaseSingles
from raftq.queues.replies import Leased, Settled, SinglesEnqueued, SinglesLeased
from raftq.queues.views.view import View
from raftq.replication.replica import Committed

#: A larger message gains little from coalescing.
_MESSAGE_BYTES_MAX: Final = 4096
#: Limits a shared lease that meets unusually large messages. The remaining requests then lease one by one.
_LEASED_BYTES_MAX: Final = 1 << 20


class Kind(NamedTuple):
    """How the commands of one type are coalesced."""

    #: Returns what the commands of a group must have in common, and the size of the command's message. None if the
    #: command cannot be coalesced.
    describe: Callable[[Any], tuple[Hashable, int] | None]
    #: Returns the shared command, given the commands, their request ids and their `keep_ms`.
    join: Callable[[list[Any], list[str], int], Any]
    #: Returns the outcomes of the first requests, given the number of requests. For the others, it has had no effect.
    split: Callable[[Committed, int], list[Committed]]
    #: Returns whether sharing is worthwhile for this queue now.
    suits: Callable[[View, str], bool] = lambda _view, _queue: True
    #: Whether the requests of a crowd gather until the next outcome. That would make workers move in step, so that the
    #: leader is idle while their command is replicated.
    awaits_outcome: bool = False


def _describe_enqueue(command: Enqueue) -> tuple[Hashable, int] | None:
    part = command.parts[0]
    if len(command.parts) > 1 or part.replace_keys:
        return None
    size = message_format.single_blob_size(part.blob)
    if size is None or size > _MESSAGE_BYTES_MAX:
        return None
    return (part.priority, part.delay_ms, part.dedup_ids is None), size


def _join_enqueues(commands: list[Enqueue], ids: list[str], keep_ms: int) -> EnqueueSingles:
    parts = [command.parts[0] for command in commands]
    part = EnqueuePart(parts[0].priority, parts[0].delay_ms, message_format.join_singles([p.blob for p in parts]))
    if parts[0].dedup_ids is not None:
        part.dedup_ids = [dedup_id for single in parts for dedup_id in single.dedup_ids or ()]
    return EnqueueSingles(commands[0].queue, part, ids, keep_ms)


def _split_enqueues(shared: Committed, _count: int) -> list[Committed]:
    replies = shared.reply.replies if type(shared.reply) is SinglesEnqueued else []
    index = shared.index
    position = shared.position
    wall_ms = shared.wall_ms
    return [Committed(index, position, reply, None, wall_ms) for reply in replies]


def _describe_lease(command: LeaseBy) -> tuple[Hashable, int] | None:
    if command.max != 1 or command.settle or command.groups is not None or command.replay_only:
        return None
    return command.lease_ms, 0


def _join_leases(commands: list[LeaseBy], ids: list[str], keep_ms: int) -> LeaseSingles:
    first = commands[0]
    workers = [command.worker for command in commands]
    return LeaseSingles(
        first.queue,
        len(ids),
        first.lease_ms,
        None,
        _LEASED_BYTES_MAX,
        request_ids=ids,
        keep_ms=keep_ms,
        workers=workers,
    )


def _split_leases(shared: Committed, count: int) -> list[Committed]:
    if type(whole := shared.reply) is not SinglesLeased:
        return []
    index = shared.index
    position = shared.position
    wall_ms = shared.wall_ms
    outcomes = [
        Committed(index, position, reply, [message], wall_ms, message_format.plain_size(message.data))
        for reply, message in zip(whole.replies, shared.details or (), strict=True)
    ]
    empty = range(0 if whole.has_more else count - len(outcomes))
    return outcomes + [Committed(index, position, Leased(whole.queue_number, 0, [], 0), [], wall_ms) for _ in empty]


def _has_small_messages(view: View, queue: str) -> bool:
    return view.lookahead(queue).average <= _MESSAGE_BYTES_MAX


def _describe_ack(command: Ack) -> tuple[Hashable, int] | None:
    is_single = len(command.leases) == 1 and len(command.leases[0].slots) == 1
    return (command.queue_number, 0) if is_single else None


def _join_acks(commands: list[Ack], ids: list[str], keep_ms: int) -> AckSingles:
    first = commands[0]
    return AckSingles(first.queue, first.queue_number, [command.leases[0] for command in commands], None, ids, keep_ms)


def _split_acks(shared: Committed, _count: int) -> list[Committed]:
    results = shared.reply.results if type(shared.reply) is Settled else []
    index = shared.index
    position = shared.position
    wall_ms = shared.wall_ms
    return [Committed(index, position, Settled([result]), None, wall_ms) for result in results]


KINDS: Final[dict[type[Any], Kind]] = {
    Enqueue: Kind(_describe_enqueue, _join_enqueues, _split_enqueues, awaits_outcome=True),
    LeaseBy: Kind(_describe_lease, _join_leases, _split_leases, _has_small_messages),
    Ack: Kind(_describe_ack, _join_acks, _split_acks),
}
