"""Defects that a simulated run plants in the state machine: exceptions in commands, timers, `deliveries`, `end_entry`.

Like a real defect, a lasting one depends only on the log. It spares the entries that were committed before it was
planted, so an entry that has passed on a node passes again when that node replays it.
"""

from dataclasses import dataclass
from typing import Any, Literal

from raftq.queues.command_base import Effect, Reply
from raftq.queues.commands import Command, Expire
from raftq.queues.features.quarantine import refusals
from raftq.queues.records import QueueRecord
from raftq.queues.replicated_machine import QueueMachine
from raftq.queues.replies import Leased
from raftq.queues.views.view import Delivery
from raftq.replication.state_machine import Meta, Tables

Place = Literal["command", "timer", "deliveries", "end_entry"]


class PlantedDefect(Exception):
    """The only exception that the state machine of an undamaged node may raise in a run."""


class PlantedMemoryError(PlantedDefect, MemoryError):
    pass


@dataclass(frozen=True)
class Defect:
    place: Place
    #: Key of the queue that triggers the defect, with its partitions. None: any queue, and commands without a queue.
    queue: str | None
    #: For the place "command": name of the command's class or of a base class. None: any command.
    command: str | None
    first_index: int
    #: If true, the defect strikes only once on each node, like a wrong cache.
    once: bool
    #: If true, the exception is a MemoryError.
    memory: bool = False

    def matches(self, place: Place, queue: str | None, command: Command | None) -> bool:
        if place != self.place or not (self.queue is None or (queue or "").startswith(self.queue)):
            return False
        return self.command is None or any(kind.__name__ == self.command for kind in type(command).__mro__)


class DefectiveMachine(QueueMachine):
    """The real state machine with the `defects` of one node. Each strikes after the tables have been changed."""

    def __init__(self, tables: Tables, *, version_max: int, defects: list[Defect]) -> None:
        super().__init__(tables, version_max=version_max)
        self._defects = defects
        self._is_expiring = False
        queues: Any = self._state.queues
        self._mark_changed = queues.mark_changed
        queues.mark_changed = self._on_queue_change

    def run(self, meta: Meta, command: Command) -> tuple[Reply, list[Effect]]:
        if not self._defects:
            return super().run(meta, command)
        self._is_expiring = isinstance(command, Expire)
        is_refused = self._quarantined and refusals.blocking_owner(self._state, command) is not None
        result = super().run(meta, command)
        self._is_expiring = False
        if not is_refused:
            self._strike("command", None, command)
        return result

    def _on_queue_change(self, queue: QueueRecord) -> None:
        self._mark_changed(queue)
        if self._is_expiring:
            self._strike("timer", queue)

    def deliveries(self, leased: Leased) -> list[Delivery | None]:
        if self._defects:
            self._strike("deliveries", self._state.queues.peek_number(leased.queue_number))
        return super().deliveries(leased)

    def end_entry(self, meta: Meta) -> None:
        changed = list(self._state.queues.changed()) if self._defects else []
        super().end_entry(meta)
        for queue in changed:
            self._strike("end_entry", queue)

    def _strike(self, place: Place, queue: QueueRecord | None, command: Command | None = None) -> None:
        """Raise PlantedDefect if a defect matches. `quarantine.blame` finds the owner in these parameters."""
        key = getattr(command, "queue", None) if queue is None else queue.key
        for defect in self._defects:
            if self._state.cluster.index < defect.first_index or not defect.matches(place, key, command):
                continue
            if defect.once and self._muted:
                continue
            if defect.once:
                self._defects.remove(defect)
            raise (PlantedMemoryError if defect.memory else PlantedDefect)(place)
