"""The `RaiseLimits` command: a worker raises `max_failures` and `result_seconds`, unless someone else has chosen them.

A note of the queue holds the value that a worker has set. Any definition that names the setting removes that note.
"""

from typing import Final, override

from raftq.queues import versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, handles, unknown_queue
from raftq.queues.features.metadata import QueueMetadata
from raftq.queues.features.queue_options import (
    DefineQueueWithOptions,
    QueueDefinedWithOptions,
    QueueOptions,
    define_with_options,
)
from raftq.queues.hooks import Feature, SettingsCommand
from raftq.queues.reads import Reads
from raftq.queues.records import QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: The name of a note is this prefix and the name of the setting. Its text is the stored value.
NOTE_PREFIX: Final = "raftq.worker."


class RaiseLimits(QueueCommand, tag=243):
    """Raise the limits that are lower, and that only workers have set. 0 leaves a limit as it is.

    The command is idempotent, and two of them have the same effect in either order.
    """

    since = versions.WORKER_RAISES
    queue: str
    max_failures: int = 0
    result_ms: int = 0


class WorkerLimits(Feature):
    def __init__(self, state: State) -> None:
        self._state = state

    @override
    def after_define(self, queue: QueueRecord, command: SettingsCommand) -> None:
        if self._state.cluster.version < versions.WORKER_RAISES:
            return

        named = set[str]()
        if command.only is None or "max_failures" in command.only:
            named.add(NOTE_PREFIX + "max_failures")
        if isinstance(command, DefineQueueWithOptions) and "result_ms" in command.options:
            keeps_options = command.create and command.only is not None
            if not keeps_options:
                named.add(NOTE_PREFIX + "result_seconds")

        key = self._state.whole_queue_key(queue.key)
        table = self._state.component(QueueMetadata)
        if not named.isdisjoint(notes := table.get(key)):
            table.put(key, {name: text for name, text in notes.items() if name not in named})


class WorkerLimitReads(Reads):
    __slots__ = ()

    def raisable_limits(self, key: str) -> list[str]:
        """Return the settings that nobody has chosen, or that still have the value which a worker gave them."""
        state = self._state
        queue = state.queues.peek(state.first_queue_key(key))
        stored = {
            "max_failures": None if queue is None else queue.settings.max_failures,
            "result_seconds": state.component(QueueOptions).get(key).get("result_ms"),
        }
        notes = state.component(QueueMetadata).get(key)
        return [name for name, value in stored.items() if value is None or notes.get(NOTE_PREFIX + name) == str(value)]


@handles(RaiseLimits, accepts_partitioned=True)
def raise_limits(
    state: State, meta: Meta, command: RaiseLimits
) -> tuple[QueueDefinedWithOptions | Refused, list[Effect]]:
    key = command.queue
    queue = state.queues.get_flushed(state.first_queue_key(key))
    if queue is None:
        return unknown_queue(key), []
    if state.whole_queue_key(key) != key:
        return Refused("partition", "the queue is a partition: change the queue that has all partitions"), []

    raisable = WorkerLimitReads(state).raisable_limits(key)
    raised: dict[str, int] = {}
    failures = queue.settings.failures_max()
    has_dead_letters = queue.settings.dead_letter_queue is not None  # another queue must not get a limit from a worker
    if "max_failures" in raisable and has_dead_letters and command.max_failures > (failures or 0):
        raised["max_failures"] = command.max_failures
    if "result_seconds" in raisable and command.result_ms > state.component(QueueOptions).get(key).get("result_ms", 0):
        raised["result_seconds"] = command.result_ms

    definition = DefineQueueWithOptions(
        key,
        QueueSettings(max_failures=raised.get("max_failures")),
        create=False,
        only=["max_failures"] if "max_failures" in raised else [],
        options={"result_ms": command.result_ms} if "result_seconds" in raised else {},
    )
    reply, effects = define_with_options(state, meta, definition)
    if raised and not isinstance(reply, Refused):
        table = state.component(QueueMetadata)
        notes = {**table.get(key), **{NOTE_PREFIX + name: str(value) for name, value in raised.items()}}
        table.put(key, dict(sorted(notes.items())))
    return reply, effects
