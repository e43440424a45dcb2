"""Reference model of transactions, and of enqueues into several partitions, which are atomic in the same way.

The state machine implements this in `transactions.py` and `partition_routing.py` of `queues/features/`.
"""

import msgspec

from raftq.chaos.simulation.reference.queue_model.enqueue import (
    attach_options_of_reply,
    check_new_messages,
    check_options,
    store_with_options,
)
from raftq.chaos.simulation.reference.queue_model.leases import dead_letters_of, named_slots, settle_messages
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.queue_lifecycle import create_queue
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID
from raftq.chaos.simulation.reference.queue_state import Message, Partitioned, Slot, size_of
from raftq.queues import commands, replies, retries
from raftq.queues.commands import Enqueue, QueueSettings
from raftq.queues.replies import DONE, GONE, Enqueued, OperationFailure, Refused, Reply, Settled
from raftq.replication.state_machine import Meta


def transact_partitioned(model: ModelState, meta: Meta, command: commands.Transact) -> Reply:
    """Apply a transaction, after splitting its operations on partitioned queues into operations on their
    partitions.
    """
    operations: list[commands.Operation] = []
    #: For each resulting operation: the index of the original operation and, for an enqueue into a partition, the
    #: indexes of its messages in the original request.
    origins: list[tuple[int, list[int] | None]] = []
    turns = {key: partitioned.next_enqueue_partition for key, partitioned in model.partitioned.items()}
    for at, operation in enumerate(command.operations):
        partitioned = model.partitioned.get(operation.queue)
        if partitioned is not None and isinstance(operation, Enqueue) and (refused := check_options(model, operation)):
            return replies.Transacted([], [OperationFailure(at, refused.reason)])
        if partitioned is None:
            more: list[tuple[commands.Operation, list[int] | None]] = [(operation, None)]
        elif isinstance(operation, Enqueue):
            shares, uses_round_robin = partitioned.split(operation.parts, turns[operation.queue])
            turns[operation.queue] = (turns[operation.queue] + uses_round_robin) % len(partitioned.keys)
            kind = commands.EnqueuePlainAccepted if isinstance(operation, commands.EnqueueAccepted) else Enqueue
            more = [
                (kind(key, [part for _, part in share], auto_create=False), [position for position, _ in share])
                for key, share in shares.items()
            ]
        else:
            key = partition_key(model, partitioned, operation.queue_number)
            more = [(msgspec.structs.replace(operation, queue=key), None)]
        operations += [item for item, _ in more]
        origins += [(at, by_position) for _, by_position in more]
    reply = _transact(model, meta, msgspec.structs.replace(command, operations=operations))
    if not isinstance(reply, replies.Transacted):
        return reply
    if reply.failures:
        obstacles: dict[int, OperationFailure] = {}
        for obstacle in reply.failures:
            at = origins[obstacle.operation][0]
            obstacles.setdefault(at, msgspec.structs.replace(obstacle, operation=at))
        return replies.Transacted([], list(obstacles.values()))
    for key, partitioned in model.partitioned.items():
        partitioned.next_enqueue_partition = turns[key]
    enqueued: dict[int, Enqueued] = {}
    by_position: dict[int, list[tuple[int, tuple[int, int, int, bool]]]] = {}
    of_enqueues = [item for item, operation in zip(origins, operations, strict=True) if isinstance(operation, Enqueue)]
    for (at, positions), item in zip(of_enqueues, reply.enqueued, strict=True):
        enqueued[at] = item
        if positions is not None:
            by_position.setdefault(at, []).extend(zip(positions, item.messages(), strict=True))
    for at, unordered in by_position.items():
        ordered = [message for _, message in sorted(unordered)]
        number = model.partitioned[command.operations[at].queue].number
        numbers = [message[0] for message in ordered]
        joined = Enqueued(number, None, [message[1:] for message in ordered], queue_numbers=numbers)
        enqueued[at] = attach_options_of_reply(model, command.operations[at], joined)
    return replies.Transacted(list(enqueued.values()))


