"""Retention after a long absence: a restore can restart it, and each node remembers what it discarded late.

Owns the table RETENTION_RESTART. Invariant: no message passes retention earlier than a whole retention period after the
latest restart.
"""

from typing import Final, NamedTuple

from raftq.queues import expiry, keys, records, versions
from raftq.queues.command_base import Effect, QueueCommand, Reply, handles
from raftq.queues.hooks import Feature
from raftq.queues.reads import Reads
from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table with a single record: the wall time of the latest `RestartRetention`.
RETENTION_RESTART: Final = keys.table(b"\xdb")
#: A discard is late if the retention ended this long ago. A running cluster discards ready messages at once.
LATE_MS: Final = 600_000
_QUEUES_MAX: Final = 1000


class RestartRetention(QueueCommand, tag=182):
    """Let the retention of all messages count from now. A restore can put this into the first log entry."""

    since = versions.RESTARTED_RETENTION


class RetentionRestarted(Reply, tag=182):
    pass


class LateDiscard(NamedTuple):
    at_ms: int
    messages: int
    #: Key of the queue that got the messages, or None if they were dropped.
    dead_letter_queue: str | None


class LateRetention(Feature):
    def __init__(self, state: State) -> None:
        value = state.txn.get(RETENTION_RESTART)
        self.restarted_ms = None if value is None else records.decode_int(value)
        #: Queue key -> its latest late discard. It is kept only in memory, and no command depends on it.
        self.discards: dict[str, LateDiscard] = {}

    def record(self, queue: QueueRecord, count: int, due_ms: int, now_ms: int) -> None:
        """Record that a step has discarded `count` messages, the first of which passed retention at `due_ms`."""
        earlier = self.discards.get(queue.key)
        if earlier is not None and now_ms - earlier.at_ms < LATE_MS:
            self.discards[queue.key] = earlier._replace(messages=earlier.messages + count)
        elif now_ms - due_ms >= LATE_MS:
            import structlog  # `raftq apply` imports this module, also where only the client is installed

            if len(self.discards) == _QUEUES_MAX:
                del self.discards[next(iter(self.discards))]
            self.discards[queue.key] = LateDiscard(now_ms, count, queue.settings.dead_letter_queue)
            structlog.get_logger("raftq.queues").warning(
                "discarding messages that are long past their retention: raftq why says how to get them back",
                queue=queue.key,
                ready=queue.ready + count,
                dead_letter_queue=queue.settings.dead_letter_queue,
            )


@handles(RestartRetention)
def restart(state: State, meta: Meta, _command: RestartRetention) -> tuple[RetentionRestarted, list[Effect]]:
    state.txn.put(RETENTION_RESTART, records.encode(meta.wall_ms))
    state.component(LateRetention).restarted_ms = meta.wall_ms
    return RetentionRestarted(), []


def _on_retention_timer(step: expiry.ExpiryStep, queue: QueueRecord, key: bytes) -> None:
    feature = step.state.component(LateRetention)
    now_ms = step.meta.wall_ms
    retention_ms = step.state.retentions.of(queue) or 0
    if feature.restarted_ms is not None:
        earliest_ms = keys.after(feature.restarted_ms, retention_ms)
        if now_ms < earliest_ms:
            step.before_change(queue)
            step.state.waiting.schedule_retention(queue, earliest_ms)
            step.budget -= 1
            return
    # The timer does not show how late a discard is: the end of a delay or a lease never sets a timer in the past.
    ready = queue.ready
    start_ms = expiry.discard_old(step, queue, key)
    if start_ms is not None and queue.ready < ready:
        due_ms = max(start_ms, feature.restarted_ms or 0) + retention_ms
        feature.record(queue, ready - queue.ready, due_ms, now_ms)


expiry.QUEUE_TIMER_HANDLERS[keys.QUEUE] = _on_retention_timer


class LateRetentionReads(Reads):
    __slots__ = ()

    def late_discards(self) -> dict[str, LateDiscard]:
        """Return queue key -> the latest late discard that this node has applied since it started."""
        return self._state.component(LateRetention).discards
