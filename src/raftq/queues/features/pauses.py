"""Pauses of queues by operators and workers: they survive definitions, and can end at a given time.

Every pause sets `QueueSettings.paused`, which is all that the core reads. This feature records the pauses that are more
than a setting. Programs define their queues at each start, usually without mentioning `paused`, so a recorded pause
survives a definition that replaces all settings. Only a command that names `paused` in `only` lifts it early. A pause
that was made by a definition has no record here, and the next definition lifts it.

- An operator's command replaces the current pause, whether that makes it longer or shorter.
- A worker's `ReleaseAndPause` only starts a pause, or makes a timed pause longer.
- A definition with `paused` set replaces a timed pause, so that the timer does not resume the queue.

Owns the table PAUSE. Invariants: each record belongs to a queue that is paused, and a record with an end has a timer in
WALL_TIMER. All partitions of a queue pause and resume together. They share one record under the partitioned name,
except after `PauseQueue`, which gives each partition an empty record.
"""

from collections.abc import Sequence
from typing import Final, override

import msgspec

from raftq.queues import expiry, keys, leases, queue_lifecycle, records, versions
from raftq.queues.command_base import Effect, Refused, handles
from raftq.queues.features import partitions
from raftq.queues.hooks import Feature, SettingsCommand
from raftq.queues.keys import table
from raftq.queues.leases import LeaseSlots, ReleaseLater, Settled
from raftq.queues.queue_lifecycle import DefineQueue, QueueDefined
from raftq.queues.reads import Reads
from raftq.queues.records import QueueRecord, QueueSettings, WorkerLeaseRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table: key of a queue or of a partitioned name -> Pause.
PAUSE = table(b"\x92")

#: The longest pause that a release can make.
WORKER_PAUSE_MS_MAX: Final = 3_600_000
#: Units of an `Expire` step's budget for resuming one queue or partition.
RESUME_COST: Final = 4


class Pause(msgspec.Struct, omit_defaults=True, gc=False, frozen=True):
    """A pause by an operator or a worker. It is encoded as a map that omits defaults, so adding an optional field does
    not change older records.
    """

    #: Name of the operator or the worker. Empty if unknown.
    by: str = ""
    is_by_worker: bool = False
    #: Wall time at which the pause began. None if unknown.
    since_ms: int | None = None
    #: Wall time at which the queue resumes. None: the pause lasts until it is lifted.
    until_ms: int | None = None


decode_pause = msgspec.msgpack.Decoder(Pause).decode


class PauseQueue(DefineQueue, tag=75):
    """A change of settings by an operator. If the queue is paused afterwards, later definitions keep it paused."""

    since = versions.OPERATOR_PAUSES


class PauseQueueBy(PauseQueue, tag=102):
    """A `PauseQueue` that records the operator, and that can end by itself."""

    since = versions.WORKER_PAUSES
    by: str = ""
    #: Length of the pause. None: until it is lifted. The fallback to `PauseQueue` would lose this field, so propose a
    #: duration only if the cluster supports this command.
    duration_ms: int | None = None


class ReleaseAndPause(ReleaseLater, tag=101):
    """Release messages, and pause their queue if at least one receipt still held its message.

    The messages get no delay beyond `delay_ms`, so they keep their positions and can be leased when the queue resumes.
    """

    since = versions.WORKER_PAUSES
    retry_of = ReleaseLater
    #: Length of the pause. It is cut to `WORKER_PAUSE_MS_MAX`.
    pause_ms: int = 0