def enqueue_partitioned(model: ModelState, meta: Meta, command: Enqueue) -> Reply:
    """Enqueue into a partitioned queue, as a transaction over its partitions."""
    reply = transact_partitioned(model, meta, commands.Transact(command.queue.partition("/")[0], [command]))
    assert isinstance(reply, replies.Transacted)
    return Refused(reply.failures[0].reason) if reply.failures else reply.enqueued[0]


def partition_key(model: ModelState, partitioned: Partitioned, number: int) -> str:
    return next((key for key in partitioned.keys if model.queues[key].number == number), partitioned.keys[0])


def _transact(model: ModelState, meta: Meta, command: commands.Transact) -> Reply:
    if any(not operation.queue.startswith(f"{command.namespace}/") for operation in command.operations):
        return INVALID
    if obstacles := _operation_failures(model, command) or _full_queue_failures(model, command):
        return replies.Transacted([], obstacles)
    enqueues = [operation for operation in command.operations if isinstance(operation, Enqueue)]
    for key in [enqueue.queue for enqueue in enqueues]:
        if key not in model.queues:
            create_queue(model, meta, key, QueueSettings())
    done = replies.Transacted([])
    for operation in command.operations:
        queue = model.queues[operation.queue]
        if isinstance(operation, Enqueue):
            done.enqueued.append(store_with_options(model, meta, operation, queue))
        else:
            settled = settle_messages(model, meta, operation, queue)
            assert isinstance(settled, Settled)
            assert not any(map(any, settled.results))
    return done


def _operation_failures(model: ModelState, command: commands.Transact) -> list[OperationFailure]:
    failures: list[OperationFailure] = []
    named: set[Slot] = set()
    dead: list[Message] = []
    created: set[str] = set()
    for at, operation in enumerate(command.operations):
        queue = model.queues.get(operation.queue)
        if model.version < operation.since:
            failures.append(OperationFailure(at, "conflict"))
        elif isinstance(operation, Enqueue):
            if refused := check_options(model, operation):
                failures.append(OperationFailure(at, refused.reason))
                continue
            created |= {operation.queue} if operation.auto_create else set()
            if queue is None and operation.queue not in created:
                failures.append(OperationFailure(at, "unknown_queue"))
        elif queue is None:
            failures.append(OperationFailure(at, "unknown_queue"))
        else:
            results = []
            held = set()
            for slots in named_slots(operation, queue):
                results.append(bytearray())
                for slot in slots:
                    is_held = slot is not None and slot.state == "held" and slot not in named
                    results[-1].append(DONE if is_held else GONE)
                    if slot is not None and is_held:
                        named.add(slot)
                        held.add(slot)
            if any(map(any, results)):
                failures.append(OperationFailure(at, "gone", "", [bytes(result) for result in results]))
                continue
            dead += dead_letters_of(model, operation, queue, held)
            if not isinstance(operation, commands.Ack) and size_of(dead) > retries.MOVED_BYTES_MAX:
                failures.append(OperationFailure(at, "too_large"))
    return failures


def _full_queue_failures(model: ModelState, command: commands.Transact) -> list[OperationFailure]:
    enqueues = [(at, operation) for at, operation in enumerate(command.operations) if isinstance(operation, Enqueue)]
    settles = len(enqueues) < len(command.operations)
    is_accepted = settles or any(isinstance(enqueue, commands.EnqueueAccepted) for _, enqueue in enqueues)
    failures = []
    for at, enqueue in enqueues:
        together = [part for _, operation in enqueues if operation.queue == enqueue.queue for part in operation.parts]
        queue = model.queues.get(enqueue.queue)
        if queue is not None and (
            refusal := check_new_messages(model, together, queue, is_from_producer=not is_accepted)
        ):
            failures.append(OperationFailure(at, refusal.reason))
    return failures
