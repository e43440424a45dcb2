"""The `Transact` command: several operations that take effect atomically, all or none.

All operations are validated before anything changes, against the tables as they were before the transaction. Validated
operations cannot fail, so there is no rollback. Validation is stricter than for single operations: each receipt must
still hold its message, and may be named only once. So a transaction that is sent twice never repeats its effects.
"""

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, override

import msgspec

from raftq.queues import keys, leases, records, retries
from raftq.queues.command_base import (
    HANDLERS,
    TOO_EARLY,
    Effect,
    QueueCommand,
    QueueReady,
    Refused,
    Reply,
    RequestKey,
    handles,
    ready_effects,
    tagged_subclasses,
    too_many_queues,
)
from raftq.queues.enqueue import DEFAULTS, Enqueue, Enqueued, check_new_messages, count_per_part, malformed, store
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features import message_options
from raftq.queues.features.accepted_work import EnqueueAccepted, EnqueuePlainAccepted
from raftq.queues.features.coalesced_jobs import AckSingles
from raftq.queues.features.groups.fair_queues import NackToTail
from raftq.queues.features.message_options import EnqueueWithOptions
from raftq.queues.features.pauses import ReleaseAndPause
from raftq.queues.features.results import SMALL_BYTES_MAX, AckWithResults
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.leases import DONE, GONE, Ack, Extend, LeaseSlots, Nack, Reject, Release, Settle, Settled
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

if TYPE_CHECKING:
    Operation = Enqueue | Ack | Nack | Release | Reject
else:
    #: The commands that a transaction may contain: enqueues, and all commands that settle messages.
    Operation = reduce(
        or_,
        [
            Enqueue,
            EnqueueWithOptions,
            EnqueueAccepted,
            EnqueuePlainAccepted,
            NackToTail,
            ReleaseAndPause,
            *(kind for kind in tagged_subclasses(Settle) if not issubclass(kind, Extend | AckSingles)),
        ],
    )


class Transact(QueueCommand, tag=18):
    """Apply all operations in order, or none.

    No operation is applied if any of them would fail: for example, if a receipt no longer holds its message, or a queue
    is full. At most 1,000 messages and 1,000 receipts in total.
    """

    #: All queues must be in this namespace.
    namespace: str
    #: The operations in order. Their own `request` fields are ignored.
    operations: list[Operation]
    request: RequestKey | None = None

    @override
    def request_subject(self, reply: Transacted) -> object:
        return sorted(
            {
                (verb.request_tag(), operation.queue_number, lease.lease_id, slot)
                for operation in self.operations
                for verb in (Ack, Nack, Release, Reject)
                if isinstance(operation, verb)
                for lease in operation.leases
                for slot in lease.slots
            }
        )

    @override
    def needs_disk_space(self) -> bool:
        growing = (Enqueue, AckWithResults) if len(records.encode(self)) > SMALL_BYTES_MAX else Enqueue
        return any(isinstance(operation, growing) for operation in self.operations)

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        """Return (queue number, id) under which the reply is cached for retries, or None without a request id.

        A transaction belongs to no single queue, so it uses the queue number 0, which no queue has. The id includes the
        namespace, so that the request ids of different namespaces do not collide.
        """
        return None if self.request is None else (0, f"{self.namespace}\0{self.request.id}")


class OperationFailure(msgspec.Struct, array_like=True, gc=False):
    """Why one operation of a transaction cannot be applied."""

    #: Index of the operation in the transaction.
    operation: int
    #: An error code as in `Refused`, or "gone" if some receipts hold no message or an earlier operation names them too.
    reason: str
    detail: str = ""
    #: For the reason "gone": the result of each receipt, as in `Settled.results`.
    results: list[bytes] = []


class Transacted(Reply, tag=13):
    """The reply to `Transact`: all operations were applied, or none if `failures` is not empty."""

    #: Replies to the enqueues among the operations, in order.
    enqueued: list[Enqueued]
    failures: list[OperationFailure] = []
    repeated: bool = False

    @override
    def has_effect(self) -> bool:
        return not self.failures


def _weight(state: State, command: Transact) -> int:
    return sum(
        [
            message_options.weight(state, operation)
            if isinstance(operation, Enqueue)
            else leases.settle_weight(state, operation)
            for operation in command.operations
        ]
    )


@handles(Transact, weight=_weight)
def transact(state: State, meta: Meta, command: Transact) -> tuple[Transacted | Refused, list[Effect]]:
    if any(operation.queue.partition("/")[0] != command.namespace for operation in command.operations):
        return Refused("invalid", "all queues of a transaction must be in its namespace"), []
    validator = _Validator(state, meta)
    failures = validator.validate(command.operations)
    if failures:
        state.open_leases.clear()
        return Transacted([], failures), []
    # Create the missing queues first. Otherwise an earlier operation could create a dead-letter queue and reach the
    # limit on the number of queues, and a validated enqueue would then fail.
    for key in validator.created:
        if state.queues.create(key, DEFAULTS, meta.index) is None:
            raise_invariant_broken(f"no room for queue {key} in a transaction that was checked")
    ready = {operation.queue: validator.ready.get(operation.queue, 0) for operation in command.operations}
    done = Transacted([], [])
    effects: dict[str, QueueReady] = {}
    for operation in command.operations:
        if isinstance(operation, Enqueue):
            done.enqueued.append(_enqueue(state, meta, operation))
        else:
            reply, more = HANDLERS[type(operation)](state, meta, operation)
            if not isinstance(reply, Settled) or any(map(any, reply.results)):
                raise_invariant_broken(f"{operation} of a transaction that was checked: {reply}")
            # Keep only the effects (wake-ups of long polls) for dead-letter queues here. Those for the queues that the
            # operations name are added at the end.
            effects.update({effect.queue: effect for effect in more if effect.queue not in ready})
    for lease_key, lease in state.open_leases.items():
        leases.store_settled(state, keys.queue_of(lease_key), keys.lease_of(lease_key), lease)
    state.open_leases.clear()
    return done, [*_ready_effects(state, ready), *effects.values()]