class Pauses(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn

    def name_of(self, key: str) -> str:
        """Return the partitioned name if the queue is a partition, else the queue's own key."""
        parent = key.rpartition(".")[0]
        name = self._state.partitioned.get(parent)
        return parent if name is not None and key in name.queues else key

    def keys_of(self, name: str) -> list[str]:
        """Return the keys of the partitions of a partitioned name, or else only the name itself."""
        partitioned = self._state.partitioned.get(name)
        return [name] if partitioned is None else partitioned.queues

    def find(self, key: str) -> Pause | None:
        """Return the recorded pause of a queue, a partition or a partitioned name."""
        name = self.name_of(key)
        first = self.keys_of(key)[0]
        pause = self._get(name)
        return self._get(first) if pause is None and first != name else pause

    def _get(self, key: str) -> Pause | None:
        value = self._txn.get(PAUSE + key.encode())
        return None if value is None else decode_pause(value)

    def put(self, key: str, pause: Pause) -> None:
        self.remove(key)
        self._txn.put(PAUSE + key.encode(), records.encode(pause))
        if pause.until_ms is not None:
            self._state.wall_timers.add(pause.until_ms, PAUSE + key.encode())

    def remove(self, key: str) -> None:
        pause = self._get(key)
        if pause is None:
            return
        self._txn.delete(PAUSE + key.encode())
        if pause.until_ms is not None:
            self._state.wall_timers.remove(pause.until_ms, PAUSE + key.encode())

    def set_paused(self, meta: Meta, name: str, *, paused: bool) -> list[QueueRecord]:
        """Change the setting `paused` of a queue or of all its partitions, and return their records."""
        state = self._state
        queue_keys = self.keys_of(name)
        changed = []
        for key in queue_keys:
            queue = state.queues.get_flushed(key)
            assert queue is not None, key
            settings = msgspec.structs.replace(queue.settings, paused=paused)
            queue_lifecycle.change_settings(state, meta, queue, settings, len(queue_keys))
            changed.append(queue)
        return changed

    @override
    def before_define(self, queue: QueueRecord, settings: QueueSettings, command: SettingsCommand) -> QueueSettings:
        if command.only is None and queue.settings.paused and self.find(queue.key) is not None:
            return msgspec.structs.replace(settings, paused=True)
        return settings

    @override
    def on_define(self, meta: Meta, queue: QueueRecord, before: QueueSettings, queue_count: int) -> bool:
        if before.paused and not queue.settings.paused:
            self.remove(queue.key)
            self.remove(self.name_of(queue.key))
        return False

    @override
    def after_define(self, queue: QueueRecord, command: SettingsCommand) -> None:
        if command.settings.paused and (command.only is None or "paused" in command.only):
            name = self.name_of(queue.key)
            if (pause := self._get(name)) is not None and pause.until_ms is not None:
                self.remove(name)

    @override
    def on_queue_delete(self, key: str) -> None:
        self.remove(key)


@handles(PauseQueue, PauseQueueBy, weight=queue_lifecycle.weight, accepts_partitioned=True)
def pause(state: State, meta: Meta, command: PauseQueue) -> tuple[QueueDefined | Refused, list[Effect]]:
    reply, effects = partitions.define(state, meta, command)
    if not (isinstance(reply, QueueDefined) and reply.settings is not None and reply.settings.paused):
        return reply, effects
    pauses = state.component(Pauses)
    if isinstance(command, PauseQueueBy):
        for key in pauses.keys_of(command.queue):
            pauses.remove(key)
        until_ms = None if command.duration_ms is None else keys.after(meta.wall_ms, command.duration_ms)
        pauses.put(command.queue, Pause(command.by, since_ms=meta.wall_ms, until_ms=until_ms))
    else:
        pauses.remove(command.queue)
        for key in pauses.keys_of(command.queue):
            pauses.put(key, Pause())
    return reply, effects


def _release_weight(state: State, command: ReleaseAndPause) -> int:
    pauses = state.component(Pauses)
    return leases.settle_weight(state, command) + 2 * len(pauses.keys_of(pauses.name_of(command.queue)))


@handles(ReleaseAndPause, weight=_release_weight)
def release_and_pause(state: State, meta: Meta, command: ReleaseAndPause) -> tuple[Settled | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    # The release may clear the worker's name.
    worker = None if queue is None else lease_holder(state, queue, command.queue_number, command.leases)
    reply, effects = leases.release(state, meta, command)
    if isinstance(reply, Refused) or queue is None or worker is None or command.pause_ms <= 0:
        return reply, effects
    pauses = state.component(Pauses)
    name = pauses.name_of(queue.key)
    until_ms = keys.after(meta.wall_ms, min(command.pause_ms, WORKER_PAUSE_MS_MAX))
    if not queue.settings.paused:
        pauses.set_paused(meta, name, paused=True)
        pauses.put(name, Pause(worker, is_by_worker=True, since_ms=meta.wall_ms, until_ms=until_ms))
    elif (current := pauses.find(name)) is not None and current.until_ms is not None and current.until_ms < until_ms:
        pauses.put(name, Pause(worker, is_by_worker=True, since_ms=current.since_ms, until_ms=until_ms))
    return reply, []


def lease_holder(state: State, queue: QueueRecord, queue_number: int, slots: Sequence[LeaseSlots]) -> str | None:
    """Return the worker of the first receipt that still holds its message: "" if it has no name, and None if no receipt
    holds a message.
    """
    for receipts in slots:
        lease = leases.find(state, queue, queue_number, receipts)
        if lease is not None and leases.bits_of(receipts.slots, lease.count) & ~records.decode_bits(lease.settled):
            return lease.worker if isinstance(lease, WorkerLeaseRecord) else ""
    return None


def _end_pause(step: expiry.ExpiryStep, key: bytes) -> None:
    """Resume the queue whose timed pause is over. `Pauses.on_define` removes the record and its timer."""
    for queue in step.state.component(Pauses).set_paused(step.meta, key[1:].decode(), paused=False):
        step.always_notify(queue)
        step.budget -= RESUME_COST


expiry.GLOBAL_TIMER_HANDLERS[PAUSE] = _end_pause


class PauseReads(Reads):
    """Queries about the pauses of queues."""

    __slots__ = ()

    def pause(self, key: str) -> Pause | None:
        """Return who paused the queue and until when. None if it is not paused, or only by its definition."""
        return self._state.component(Pauses).find(key)
