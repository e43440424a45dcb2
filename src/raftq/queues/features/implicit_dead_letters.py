"""Lets an implicit dead-letter queue follow the retention of its source.

`QUEUE.dead` is *implicit* if a dead letter of a queue without `dead_letter_queue` has created it. It stops being
implicit for good once any `dead_letter_queue` names it: it then also gets expired messages, or those of other queues.
Every other queue of that name inherits nothing, because its owner may rely on its messages.

Invariant: while a source exists, the `Inheritance` of its implicit queue has the retention that applies to the source.
"""

from typing import override

from raftq.common import queue_names
from raftq.queues import dead_letter_limit, keys, leases, retries
from raftq.queues.command_base import Refused
from raftq.queues.dead_letter_limit import FullDeadLetters
from raftq.queues.hooks import Feature
from raftq.queues.inherited_retention import Inheritance
from raftq.queues.reads import Reads
from raftq.queues.records import QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class ImplicitDeadLetters(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._retentions = state.retentions

    @override
    def before_dead_letters(self, queue: QueueRecord, target: QueueRecord, *, is_new: bool) -> None:
        # The setting can be older than the implicit queue, if the queue that it named was deleted.
        self._end_inheritance(queue.settings.dead_letter_queue)

        source = self._state.whole_queue_key(queue.key)
        if is_new and queue.settings.dead_letter_queue is None and target.key == queue_names.implicit_key(source):
            self._retentions.put(target.key, Inheritance(source, self._retentions.of(queue)))
            self._pass_on(target)

    @override
    def after_create(self, queue: QueueRecord) -> None:
        self._end_inheritance(queue.settings.dead_letter_queue)
        self._pass_on(queue)

    @override
    def on_define(self, meta: Meta, queue: QueueRecord, before: QueueSettings, queue_count: int) -> bool:
        self._end_inheritance(queue.settings.dead_letter_queue)
        self._pass_on(queue)
        return False

    @override
    def on_queue_delete(self, key: str) -> None:
        if key in self._retentions.inherited:
            self._retentions.delete(key)

    def _end_inheritance(self, key: str | None) -> None:
        if key is not None and key in self._retentions.inherited:
            self._retentions.delete(key)
            self._pass_on(self._restart_search(key))

    def _pass_on(self, queue: QueueRecord) -> None:
        """Give the retention of `queue` to its implicit queue, and on to those that this one has in turn."""
        while self._retentions.inherited:
            current = Inheritance(self._state.whole_queue_key(queue.key), self._retentions.of(queue))
            key = queue_names.implicit_key(current.source)
            stored = self._retentions.inherited.get(key)
            if stored is None or stored.source != current.source or stored == current:
                return

            self._retentions.put(key, current)
            queue = self._restart_search(key)

    def _restart_search(self, key: str) -> QueueRecord:
        """Let an `Expire` step search the queue for old messages, after its inheritance has changed. Return the queue.

        This reads no message, since the queue may be quarantined.
        """
        state = self._state
        queue = state.queues.get(key)
        assert queue is not None, key

        has_retention = self._retentions.of(queue) is not None
        state.waiting.schedule_retention(queue, keys.after(state.cluster.wall_ms, 1) if has_retention else None)
        state.queues.mark_changed(queue)
        return queue


class DeadLetterReads(Reads):
    """Queries about where dead letters go."""

    __slots__ = ()

    def dead_letters_to(self, key: str, settings: QueueSettings | None = None) -> str | None:
        """Return the key of the queue that gets the failed messages of a queue or partition. It may not exist yet.

        Return None for an unknown queue, and if such messages are discarded. Passing `settings` saves a lookup.
        """
        settings = settings or self.settings(key)
        return None if settings is None else retries.dead_letter_key(self._state, key, settings)

    def full_dead_letters(self, key: str) -> FullDeadLetters | None:
        """Return the figures of `QUEUE.dead`, if it holds back the producers of the queue or of one partition."""
        state = self._state
        found = (dead_letter_limit.find_full(state, queue, state.queues.peek) for queue in self._queue_records(key))
        return next(filter(None, found), None)

    def size_refusal(self, command: leases.Nack | leases.Release | leases.Reject) -> Refused | None:
        """Return the refusal that the command would get now for the size of its dead letters, or None."""
        queue = self._state.queues.get(self.partition(command.queue, command.queue_number))
        return leases.refuse_if_too_large(self._state, queue, command)

    def inheritance(self, key: str) -> Inheritance | None:
        """Return what an implicit dead-letter queue inherits, even if its own retention wins. None for other queues."""
        return self._state.retentions.inherited.get(key)

    def retention_ms(self, key: str, settings: QueueSettings) -> int | None:
        """Return the retention that applies to a queue with these settings: its own, or else the inherited one."""
        return self._state.retentions.inherited_ms(key) if settings.retention_ms is None else settings.retention_ms
