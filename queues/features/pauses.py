"""Keeps a queue that an operator paused from being resumed when a program redefines the queue.

Programs define their queues at each start, usually without mentioning `paused`. A pause made with `PauseQueue` survives
a definition that replaces all settings. Only a command that names `paused` in `only` lifts it. A pause that was made by
a definition has no record here, and the next definition lifts it.

Owns the table PAUSE. Invariant: each record belongs to a queue that is paused. Each partition has its own record.
"""

from __future__ import annotations

import msgspec

from raftq.queues import definitions, records
from raftq.queues.command_base import Effect, Refused, handles
from raftq.queues.definitions import DefineQueue, QueueDefined
from raftq.queues.features import partitions
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.records import QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.queues.typing_compat import override
from raftq.replication.state_machine import Meta

#: Table: queue key -> Pause, for each queue that an operator paused.
PAUSE = table(b"\x92")


class Pause(msgspec.Struct, omit_defaults=True, gc=False, frozen=True):
    """An operator's pause. It is encoded as a map that omits defaults, so adding an optional field does not change
    older records.
    """


class PauseQueue(DefineQueue, tag=75):
    """A change of settings by an operator. If the queue is paused afterwards, later definitions keep it paused."""

    since = 11


class Pauses(Feature):
    def __init__(self, state: State) -> None:
        self._txn = state.txn

    def add(self, key: str) -> None:
        self._txn.put(PAUSE + key.encode(), records.encode(Pause()))

    def _has(self, key: str) -> bool:
        return self._txn.get(PAUSE + key.encode()) is not None

    @override
    def before_define(self, queue: QueueRecord, settings: QueueSettings, command: DefineQueue) -> QueueSettings:
        if command.only is None and queue.settings.paused and self._has(queue.key):
            return msgspec.structs.replace(settings, paused=True)
        return settings

    @override
    def on_define(self, meta: Meta, queue: QueueRecord, before: QueueSettings, queue_count: int) -> bool:
        if before.paused and not queue.settings.paused:
            self.on_queue_delete(queue.key)
        return False

    @override
    def on_queue_delete(self, key: str) -> None:
        if self._has(key):
            self._txn.delete(PAUSE + key.encode())


@handles(PauseQueue, weight=definitions.weight, accepts_partitioned=True)
def pause(state: State, meta: Meta, command: PauseQueue) -> tuple[QueueDefined | Refused, list[Effect]]:
    reply, effects = partitions.define(state, meta, command)
    if isinstance(reply, QueueDefined) and reply.settings is not None and reply.settings.paused:
        name = state.partitioned.get(command.queue)
        for key in [command.queue] if name is None else name.queues:
            state.component(Pauses).add(key)
    return reply, effects
