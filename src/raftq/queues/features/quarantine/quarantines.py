"""Records which owners are quarantined. A `Void` begins a quarantine, and lifting it or deleting the owner ends it.

No rule of the state machine runs on a quarantined owner, except a purge, a deletion, and moving the messages out:

- Its commands are refused (`refusals`), and its due timers are parked (`parked_timers`).
- Messages that would reach a quarantined queue indirectly go to its *holding queue* instead: dead letters, follow-ups,
  the copies of a publish, and the ticks of schedules. So their sources continue, and nothing is added to tables that
  may be corrupt. The holding queue is an ordinary queue, which the first such message creates.
- Its leases cannot be acked or extended. So a lease that was open at the lift counts as released if it expires.
- A purge does not end the quarantine, because the defect need not be in the messages.

Owns the table QUARANTINE and caches all of it in memory.
"""

from typing import Final

import msgspec

from raftq.common import queue_names
from raftq.queues import records, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, handles, ready_effects
from raftq.queues.expiry import GLOBAL_TIMER_HANDLERS, ExpiryStep, excuse_open_leases
from raftq.queues.features import queue_moves
from raftq.queues.features.quarantine import owners
from raftq.queues.features.quarantine.parked_timers import RESTORE, ParkedTimers
from raftq.queues.keys import table
from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.replication.commands import Void
from raftq.replication.state_machine import Meta

#: Table: owner -> Quarantine.
QUARANTINE = table(b"\xb8")

#: End of the name of each holding queue.
HOLDING_SUFFIX: Final = "-held-in-quarantine"


class Quarantine(msgspec.Struct, array_like=True, gc=False, frozen=True):
    owner: str
    #: Index of the log entry that failed.
    index: int
    #: Class name of the exception, and the place in the code that raised it.
    error: str
    place: str
    #: The release of raftq in which the entry failed.
    release: str
    since_ms: int


decode_quarantine = msgspec.msgpack.Decoder(Quarantine).decode


class LiftQuarantine(QueueCommand, tag=117):
    """End a quarantine. If the defect is still there, the next failure begins a new one."""

    since = versions.QUARANTINES
    owner: str


class QuarantineLifted(Reply, tag=117):
    quarantine: Quarantine


class Voided(Reply, tag=118):
    #: False if the `Void` named no owner, or an owner that was already quarantined.
    began_quarantine: bool


def holding_queue(key: str) -> str:
    """Return the key of the queue that receives the indirect messages of a quarantined queue."""
    namespace, _, name = key.partition("/")
    return f"{namespace}/{queue_names.with_suffix(name, HOLDING_SUFFIX)}"


class Quarantines:
    def __init__(self, state: State) -> None:
        self._state = state
        self.by_owner: dict[str, Quarantine] = {}
        self.timers = ParkedTimers(state, self.by_owner)
        for _, value in state.txn.scan(QUARANTINE, QUARANTINE + b"\xff"):
            self._cache(decode_quarantine(value))
        self.update_timers()

    def _cache(self, quarantine: Quarantine) -> None:
        self.by_owner[quarantine.owner] = quarantine
        kind, key = owners.split(quarantine.owner)
        if kind == "queue":
            self._state.diverted[key] = holding_queue(key)

    def update_timers(self) -> None:
        self.timers.attach(has_quarantines=bool(self.by_owner))

    def of_queue(self, key: str) -> Quarantine | None:
        """Return the quarantine of a queue, a partitioned queue or a partition."""
        return self.by_owner.get(owners.of_queue(self._state, key)) if self.by_owner else None

    def begin(self, quarantine: Quarantine) -> None:
        self._state.txn.put(QUARANTINE + quarantine.owner.encode(), records.encode(quarantine))
        self._cache(quarantine)
        self._on_change(quarantine.owner)

    def end(self, owner: str) -> None:
        self._state.txn.delete(QUARANTINE + owner.encode())
        del self.by_owner[owner]
        kind, key = owners.split(owner)
        if kind == "queue":
            del self._state.diverted[key]
        self.timers.start_restore()
        self._on_change(owner)

    def _on_change(self, owner: str) -> None:
        self.update_timers()
        for queue in self.queues_of(owner):
            self._state.queues.changes.record(queue.key)  # monitoring caches what it knows of unchanged queues

    def queues_of(self, owner: str) -> list[QueueRecord]:
        """Return the record of the queue `owner`, or the records of its partitions."""
        kind, key = owners.split(owner)
        if kind != "queue":
            return []
        name = self._state.partitioned.get(key)
        found = [self._state.queues.peek(queue_key) for queue_key in ([key] if name is None else name.queues)]
        return [queue for queue in found if queue is not None]


@handles(Void)
def void(state: State, meta: Meta, command: Void) -> tuple[Voided, list[Effect]]:
    """Quarantine the owner of the failed entry. The engine itself skips the voided commands."""
    quarantines = state.component(Quarantines)
    owner = command.owner
    if owner is None or state.cluster.version < versions.QUARANTINES:
        return Voided(began_quarantine=False), []
    is_new = owner not in quarantines.by_owner
    if is_new:
        quarantines.begin(Quarantine(owner, command.index, command.error, command.text, command.release, meta.wall_ms))
    if owners.split(owner)[0] == "task":
        quarantines.timers.park_cleanup(owner)
    return Voided(is_new), []


@handles(LiftQuarantine)
def lift(state: State, _meta: Meta, command: LiftQuarantine) -> tuple[QuarantineLifted | Refused, list[Effect]]:
    quarantines = state.component(Quarantines)
    quarantine = quarantines.by_owner.get(command.owner)
    if quarantine is None:
        return Refused("unknown_quarantine", command.owner), []
    queues = quarantines.queues_of(command.owner)
    if (refusal := queue_moves.refuse_lift(state, queues)) is not None:
        return refusal, []
    queue_moves.forget(state, queues)
    for queue in queues:
        excuse_open_leases(state, queue)
    quarantines.end(command.owner)
    effects = [effect for queue in queues for effect in ready_effects(state, queue, 0)]
    return QuarantineLifted(quarantine), effects


def _restore_timers(step: ExpiryStep, _key: bytes) -> None:
    quarantines = step.state.component(Quarantines)
    quarantines.timers.restore_step(step)
    quarantines.update_timers()


GLOBAL_TIMER_HANDLERS[RESTORE] = _restore_timers