def _enqueue(state: State, meta: Meta, operation: Enqueue) -> Enqueued:
    queue = state.queues.get(operation.queue)
    assert queue is not None, operation.queue
    reply = store(state, meta, queue, operation.parts, count_per_part(operation.parts))
    return message_options.apply_command_options(state, meta, operation, reply)


def _ready_effects(state: State, ready: dict[str, int]) -> list[Effect]:
    effects: list[Effect] = []
    for key, before in ready.items():
        queue = state.queues.get(key)
        assert queue is not None, key
        effects += ready_effects(state, queue, before)
    return effects


class _Validator:
    """Validates a transaction: finds all operations that cannot be applied."""

    def __init__(self, state: State, meta: Meta) -> None:
        self._state = state
        self._meta = meta
        #: Leased messages that earlier operations have already named: (queue number, lease id) -> bitmap of their
        #: indexes in the lease.
        self._seen_slots: dict[tuple[int, int], int] = {}
        #: Size of the messages that will be dead-lettered.
        self._dead_bytes = 0
        #: Queues to create, in the order of the operations.
        self.created: list[str] = []
        #: Queue key -> its number of leasable messages before the transaction.
        self.ready: dict[str, int] = {}

    def validate(self, operations: list[Operation]) -> list[OperationFailure]:
        """Return the failures, sorted by operation."""
        found = [self._validate_operation(index, operation) for index, operation in enumerate(operations)]
        found += self._validate_limits(operations) if not any(found) else []
        return sorted((failure for failure in found if failure is not None), key=lambda failure: failure.operation)

    def _validate_operation(self, index: int, operation: Operation) -> OperationFailure | None:
        queue = self._state.queues.get_flushed(operation.queue)
        if queue is not None:
            self.ready[queue.key] = queue.leasable
        if self._state.cluster.version < operation.since:
            return OperationFailure(index, "conflict", TOO_EARLY)
        if isinstance(operation, Enqueue):
            refusal = self._validate_enqueue(operation, known=queue is not None)
            return None if refusal is None else OperationFailure(index, refusal.reason, refusal.detail)
        if queue is None:
            return OperationFailure(index, "unknown_queue", f"there is no queue {operation.queue}")
        results = [self._validate_receipts(operation, receipts) for receipts in operation.leases]
        if any(map(any, results)):
            return OperationFailure(index, "gone", "", results)
        if isinstance(operation, Nack | Release | Reject):
            self._dead_bytes += leases.dead_bytes(self._state, queue, operation)
            if self._dead_bytes > retries.MOVED_BYTES_MAX:
                refusal = retries.too_large(self._state, queue)
                return OperationFailure(index, refusal.reason, refusal.detail)
        return None

    def _validate_enqueue(self, operation: Enqueue, *, known: bool) -> Refused | None:
        counts = count_per_part(operation.parts)
        if 0 in counts:
            return malformed(counts)
        if (refusal := message_options.validate_command(self._state, operation)) is not None:
            return refusal
        if known or operation.queue in self.created:
            return None
        if not operation.auto_create:
            return Refused("unknown_queue", f"there is no queue {operation.queue}")
        if not self._state.queues.has_room(len(self.created) + 1):
            return too_many_queues(self._state)
        self.created.append(operation.queue)
        return None

    def _validate_receipts(self, operation: Ack | Nack | Release | Reject, receipts: LeaseSlots) -> bytes:
        """Return one result byte per receipt: GONE if the receipt no longer holds its message or was already named in
        this transaction, else DONE.
        """
        queue = self._state.queues.get_flushed(operation.queue)
        assert queue is not None, operation.queue
        lease = leases.find(self._state, queue, operation.queue_number, receipts)
        if lease is None:
            return bytes((GONE,)) * len(receipts.slots)
        self._state.open_leases[keys.lease(queue.number, receipts.lease_id)] = lease
        key = (queue.number, receipts.lease_id)
        taken = records.decode_bits(lease.settled) | self._seen_slots.get(key, 0)
        results = bytearray()
        for slot in receipts.slots:
            held = 0 <= slot < lease.count and not taken >> slot & 1
            results.append(DONE if held else GONE)
            taken |= 1 << slot if held else 0
        self._seen_slots[key] = taken
        return bytes(results)

    def _validate_limits(self, operations: list[Operation]) -> list[OperationFailure | None]:
        """Check each queue's order and size limits against all its enqueues together.

        A transaction on a full queue is refused even if it also acks messages of that queue. But one that settles
        a message continues a job, so full dead letters do not hold it back.
        """
        is_from_producer = all(
            isinstance(operation, Enqueue) and operation.is_from_producer for operation in operations
        )
        parts: dict[str, tuple[list[EnqueuePart], list[int]]] = {}
        for index, operation in enumerate(operations):
            if isinstance(operation, Enqueue):
                queue_parts, indexes = parts.setdefault(operation.queue, ([], []))
                queue_parts += operation.parts
                indexes.append(index)
        found: list[OperationFailure | None] = []
        for key, (queue_parts, indexes) in parts.items():
            queue = self._state.queues.get(key)
            refusal = None
            if queue is not None:
                counts = count_per_part(queue_parts)
                refusal = check_new_messages(self._state, self._meta, queue, queue_parts, counts, is_from_producer)
            if refusal is not None:
                found += [OperationFailure(index, refusal.reason, refusal.detail) for index in indexes]
        return found
